//! Unix sockets at paths of any length.
//!
//! A socket address holds 107 bytes. A longer path is reached through a descriptor of its directory, in `/proc`.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::limits::SOCKET_PATH_BYTES_MAX;

/// Like [`UnixListener::bind`].
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    shortened(path, |path| UnixListener::bind(path))
}

/// Like [`UnixStream::connect`].
pub(crate) fn connect(path: &Path) -> io::Result<UnixStream> {
    shortened(path, |path| UnixStream::connect(path))
}

fn shortened<T>(path: &Path, open: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    match (path.parent(), path.file_name()) {
        (Some(dir), Some(name)) if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX => {
            let dir =
                rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
            open(&Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name))
        }
        _ => open(path),
    }
}
