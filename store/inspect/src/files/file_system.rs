//! Resolves paths and lists directories in one of a guest's file systems.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use sustain_proto::human::quoted;

use super::error::{FileError, Remarks};
use super::volume::Volume;
use crate::bytes::Window;
use crate::ext4::{Image, Inode, InodeKind, ROOT_INODE};
use crate::limits;

/// An open file system, with its journal applied. The work that it does in its lifetime is bounded.
pub struct FileSystem<'a> {
    /// The volume that holds it.
    pub volume: &'a Volume,
    pub(crate) image: Image<Window<'a>>,
}

/// An inode with its number.
pub(crate) struct Node {
    pub(crate) number: u32,
    pub(crate) inode: Inode,
}

/// What to do if a path ends in a symbolic link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastLink {
    Follow,
    Keep,
}

/// A file in a listing.
#[derive(Debug)]
pub struct FileInfo {
    /// Its name in the directory.
    pub name: OsString,
    /// Its type.
    pub kind: InodeKind,
    /// Its inode number.
    pub inode: u32,
    /// Its permissions, with the setuid, setgid and sticky bits.
    pub mode: u16,
    /// The number of its hard links.
    pub links: u16,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its size.
    pub bytes: u64,
    /// When it was last modified, in milliseconds since 1970.
    pub modified_ms: i64,
    /// The target of a symbolic link.
    pub target: Option<OsString>,
}

/// The files of a directory, or a single file.
#[derive(Debug, Default)]
pub struct Listing {
    /// The files, sorted by the bytes of their names.
    pub files: Vec<FileInfo>,
    /// What could not be read.
    pub problems: Remarks,
}

impl FileSystem<'_> {
    /// Names a part of the journal that may hold recent changes and has not been applied.
    #[must_use]
    pub const fn unapplied_journal(&self) -> Option<&'static str> {
        self.image.superblock().unapplied_journal()
    }

    /// Lists the directory that a path leads to, or else describes the file or link itself.
    ///
    /// # Errors
    /// If the path cannot be resolved, or a chunk cannot be read.
    pub fn list(&self, path: &Path) -> Result<Listing, FileError> {
        match self.find(path, LastLink::Follow) {
            Ok(node) if node.inode.kind == InodeKind::Directory => self.list_directory(path, &node.inode),
            Ok(_) | Err(FileError::NotFound | FileError::NotDirectory | FileError::LinkLoop) => {
                let node = self.find(path, LastLink::Keep)?;
                let file = self.describe(path.file_name().unwrap_or_default(), node.number)?;
                Ok(Listing { files: vec![file], problems: Remarks::default() })
            }
            Err(error) => Err(error),
        }
    }

    fn list_directory(&self, path: &Path, directory: &Inode) -> Result<Listing, FileError> {
        directory.check_unencrypted()?;
        let mut listing = Listing::default();
        let mut bytes = 0;
        let outcome = self.image.entries(directory, &mut |entry| {
            bytes += size_of::<FileInfo>() + entry.name.len();
            if bytes > limits::LISTING_BYTES_MAX {
                return Err(FileError::Unsupported("listing all of so large a directory".to_owned()));
            }
            let name = match checked_name(entry.name) {
                Ok(name) => name,
                Err(error) => return listing.problems.tolerate(path, Err(error)),
            };
            match self.describe(name, entry.inode) {
                Ok(file) => {
                    bytes += file.target.as_deref().map_or(0, OsStr::len);
                    listing.files.push(file);
                    Ok(())
                }
                Err(error) => listing.problems.tolerate(&path.join(name), Err(error)),
            }
        });
        listing.problems.tolerate(path, outcome)?;
        listing.files.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(listing)
    }

    fn describe(&self, name: &OsStr, number: u32) -> Result<FileInfo, FileError> {
        let inode = self.node(number)?.inode;
        let target = if inode.kind == InodeKind::Link { Some(self.image.target(&inode)?) } else { None };
        Ok(FileInfo {
            name: name.to_owned(),
            kind: inode.kind,
            inode: number,
            mode: inode.mode,
            links: inode.links,
            uid: inode.uid,
            gid: inode.gid,
            bytes: inode.bytes,
            modified_ms: inode.modified.seconds * 1_000 + i64::from(inode.modified.nanoseconds / 1_000_000),
            target: target.map(OsString::from_vec),
        })
    }

    pub(super) fn node(&self, number: u32) -> Result<Node, FileError> {
        match self.image.inode(number)? {
            Some(inode) => Ok(Node { number, inode }),
            None => Err(FileError::Damaged(format!("inode {number} is not in use"))),
        }
    }

    /// Resolves a path with this file system as the root, which neither `..` nor a link can leave.
    pub(crate) fn find(&self, path: &Path, last_link: LastLink) -> Result<Node, FileError> {
        let mut pending = reversed_components(path.as_os_str().as_bytes());
        let mut parents = Vec::new();
        let mut current = self.node(ROOT_INODE)?;
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if current.inode.kind != InodeKind::Directory {
                return Err(FileError::NotDirectory);
            }
            if name.is_empty() || name == b"." {
                continue;
            }
            if name == b".." {
                current = self.node(parents.pop().unwrap_or(ROOT_INODE))?;
                continue;
            }
            let child = self.child(&current.inode, &name)?;
            if child.inode.kind != InodeKind::Link || (pending.is_empty() && last_link == LastLink::Keep) {
                parents.push(current.number);
                current = child;
                continue;
            }
            links += 1;
            if links > limits::LINKS_FOLLOWED_MAX {
                return Err(FileError::LinkLoop);
            }
            let target = self.image.target(&child.inode)?;
            if target.starts_with(b"/") {
                parents.clear();
                current = self.node(ROOT_INODE)?;
            }
            pending.extend(reversed_components(&target));
        }
        Ok(current)
    }

    fn child(&self, directory: &Inode, name: &[u8]) -> Result<Node, FileError> {
        let mut found = None;
        let outcome = self.image.entries(directory, &mut |entry| {
            if entry.name == name {
                found.get_or_insert(entry.inode);
            }
            Ok(())
        });
        match found {
            // Damage after the entry does not concern this file.
            Some(number) => self.node(number),
            None => outcome.and(Err(FileError::NotFound)),
        }
    }
}

fn reversed_components(path: &[u8]) -> Vec<Vec<u8>> {
    path.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec).collect()
}

/// Checks that the name of a directory entry is a single, ordinary component of a path.
pub(super) fn checked_name(bytes: &[u8]) -> Result<&OsStr, FileError> {
    let name = OsStr::from_bytes(bytes);
    if matches!(bytes, b"" | b"." | b"..") || bytes.contains(&b'/') || bytes.contains(&0) {
        return Err(FileError::Damaged(format!("an entry has the invalid name {}", quoted(name))));
    }
    Ok(name)
}
