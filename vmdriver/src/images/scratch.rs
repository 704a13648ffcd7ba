//! The temporary files of an import, and the limits on writing them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use sustain_proto::is_zero;
use sustain_store::Progress;

use super::error::ImportError;

/// Runs of zeros are left as holes at this granularity.
const HOLE_BYTES: usize = 64 << 10;

/// Bytes copied between two checks of the limits.
pub(super) const COPY_BYTES: usize = 1 << 20;

/// The limits of a running import.
pub(super) struct Budget<'a> {
    /// The source's name in messages.
    pub(super) name: &'a Path,
    /// Where the temporary files are.
    pub(super) dir: &'a Path,
    pub(super) bytes_max: u64,
    pub(super) free_bytes_min: u64,
    pub(super) deadline: Instant,
    pub(super) progress: &'a dyn Progress,
}

impl Budget<'_> {
    /// Checks that the import may continue, with a file or disk of this size.
    pub(super) fn check(&self, bytes: u64) -> Result<(), ImportError> {
        if self.progress.cancelled() {
            return Err(ImportError::Cancelled);
        }
        if bytes > self.bytes_max {
            return Err(ImportError::TooLarge { path: self.name.to_owned(), bytes_max: self.bytes_max });
        }
        if Instant::now() >= self.deadline {
            return Err(self.failed(io::ErrorKind::TimedOut.into()));
        }
        let space = rustix::fs::statvfs(self.dir).map_err(|error| self.failed(error.into()))?;
        if space.f_bavail.saturating_mul(space.f_frsize) < self.free_bytes_min {
            return Err(self.failed(io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }

    pub(super) fn failed(&self, source: io::Error) -> ImportError {
        match source.downcast::<ImportError>() {
            Ok(error) => error,
            Err(source) if source.kind() == io::ErrorKind::StorageFull => {
                ImportError::NoSpace { dir: self.dir.to_owned(), free_bytes_min: self.free_bytes_min }
            }
            Err(source) => ImportError::Failed { path: self.name.to_owned(), source },
        }
    }
}

/// A private file that is removed when dropped, unless it was renamed.
pub(super) struct Scratch {
    pub(super) file: File,
    pub(super) path: PathBuf,
}

impl Scratch {
    pub(super) fn create(budget: &Budget<'_>) -> Result<Self, ImportError> {
        static FILES: AtomicU64 = AtomicU64::new(0);
        loop {
            let number = FILES.fetch_add(1, Ordering::Relaxed);
            let path = budget.dir.join(format!("import.{}.{number}.part", std::process::id()));
            match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
                Ok(file) => return Ok(Self { file, path }),
                // A killed process with the same id left it.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(budget.failed(error)),
            }
        }
    }

    /// Writes a range for the first time, leaving holes for zeros.
    pub(super) fn write(&self, offset: u64, bytes: &[u8], budget: &Budget<'_>) -> Result<(), ImportError> {
        budget.check(offset + bytes.len() as u64)?;
        for (at, block) in (offset..).step_by(HOLE_BYTES).zip(bytes.chunks(HOLE_BYTES)) {
            if !is_zero(block) {
                self.file.write_all_at(block, at).map_err(|error| budget.failed(error))?;
            }
        }
        Ok(())
    }

    /// Gives the file its final name durably.
    pub(super) fn keep_as(self, target: &Path, dir: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, target)?;
        File::open(dir).and_then(|dir| dir.sync_all()).inspect_err(|_| drop(fs::remove_file(target)))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "cannot remove a temporary file");
            }
            _ => {}
        }
    }
}
