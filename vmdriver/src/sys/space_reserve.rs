//! Disk space that is allocated in advance, for writes that must succeed after the disk has filled.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::temp_file::nameless_file;
use crate::gateway::random;

/// A reserve takes at most this part of the space that would be free without it.
const SHARE_DIVISOR: u64 = 8;

/// Freed in addition to the size of a write, for partial blocks and metadata.
const SLACK_BYTES: u64 = 32 << 10;

/// The most data that one call writes, because a write that needs the reserve waits meanwhile.
const FILL_BYTES_MAX: u64 = 32 << 20;

/// The data is written in parts of this size.
const FILL_PART_BYTES: u64 = 1 << 20;

/// Calls `fallocate` for this many bytes at the start of a file.
type Allocate = fn(&File, u64) -> Result<(), Errno>;

/// A reserve in one directory. Its file is unlinked, so the space is freed when the process exits. All methods block.
#[derive(Debug)]
pub struct SpaceReserve {
    dir: PathBuf,
    file: Mutex<Option<(File, u64)>>,
}

impl SpaceReserve {
    /// An empty reserve.
    #[must_use]
    pub const fn new(dir: PathBuf) -> Self {
        Self { dir, file: Mutex::new(None) }
    }

    /// The directory.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.dir
    }

    /// The space that this process can still use in the directory, or `None` if the file system does not report it.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        let found = rustix::fs::statvfs(&self.dir).ok().filter(|found| found.f_blocks > 0)?;
        let mut blocks = found.f_bavail;
        if rustix::process::geteuid().is_root() {
            blocks = blocks.max(blocks_for_root(found.f_blocks, found.f_bfree));
        }
        let has_inodes = found.f_files == 0 || found.f_ffree > 0;
        Some(if has_inodes { blocks.saturating_mul(found.f_frsize) } else { 0 })
    }

    /// The present size of the reserve.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.file.lock().as_ref().map_or(0, |(_, bytes)| *bytes)
    }

    /// Grows the reserve towards this size, as far as the free space allows. On a file system that cannot allocate
    /// space without data, such as ZFS, one call adds at most 32 MiB.
    pub fn grow(&self, wanted_bytes: u64) {
        self.grow_with(wanted_bytes, |file, bytes| {
            rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes)
        });
    }

    fn grow_with(&self, wanted_bytes: u64, allocate: Allocate) {
        let mut held = self.file.lock();
        let held_bytes = held.as_ref().map_or(0, |(_, bytes)| *bytes);
        let bytes =
            wanted_bytes.min(self.free_bytes().unwrap_or(0).saturating_add(held_bytes) / SHARE_DIVISOR);
        if bytes <= held_bytes {
            return;
        }
        let file = held.take().map_or_else(|| nameless_file(&self.dir), |(file, _)| Ok(file));
        *held = file.ok().map(|file| {
            let bytes = extend(&file, held_bytes..bytes, allocate).unwrap_or_else(|error| {
                tracing::warn!(dir = %self.dir.display(), %error, "cannot reserve disk space");
                // The size is recorded even so, which keeps every later call from repeating the attempt.
                bytes
            });
            (file, bytes)
        });
    }

    /// Frees up to this much of the reserve, and returns how much that was.
    pub fn release(&self, bytes: u64) -> u64 {
        let mut held = self.file.lock();
        let Some((file, held_bytes)) = held.take() else { return 0 };
        let left_bytes = held_bytes.saturating_sub(bytes);
        *held = (left_bytes > 0 && file.set_len(left_bytes).is_ok()).then_some((file, left_bytes));
        held_bytes - left_bytes
    }

    /// Performs a write of this size, and repeats it with space from the reserve while the disk is full. The space is
    /// freed write by write, because the process that filled the disk may still be running.
    ///
    /// # Errors
    /// Those of the write.
    pub fn cover<T>(&self, bytes: usize, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        loop {
            match write() {
                Err(error)
                    if matches!(error.kind(), StorageFull | QuotaExceeded)
                        && self.release(bytes as u64 + SLACK_BYTES) > 0 => {}
                outcome => return outcome,
            }
        }
    }
}

