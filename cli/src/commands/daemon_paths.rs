//! Translates this command's paths for the daemon, which has its own working directory and file descriptors.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};
use sustain_node::limits::CHANGED_LIST_BYTES_MAX;
use sustain_node::operations::is_process_relative;

/// Holds the descriptors that translated paths refer to. It must outlive the request.
#[derive(Debug, Default)]
pub(super) struct DaemonPaths(Vec<OwnedFd>);

impl DaemonPaths {
    /// The path by which the daemon can open an existing file.
    pub(super) fn file(&mut self, path: &Path) -> io::Result<PathBuf> {
        let path = std::path::absolute(path)?;
        let file = rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok(if is_process_relative(&path) { self.share(file) } else { path })
    }

    /// Like [`Self::file`], for a list of changes. A stream is copied, because the daemon reads the list again when
    /// it retries.
    pub(super) fn list(&mut self, path: &Path) -> io::Result<PathBuf> {
        if path.metadata()?.is_file() {
            return self.file(path);
        }
        let mut copy = File::from(memfd_create("changed", MemfdFlags::CLOEXEC)?);
        // The extra byte makes the daemon refuse an overlong list instead of using a truncated one.
        io::copy(&mut File::open(path)?.take(CHANGED_LIST_BYTES_MAX + 1), &mut copy)?;
        Ok(self.share(copy.into()))
    }

    fn share(&mut self, file: OwnedFd) -> PathBuf {
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        self.0.push(file);
        path.into()
    }
}
