//! Unix sockets at paths of any length.
//!
//! A socket's address holds at most 107 bytes. A longer path is reached through a descriptor: `/proc/self/fd/N` names
//! whatever the descriptor refers to.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// The size of `sun_path`, less its terminating NUL.
const ADDRESS_BYTES_MAX: usize = 107;

/// A short name for a socket's path, valid for as long as this value lives.
#[derive(Debug)]
pub struct SocketAddress {
    path: PathBuf,
    _held: Option<OwnedFd>,
}

impl SocketAddress {
    /// The address of the existing socket at `path`.
    ///
    /// # Errors
    /// If the path is long and cannot be opened.
    pub fn of(path: &Path) -> io::Result<Self> {
        if path.as_os_str().len() <= ADDRESS_BYTES_MAX {
            return Ok(Self { path: path.to_owned(), _held: None });
        }
        Self::through_descriptor(path)
    }

    fn through_descriptor(path: &Path) -> io::Result<Self> {
        let held = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { path: format!("/proc/self/fd/{}", held.as_raw_fd()).into(), _held: Some(held) })
    }

    /// The path to connect to.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Connects to the socket.
    ///
    /// # Errors
    /// If nothing listens there.
    pub fn connect(&self) -> io::Result<UnixStream> {
        UnixStream::connect(&self.path)
    }
}

/// Creates a listening socket at `path`, which must not exist.
pub(super) fn listen(path: &Path) -> io::Result<UnixListener> {
    let Some(parent) = path.parent().filter(|_| path.as_os_str().len() > ADDRESS_BYTES_MAX) else {
        return UnixListener::bind(path);
    };
    // The file's own name may be too long as well, so the socket gets it by a rename.
    let directory = SocketAddress::through_descriptor(&Path::new(".").join(parent))?;
    let temporary = directory.path.join(format!(".{:016x}.sock", rand::random::<u64>()));
    let listener = UnixListener::bind(&temporary)?;
    std::fs::rename(&temporary, path).inspect_err(|_| drop(std::fs::remove_file(&temporary)))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_works_in_a_deep_directory_and_under_a_long_name() {
        let root = tempfile::tempdir().unwrap();
        let deep = root.path().join("d".repeat(200)).join("e".repeat(200));
        std::fs::create_dir_all(&deep).unwrap();
        for path in [root.path().join("a"), deep.join("admin.sock"), root.path().join("s".repeat(255))] {
            let listener = listen(&path).unwrap();
            SocketAddress::of(&path).unwrap().connect().unwrap();
            listener.accept().unwrap();
        }
        assert_eq!(std::fs::read_dir(&deep).unwrap().count(), 1);
    }
}