/// Makes the file occupy the added range, or the start of that range. Returns the new size.
fn extend(file: &File, added: Range<u64>, allocate: Allocate) -> io::Result<u64> {
    match allocate(file, added.end) {
        Ok(()) if file.metadata()?.blocks() * 512 >= added.end => return Ok(added.end),
        // ZFS reports success, but only checks the free space and leaves a hole.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
        Err(error) => return Err(error.into()),
    }
    let end = added.end.min(added.start + FILL_BYTES_MAX);
    file.set_len(end)?;
    // Random data can be neither compressed nor deduplicated.
    let mut noise = blake3::Hasher::new().update(&random().to_le_bytes()).finalize_xof();
    let mut part = Vec::new();
    for offset in (added.start..end).step_by(FILL_PART_BYTES as usize) {
        part.resize(FILL_PART_BYTES.min(end - offset) as usize, 0);
        noise.fill(&mut part);
        file.write_all_at(&part, offset)?;
    }
    Ok(end)
}

/// The free blocks that root can use. ext4 keeps a fiftieth of its blocks for itself, up to 4,096, and reports them as
/// free.
fn blocks_for_root(total: u64, free: u64) -> u64 {
    free.saturating_sub((total / 50).min(4_096))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_ext4_has_no_room_for_root() {
        assert_eq!(blocks_for_root(1 << 20, 4_096), 0);
        assert_eq!(blocks_for_root(1 << 20, 5_000), 904);
    }

    #[test]
    fn only_a_full_disk_draws_on_the_reserve_and_only_until_it_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = SpaceReserve::new(dir.path().to_owned());
        reserve.grow(3 * SLACK_BYTES);
        for (kind, expected) in [(io::ErrorKind::Other, 1), (io::ErrorKind::StorageFull, 4)] {
            let mut tries = 0;
            let outcome: io::Result<()> = reserve.cover(0, || {
                tries += 1;
                Err(kind.into())
            });
            assert_eq!((outcome.unwrap_err().kind(), tries), (kind, expected));
        }
    }

    fn content(reserve: &SpaceReserve) -> Vec<u8> {
        let held = reserve.file.lock();
        let file = &held.as_ref().unwrap().0;
        let mut content = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut content, 0).unwrap();
        content
    }

    /// Regression: the reserve was a hole on ZFS, whose `fallocate` only sets the size or is switched off.
    #[test]
    fn a_reserve_has_unique_data_where_fallocate_does_not_allocate() {
        let file_systems: [Allocate; 2] =
            [|file, bytes| rustix::fs::ftruncate(file, bytes), |_, _| Err(Errno::OPNOTSUPP)];
        for allocate in file_systems {
            let dir = tempfile::tempdir().unwrap();
            let reserve = SpaceReserve::new(dir.path().to_owned());
            for bytes in [1 << 20, 3 << 20] {
                reserve.grow_with(bytes, allocate);
                let content = content(&reserve);
                let blocks: std::collections::BTreeSet<&[u8]> = content.chunks(4_096).collect();
                assert_eq!(blocks.len() as u64 * 4_096, bytes);
                assert_eq!(reserve.release(100_000), 100_000);
            }
        }
    }

    #[test]
    fn nothing_is_written_where_fallocate_allocates() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = SpaceReserve::new(dir.path().to_owned());
        reserve.grow(1 << 20);
        let probe = nameless_file(dir.path()).unwrap();
        let _ = rustix::fs::fallocate(&probe, FallocateFlags::empty(), 0, 1 << 20);
        let allocates = probe.metadata().unwrap().blocks() * 512 >= 1 << 20;
        assert_eq!(content(&reserve) == vec![0; 1 << 20], allocates);
    }
}
