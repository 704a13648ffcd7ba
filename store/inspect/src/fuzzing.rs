//! The fuzzing entry points for the ext4 and partition table parsers. Not a stable interface.

use std::collections::VecDeque;
use std::path::PathBuf;

use crate::bytes::Bytes;
use crate::diff;
use crate::diff::Span;
use crate::ext4::{self, Ext4Fault, InodeKind};
use crate::files::{Disk, LastLink, Packing, measure, summarize};
use crate::view::ChunkFault;

/// The minimum size of the image; shorter input is padded with zeros.
const IMAGE_BYTES: u64 = 8 << 20;

/// The maximum number of paths that are read from one input.
const PATHS_MAX: usize = 64;

struct Padded(Vec<u8>);

impl Bytes for Padded {
    fn bytes(&self) -> u64 {
        IMAGE_BYTES.max(self.0.len() as u64)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ChunkFault> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(self.0.len());
        let available = &self.0[start..];
        let read = available.len().min(buf.len());
        buf[..read].copy_from_slice(&available[..read]);
        buf[read..].fill(0);
        Ok(())
    }

    fn skip_holes(&self, offset: u64) -> u64 {
        if offset < self.0.len() as u64 { offset } else { u64::MAX }
    }
}

/// Attributes every block of an image, and reads its files. Must not panic.
pub fn ext4(image: &[u8]) {
    read_files(image);
    let image = Padded(image.to_vec());
    let all = [Span { offset: 0, bytes: image.bytes() }];
    let mut head = vec![0; 2_048];
    if image.read(0, &mut head).is_ok() {
        let _ = ext4::holds_ext4(&head);
    }
    let _ = diff::fuzz_map(image, &all);
}

/// Attributes every block of a partitioned disk, and reads the files of its root file system. Must not panic.
pub fn partitions(disk: &[u8]) {
    read_files(disk);
    let disk = Padded(disk.to_vec());
    let _ = diff::fuzz_partitions(&disk, &[Span { offset: 0, bytes: disk.bytes() }]);
}

/// Checks what a copy relies on: a name is one component, and data comes in order and within the file's size.
fn read_files(disk: &[u8]) {
    let Ok(disk) = Disk::new(Box::new(Padded(disk.to_vec()))) else { return };
    let Ok(file_system) = disk.file_system(None) else { return };
    let root = PathBuf::from("/");
    let _ = summarize(&file_system, &root);
    let _ = measure(&file_system, Packing { path: &root, top: &root, is_exact: true });
    let mut paths = VecDeque::from([root]);
    for _ in 0..PATHS_MAX {
        let Some(path) = paths.pop_front() else { return };
        let Ok(node) = file_system.find(&path, LastLink::Follow) else { continue };
        let _ = file_system.image(node.spot).attributes(&node.inode);
        if node.inode.kind == InodeKind::Directory {
            for file in file_system.list(&path).unwrap_or_default().files.iter().take(PATHS_MAX) {
                let child = path.join(&file.name);
                assert_eq!(child.file_name(), Some(&*file.name));
                paths.push_back(child);
            }
            continue;
        }
        let mut end = 0;
        let _ = file_system.image(node.spot).data::<Ext4Fault>(&node.inode, &mut |offset, data| {
            assert!(offset >= end);
            end = offset + data.len() as u64;
            assert!(end <= node.inode.bytes);
            Ok(())
        });
    }
}
