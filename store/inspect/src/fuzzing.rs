//! The fuzzing entry points for the ext4 and partition table parsers. Not a stable interface.

use crate::diff;
use crate::diff::Span;
use crate::ext4::{self, Bytes};
use crate::view::ChunkFault;

/// The minimum size of the image; shorter input is padded with zeros.
const IMAGE_BYTES: u64 = 8 << 20;

struct Padded<'a>(&'a [u8]);

impl Bytes for Padded<'_> {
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
}

/// Attributes every block of an image. Must not panic.
pub fn ext4(image: &[u8]) {
    let image = Padded(image);
    let all = [Span { offset: 0, bytes: image.bytes() }];
    let mut head = vec![0; 2_048];
    if image.read(0, &mut head).is_ok() {
        let _ = ext4::holds_ext4(&head);
    }
    let _ = diff::fuzz_map(image, &all);
}

/// Attributes every block of a partitioned disk. Must not panic.
pub fn partitions(disk: &[u8]) {
    let disk = Padded(disk);
    let _ = diff::fuzz_partitions(&disk, &[Span { offset: 0, bytes: disk.bytes() }]);
}
