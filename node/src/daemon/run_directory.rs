//! The directory for the disks, sockets and logs of a node's VMs. It belongs to one node at a time.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::FlockOperation;
use rustix::io::Errno;

/// Locks other nodes out of the directory, because a starting node removes the disks that it finds there.
#[derive(Debug)]
pub(crate) struct RunDirectory {
    // Closing the file releases the lock, even if the process is killed.
    _directory: File,
}

impl RunDirectory {
    /// Creates the directory if it is missing, and locks it.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if another node holds it; otherwise the system's error.
    pub(crate) fn lock(path: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(path)?;
        let directory = File::open(path)?;
        match rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { _directory: directory }),
            Err(Errno::WOULDBLOCK) => {
                Err(io::Error::new(io::ErrorKind::ResourceBusy, "another node keeps its VMs there"))
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::error::DaemonError;

    /// A second node with the same `run` directory once removed the disk under the first node's running VM.
    #[test]
    fn a_run_directory_belongs_to_one_node_at_a_time() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run");
        let first = RunDirectory::lock(&path).unwrap();
        let source = RunDirectory::lock(&path).unwrap_err();
        let refused =
            DaemonError::Bind { doing: "lock the directory", what: path.display().to_string(), source };
        // The same code as for a store that another process holds.
        assert_eq!(refused.exit_code(), 11);
        drop(first);
        RunDirectory::lock(&path).unwrap();
    }
}
