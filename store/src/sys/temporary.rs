//! Temporary files. Every file is written under a unique name in `tmp/`, synced, and then renamed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::disk::{Disk, DiskFile};
use super::layout::Layout;
use super::random;
use crate::error::{DiskContext, Fault};
use crate::limits::PACK_BUFFER_BYTES;

/// Generates a unique file name.
pub(crate) fn new_name(prefix: &str) -> Result<String, Fault> {
    Ok(format!("{prefix}-{:016x}", u64::from_le_bytes(random()?)))
}

/// A file that is removed on drop unless it has been renamed.
#[derive(Debug)]
pub(crate) struct TemporaryFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    armed: AtomicBool,
}

impl TemporaryFile {
    /// Creates a file in `dir`, under a unique name that starts with `prefix`.
    pub(crate) fn create(disk: &Arc<dyn Disk>, dir: &Path, prefix: &str) -> Result<Self, Fault> {
        let path = dir.join(new_name(prefix)?);
        let file = match disk.create(&path) {
            // There was no space for the process's directory when it started.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                disk.create_dir(dir)?;
                disk.create(&path)
            }
            outcome => outcome,
        };
        let file = file.during("create", &path)?;
        Ok(Self { disk: disk.clone(), path, file: file.into(), armed: AtomicBool::new(true) })
    }

    /// Creates a file in this process's temporary directory, writes `bytes` to it and syncs it.
    pub(crate) fn write(
        disk: &Arc<dyn Disk>,
        layout: &Layout,
        prefix: &str,
        bytes: &[u8],
    ) -> Result<Self, Fault> {
        let temporary = Self::create(disk, &layout.temporaries(), prefix)?;
        temporary.file.write_at(0, bytes).during("write", &temporary.path)?;
        temporary.file.sync().during("sync", &temporary.path)?;
        Ok(temporary)
    }

    /// Gives the file at `source` a further name in this process's temporary directory, or copies it there if that is
    /// not possible. Nothing is synced.
    pub(crate) fn link(disk: &Arc<dyn Disk>, layout: &Layout, source: &Path) -> Result<Self, Fault> {
        let path = layout.temporaries().join(new_name("linked")?);
        if disk.link(source, &path).is_err() {
            return Self::copy(disk, layout, source);
        }
        let opened = disk.open(&path, true).inspect_err(|_| drop(disk.remove(&path)));
        let file = opened.during("open", &path)?;
        Ok(Self { disk: disk.clone(), path, file: file.into(), armed: AtomicBool::new(true) })
    }

    fn copy(disk: &Arc<dyn Disk>, layout: &Layout, source: &Path) -> Result<Self, Fault> {
        let original = disk.open(source, false).during("open", source)?;
        let bytes = original.bytes().during("stat", source)?;
        let copy = Self::create(disk, &layout.temporaries(), "copied")?;
        let mut buffer = Vec::new();
        for offset in (0..bytes).step_by(PACK_BUFFER_BYTES) {
            buffer.resize((bytes - offset).min(PACK_BUFFER_BYTES as u64) as usize, 0);
            original.read_at(offset, &mut buffer).during("read", source)?;
            copy.file.write_at(offset, &buffer).during("write", &copy.path)?;
        }
        Ok(copy)
    }

    pub(crate) fn file(&self) -> &dyn DiskFile {
        self.file.as_ref()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns another handle to the file.
    pub(crate) fn share(&self) -> Arc<dyn DiskFile> {
        self.file.clone()
    }

    /// Renames the file to its final path. The caller syncs the directory.
    pub(crate) fn rename(self, to: &Path) -> Result<(), Fault> {
        self.rename_to(to)
    }

    /// Like [`rename`](Self::rename), for a shared file.
    pub(crate) fn rename_to(&self, to: &Path) -> Result<(), Fault> {
        self.disk.rename(&self.path, to).during("rename to", to)?;
        self.armed.store(false, Ordering::Release);
        Ok(())
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if self.armed.load(Ordering::Acquire) {
            // After a failure, the next open removes the file.
            let _ = self.disk.remove(&self.path);
        }
    }
}
