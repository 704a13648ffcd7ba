//! Creates files on the host. Every call names one entry of an open directory and follows no symbolic link, so neither
//! a copied link nor an existing one can redirect a write.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;

use crate::ext4::{Inode, Time};

/// A file is private until it is complete.
const PRIVATE: Mode = Mode::RUSR.union(Mode::WUSR);

/// An open directory.
pub(super) struct Directory(OwnedFd);

impl Directory {
    /// Opens a directory that the user has named, which may be behind links.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?))
    }

    fn open_entry(&self, name: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
        Ok(fs::openat(&self.0, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, PRIVATE)?)
    }

    pub(super) fn has(&self, name: &OsStr) -> io::Result<bool> {
        match fs::statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Lists the entries as the host spells them; none if the caller may not read the directory.
    pub(super) fn names(&self) -> io::Result<HashSet<OsString>> {
        let mut names = HashSet::new();
        let directory = match self.open_entry(".".as_ref(), OFlags::RDONLY | OFlags::DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(names),
            outcome => outcome?,
        };
        for entry in fs::Dir::new(directory)? {
            names.insert(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        Ok(names)
    }

    pub(super) fn enter(&self, name: &OsStr) -> io::Result<Self> {
        self.open_entry(name, OFlags::RDONLY | OFlags::DIRECTORY).map(Self)
    }

    pub(super) fn create_directory(&self, name: &OsStr) -> io::Result<Self> {
        fs::mkdirat(&self.0, name, Mode::RWXU)?;
        self.enter(name)
    }

    pub(super) fn create_file(&self, name: &OsStr) -> io::Result<File> {
        self.open_entry(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL).map(File::from)
    }

    pub(super) fn create_pipe(&self, name: &OsStr) -> io::Result<OwnedFd> {
        match fs::mknodat(&self.0, name, FileType::Fifo, PRIVATE, 0) {
            // A FUSE file system without pipes makes a regular file, for which the kernel reports a failed disk.
            Err(rustix::io::Errno::IO) => {
                self.discard(name);
                return Err(rustix::io::Errno::NOTSUP.into());
            }
            outcome => outcome?,
        }
        self.open_entry(name, OFlags::RDONLY | OFlags::NONBLOCK)
    }

    pub(super) fn create_symbolic_link(&self, name: &OsStr, target: &[u8]) -> io::Result<()> {
        Ok(fs::symlinkat(target, &self.0, name)?)
    }

    /// Creates another name for the file at the relative path `original` below `base`.
    pub(super) fn create_hard_link(&self, name: &OsStr, base: &Self, original: &Path) -> io::Result<()> {
        let mut components = original.iter();
        let original_name = components.next_back().unwrap_or_default();
        let mut parent = Self(base.0.try_clone()?);
        for component in components {
            parent = parent.enter(component)?;
        }
        Ok(fs::linkat(&parent.0, original_name, &self.0, name, AtFlags::empty())?)
    }

    pub(super) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        Ok(fs::renameat(&self.0, from, &self.0, to)?)
    }

    /// Removes an incomplete file. The caller reports the error that left it incomplete, so another one is ignored.
    pub(super) fn discard(&self, name: &OsStr) {
        let _ = fs::unlinkat(&self.0, name, AtFlags::empty());
    }

    pub(super) fn set_link_attributes(
        &self,
        name: &OsStr,
        inode: &Inode,
        with_owner: bool,
    ) -> io::Result<()> {
        if with_owner {
            fs::chownat(&self.0, name, user(inode), group(inode), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(fs::utimensat(&self.0, name, &times(inode), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The owner, unless it is the reserved ID -1.
pub(super) fn user(inode: &Inode) -> Option<Uid> {
    if inode.uid == u32::MAX { None } else { Some(Uid::from_raw(inode.uid)) }
}

/// The group, unless it is the reserved ID -1.
pub(super) fn group(inode: &Inode) -> Option<Gid> {
    if inode.gid == u32::MAX { None } else { Some(Gid::from_raw(inode.gid)) }
}

pub(super) fn times(inode: &Inode) -> Timestamps {
    let convert = |time: Time| Timespec { tv_sec: time.seconds, tv_nsec: time.nanoseconds.into() };
    Timestamps { last_access: convert(inode.accessed), last_modification: convert(inode.modified) }
}
