//! Watches the free space of a service's folders, and reserves enough for a last snapshot on the primary.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::fs::FallocateFlags;
use sustain_proto::human::Size;
use sustain_vmdriver::nameless_file;

/// A file system with less free space counts as full. A guess: the delta of a quiet service is far smaller.
pub(super) const FREE_BYTES_MIN: u64 = 4 << 20;

/// A reserve takes at most this part of the space that would be free without it.
const RESERVE_DIVISOR: u64 = 4;

/// One folder. All methods block.
#[derive(Debug)]
pub(super) struct DiskReserve {
    folder: PathBuf,
    /// The file has no name, so its space returns when the process ends.
    reserve: Option<(File, u64)>,
    /// The size of the reserve that was last given up.
    released_bytes: u64,
}

impl DiskReserve {
    /// One for each file system that these folders are on.
    pub(super) fn of(mut folders: Vec<PathBuf>) -> Vec<Self> {
        folders.dedup_by_key(|folder| std::fs::metadata(folder).map(|found| found.dev()).ok());
        folders.into_iter().map(|folder| Self { folder, reserve: None, released_bytes: 0 }).collect()
    }

    fn free_bytes(&self) -> Option<u64> {
        // Some network and FUSE file systems report no size at all.
        let found = rustix::fs::statvfs(&self.folder).ok().filter(|found| found.f_blocks > 0)?;
        let blocks = if rustix::process::geteuid().is_root() { found.f_bfree } else { found.f_bavail };
        let has_inodes = found.f_files == 0 || found.f_ffree > 0;
        Some(if has_inodes { blocks.saturating_mul(found.f_frsize) } else { 0 })
    }

    /// Grows the reserve towards this size, or gives it up for 0.
    pub(super) fn reserve(&mut self, wanted_bytes: u64) {
        if wanted_bytes == 0 {
            self.released_bytes = self.reserve.take().map_or(self.released_bytes, |(_, bytes)| bytes);
            return;
        }
        let held_bytes = self.reserve.as_ref().map_or(0, |(_, bytes)| *bytes);
        let spare_bytes = self.free_bytes().unwrap_or(0).saturating_sub(FREE_BYTES_MIN);
        let bytes = wanted_bytes.min(spare_bytes.saturating_add(held_bytes) / RESERVE_DIVISOR);
        if bytes <= held_bytes {
            return;
        }
        let file = self.reserve.take().map_or_else(|| nameless_file(&self.folder), |(file, _)| Ok(file));
        self.reserve = file.ok().map(|file| {
            // The size is recorded even so, which keeps a file system without `fallocate` from repeating this.
            if let Err(error) = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
                tracing::warn!(folder = %self.folder.display(), %error, "cannot reserve space for a last snapshot");
            }
            (file, bytes)
        });
    }

    /// Describes the shortage, if there is one. Right after an evacuation the released reserve does not count as free.
    pub(super) fn shortage(&self, has_evacuated: bool) -> Option<String> {
        let needed_bytes = FREE_BYTES_MIN + if has_evacuated { self.released_bytes } else { 0 };
        let free_bytes = self.free_bytes().filter(|bytes| *bytes < needed_bytes)?;
        Some(format!("no space left: {} has {} free", self.folder.display(), Size(free_bytes)))
    }
}
