//! Decides where a copy goes, from the two paths that the user has given.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::file_system::checked_name;
use super::host::Directory;
use crate::ext4::InodeKind;

/// The place of a copy.
pub(super) struct Destination {
    /// An existing directory.
    pub(super) directory: Directory,
    /// The copy's name in it; `None` if it receives the entries of the source.
    pub(super) name: Option<OsString>,
    /// The path of the copy, for messages.
    pub(super) path: PathBuf,
}

impl Destination {
    /// Chooses the source's name inside `to` if that is a directory, and otherwise `to` itself.
    pub(super) fn choose(source: &Path, kind: InodeKind, to: &Path) -> io::Result<Self> {
        if to.is_dir() {
            let name = last_name(source).map(OsStr::to_owned);
            let path = name.as_ref().map_or_else(|| to.to_owned(), |name| to.join(name));
            return Ok(Self { directory: Directory::open(to)?, name, path });
        }
        if kind != InodeKind::Directory && to.as_os_str().as_bytes().ends_with(b"/") {
            return Err(Errno::NOTDIR.into());
        }
        // Replacing a device such as /dev/null with a file is never what the user means.
        if to.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(io::Error::other("the destination is a device, a pipe or a socket"));
        }
        let name = last_name(to).ok_or(Errno::NOENT)?;
        let directory = Directory::open(&to.with_file_name("."))?;
        Ok(Self { directory, name: Some(name.to_owned()), path: to.to_owned() })
    }
}

/// The last component of a path, unless it is `.` or `..`. [`Path::file_name`] would skip a final `.`.
fn last_name(path: &Path) -> Option<&OsStr> {
    let last = path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').find(|part| !part.is_empty())?;
    checked_name(last).ok()
}
