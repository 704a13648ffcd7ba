//! Disk space that is allocated in advance, for writes that must succeed after the disk has filled.

use std::fs::File;
use std::io;
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::FallocateFlags;

use super::temp_file::nameless_file;

/// A reserve takes at most this part of the space that would be free without it.
const SHARE_DIVISOR: u64 = 8;

/// Freed in addition to the size of a write, for partial blocks and metadata.
const SLACK_BYTES: u64 = 32 << 10;

/// A reserve in one directory. Its file is unlinked, so the space is freed when the process exits. All methods block.
#[derive(Debug)]
pub struct SpaceReserve {
    dir: PathBuf,
    file: Mutex<Option<(File, u64)>>,
}

// Part of the public API; a parking_lot lock does not provide it automatically.
impl RefUnwindSafe for SpaceReserve {}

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
        let blocks = if rustix::process::geteuid().is_root() { found.f_bfree } else { found.f_bavail };
        let has_inodes = found.f_files == 0 || found.f_ffree > 0;
        Some(if has_inodes { blocks.saturating_mul(found.f_frsize) } else { 0 })
    }

    /// Grows the reserve towards this size, as far as the free space allows.
    pub fn grow(&self, wanted_bytes: u64) {
        let mut held = self.file.lock();
        let held_bytes = held.as_ref().map_or(0, |(_, bytes)| *bytes);
        let bytes =
            wanted_bytes.min(self.free_bytes().unwrap_or(0).saturating_add(held_bytes) / SHARE_DIVISOR);
        if bytes <= held_bytes {
            return;
        }
        let file = held.take().map_or_else(|| nameless_file(&self.dir), |(file, _)| Ok(file));
        *held = file.ok().map(|file| {
            // The size is recorded even so, which keeps a file system without `fallocate` from repeating this.
            if let Err(error) = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
                tracing::warn!(dir = %self.dir.display(), %error, "cannot reserve disk space");
            }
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
