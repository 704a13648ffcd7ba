//! Detects writes during a push that no modification time shows, by reading every pushed chunk a second time.
//!
//! A block device has no modification time, and its I/O counters miss writes to the storage below it. A file's time
//! misses most writes through a shared mapping, such as a running VM's writes to its memory file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

use parking_lot::Mutex;
use rustix::fs::{Advice, Mode, OFlags, SeekFrom};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::Progress;

const CHUNK: u64 = CHUNK_BYTES as u64;
const GROUP_CHUNKS: u64 = u64::BITS as u64;

/// The inode numbers of files that some process has mapped shared and writable, as far as this one may see:
/// proc_pid_maps(5). Devices are ignored, since some file systems show another one there than in `stat`. A false match
/// only costs the second read.
pub(super) fn mapped_inodes() -> BTreeSet<u64> {
    let inode = |line: &str| {
        let mut fields = line.split(' ');
        matches!(fields.nth(1)?.as_bytes(), [_, b'w', _, b's']).then(|| fields.nth(2)?.parse::<u64>().ok())?
    };
    let mut inodes = BTreeSet::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let maps = fs::read(process.path().join("maps")).unwrap_or_default();
        inodes.extend(String::from_utf8_lossy(&maps).lines().filter_map(inode));
    }
    inodes
}

/// The record of the first pass over a file or device.
pub(super) struct Recheck {
    file: File,
    bytes: u64,
    hasher: RandomState,
    groups: Mutex<BTreeMap<u64, Group>>,
}

/// Consecutive chunks: a bit for each one that was read, and the XOR of their hashes.
#[derive(Default)]
struct Group {
    read: u64,
    digest: u64,
}

impl Recheck {
    /// Starts a record if the path leads to a block device or to one of the [`mapped_inodes`].
    pub(super) fn begin(path: &Path, bytes: u64, mapped: &BTreeSet<u64>) -> io::Result<Option<Self>> {
        let file = match path.metadata() {
            Ok(found) if found.file_type().is_block_device() => {
                // A device's page cache does not show the writes of a mounted file system. The first pass starts with
                // an empty cache, and the second bypasses it.
                let device = rustix::fs::open(path, OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?;
                rustix::fs::fadvise(&device, 0, None, Advice::DontNeed)?;
                device.into()
            }
            Ok(found) if mapped.contains(&found.ino()) => File::open(path)?,
            _ => return Ok(None),
        };
        Ok(Some(Self { file, bytes, hasher: RandomState::new(), groups: Mutex::default() }))
    }

    /// Records one whole chunk, the unit in which the store reads.
    pub(super) fn record(&self, offset: u64, chunk: &[u8]) {
        let (position, hash) = (offset / CHUNK, self.hasher.hash_one((offset, chunk)));
        let mut groups = self.groups.lock();
        let (group, bit) =
            (groups.entry(position / GROUP_CHUNKS).or_default(), 1 << (position % GROUP_CHUNKS));
        if group.read & bit == 0 {
            group.read |= bit;
            group.digest ^= hash;
        }
    }

    /// Whether the size or any recorded chunk is different now.
    pub(super) fn has_changed(self, progress: &dyn Progress) -> io::Result<bool> {
        if rustix::fs::seek(&self.file, SeekFrom::End(0))? != self.bytes {
            return Ok(true);
        }
        // Direct I/O needs a buffer that is aligned to the sector size, which divides the chunk size.
        let mut buffer = vec![0_u8; (GROUP_CHUNKS as usize + 1) * CHUNK_BYTES];
        let padding = buffer.as_ptr().align_offset(CHUNK_BYTES);
        for (number, group) in self.groups.into_inner() {
            if progress.cancelled() {
                return Err(io::Error::other("interrupted"));
            }
            let read = (0..GROUP_CHUNKS).filter(|bit| group.read & (1 << bit) != 0);
            let offsets: Vec<u64> = read.map(|bit| (number * GROUP_CHUNKS + bit) * CHUNK).collect();
            let mut digest = 0;
            for run in offsets.chunk_by(|offset, next| offset + CHUNK == *next) {
                let bytes = (run.len() as u64 * CHUNK).min(self.bytes - run[0]);
                let data = &mut buffer[padding..][..bytes as usize];
                self.file.read_exact_at(data, run[0])?;
                for (offset, chunk) in run.iter().zip(data.chunks(CHUNK_BYTES)) {
                    digest ^= self.hasher.hash_one((*offset, chunk));
                }
            }
            if digest != group.digest {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
