//! The image below a booted disk: notices foreign changes to it, and frees what is discarded or evicted.
//!
//! A user's image is never written. Only a copy that the node has made for itself has a mark beside it. That mark is
//! renamed before the first block is freed, because no guest may boot from the copy afterwards.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::FairMutex;
use rustix::fs::{FallocateFlags, fallocate};

use super::ranges::union;
use crate::error::DiskError;
use crate::stamp::Stamp;

const DISPOSABLE_SUFFIX: &str = ".sustain-disposable";
const TRIMMED_SUFFIX: &str = ".sustain-trimmed";

/// The bytes that one call frees. A checkpoint may have to wait for that call.
const STEP_BYTES: u64 = 16 << 20;

fn mark_of(image: &Path, suffix: &str) -> PathBuf {
    let mut name = image.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Declares that a raw image is needed only by the first VM that boots from it and commits a snapshot.
///
/// # Errors
/// If the mark cannot be created beside the image.
pub fn mark_disposable(image: &Path) -> io::Result<()> {
    File::create(mark_of(image, DISPOSABLE_SUFFIX)).map(drop)
}

pub(crate) struct BaseImage {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    /// The metadata that the image must have.
    stamp: Arc<FairMutex<Stamp>>,
    pub(super) is_disposable: bool,
    /// The ranges that frozen layers have zeroed, and that no thread has begun to free.
    zeroed: Vec<Range<u64>>,
    freeing: Option<JoinHandle<()>>,
}

/// Lets another thread check an image.
pub(crate) struct ImageChecker {
    path: PathBuf,
    stamp: Arc<FairMutex<Stamp>>,
}

impl ImageChecker {
    /// Checks that no other program has changed or removed the image.
    pub(crate) fn check(&self) -> Result<(), DiskError> {
        let stamp = self.stamp.lock();
        match fs::metadata(&self.path) {
            Ok(metadata) if Stamp::of(&metadata) == *stamp => Ok(()),
            Ok(_) => Err(DiskError::ImageChanged { path: self.path.clone() }),
            Err(source) => Err(DiskError::Image { path: self.path.clone(), source }),
        }
    }
}

impl BaseImage {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let metadata = File::open(path)?.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        if mark_of(&path, TRIMMED_SUFFIX).exists() {
            return Err(io::Error::other(
                "a guest has discarded parts of it, so only its snapshots can be used",
            ));
        }
        Ok(Self {
            is_disposable: mark_of(&path, DISPOSABLE_SUFFIX).exists(),
            path,
            bytes: metadata.len(),
            stamp: Arc::new(FairMutex::new(Stamp::of(&metadata))),
            zeroed: Vec::new(),
            freeing: None,
        })
    }

    /// Checks that no other program has changed or removed the image.
    pub(super) fn check(&self) -> Result<(), DiskError> {
        self.checker().check()
    }

    pub(crate) fn checker(&self) -> ImageChecker {
        ImageChecker { path: self.path.clone(), stamp: Arc::clone(&self.stamp) }
    }

    /// Records ranges that are evicted, or that a frozen layer has zeroed. The layers hide them for good.
    pub(super) fn note_zeroed(&mut self, ranges: &[Range<u64>]) {
        if self.is_disposable && !ranges.is_empty() {
            self.zeroed = union(&self.zeroed, ranges);
            self.zeroed.retain(|range| range.start < self.bytes);
        }
    }

    /// Starts to free the zeroed ranges. A snapshot of the disk must have been committed.
    pub(super) fn free_zeroed(&mut self) {
        if self.zeroed.is_empty() || self.freeing.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let ranges = std::mem::take(&mut self.zeroed);
        let path = self.path.clone();
        let stamp = Arc::clone(&self.stamp);
        let warn =
            |error: io::Error| tracing::warn!(%error, "cannot free the discarded parts of the disk image");
        let work = move || punch_holes(&path, &stamp, &ranges).unwrap_or_else(warn);
        match std::thread::Builder::new().name("image-trim".into()).spawn(work) {
            Ok(thread) => self.freeing = Some(thread),
            Err(error) => warn(error),
        }
    }
}

fn require_stamp(file: &File, stamp: &Stamp) -> io::Result<()> {
    if Stamp::of(&file.metadata()?) == *stamp {
        Ok(())
    } else {
        Err(io::Error::other("the image has changed"))
    }
}

/// Marks a disposable image as trimmed, frees these ranges of it, and keeps its stamp current.
fn punch_holes(path: &Path, stamp: &FairMutex<Stamp>, ranges: &[Range<u64>]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    require_stamp(&file, &stamp.lock())?;
    let trimmed = mark_of(path, TRIMMED_SUFFIX);
    if !trimmed.try_exists()? {
        fs::rename(mark_of(path, DISPOSABLE_SUFFIX), trimmed)?;
    }
    File::open(path.with_file_name("."))?.sync_all()?;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    for range in ranges {
        for start in range.clone().step_by(STEP_BYTES as usize) {
            let mut stamp = stamp.lock();
            require_stamp(&file, &stamp)?;
            // A call that fails may change the modification time too.
            let punched = fallocate(&file, flags, start, STEP_BYTES.min(range.end - start));
            *stamp = Stamp::of(&file.metadata()?);
            punched?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 4_096;

    /// Discards the first and the third block, and returns the first byte of each block.
    fn discard(path: &Path) -> Vec<u8> {
        let mut image = BaseImage::open(path).unwrap();
        image.note_zeroed(&[0..4_096, 8_192..12_288]);
        assert!(!fs::read(path).unwrap().contains(&0), "no snapshot is committed yet");
        image.free_zeroed();
        if let Some(thread) = image.freeing.take() {
            thread.join().unwrap();
        }
        image.check().unwrap();
        fs::read(path).unwrap().into_iter().step_by(BLOCK).collect()
    }

    #[test]
    fn only_a_disposable_image_is_trimmed_and_it_never_boots_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        fs::write(&path, [1; 4 * BLOCK]).unwrap();
        assert_eq!(discard(&path), [1; 4]);
        mark_disposable(&path).unwrap();
        assert_eq!(discard(&path), [0, 1, 0, 1]);
        assert!(BaseImage::open(&path).is_err());
    }
}
