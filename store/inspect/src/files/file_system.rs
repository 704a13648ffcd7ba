//! Resolves paths and lists directories across a guest's file systems.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use sustain_proto::human::quoted;

use super::error::{FileError, Remarks};
use super::volume::{Content, Volume};
use crate::bytes::Window;
use crate::ext4::{Image, Inode, InodeKind, ROOT_INODE};
use crate::limits;

/// The files of a guest: a root file system and those mounted in it, with their journals applied. The work that each
/// does in its lifetime is bounded.
pub struct FileSystem<'a> {
    /// The volume that holds the root.
    pub volume: &'a Volume,
    /// The volumes that may hold files, but have no known mount point. The guest may mount them anywhere.
    pub unplaced: Vec<&'a Volume>,
    /// The open volumes, beginning with the root's.
    images: Vec<(&'a Volume, Image<Window<'a>>)>,
    /// What covers each mount point, by the number of the mount that has the point, and by its inode.
    mounts: HashMap<(usize, u32), Mounted>,
}

/// Where a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Spot {
    /// The number of the mount through which it was reached. A bind mount shows one directory in two places.
    pub(crate) mount: usize,
    /// The number of its open volume.
    pub(crate) image: usize,
    /// The number of its inode.
    pub(crate) number: u32,
}

pub(super) const ROOT: Spot = Spot { mount: 0, image: 0, number: ROOT_INODE };

/// What is mounted at a point.
pub(super) enum Mounted {
    /// A directory on an open volume.
    Directory(Spot),
    /// This description of a file system that cannot be read.
    Unreadable(String),
    /// This description of a file system that is not on the disk.
    Elsewhere(String),
}

/// An inode with its place.
pub(crate) struct Node {
    pub(crate) spot: Spot,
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

impl<'a> FileSystem<'a> {
    pub(super) fn new(volume: &'a Volume, image: Image<Window<'a>>) -> Self {
        Self { volume, unplaced: Vec::new(), images: vec![(volume, image)], mounts: HashMap::new() }
    }

    /// The volumes whose files can be reached, beginning with the root's.
    pub fn volumes(&self) -> impl Iterator<Item = &'a Volume> {
        self.images.iter().map(|(volume, _)| *volume)
    }

    /// Makes the root of another file system available to [`Self::mount`]. A volume is kept open only once.
    pub(super) fn add(&mut self, other: Self) -> Mounted {
        let image = self.volumes().position(|volume| volume == other.volume).unwrap_or(self.images.len());
        if image == self.images.len() {
            self.images.extend(other.images);
        }
        Mounted::Directory(Spot { image, ..ROOT })
    }

    /// Covers a file. Later lookups of it lead to what is mounted.
    pub(super) fn mount(&mut self, point: Spot, mounted: Mounted) {
        let mounted = match mounted {
            Mounted::Directory(top) => Mounted::Directory(Spot { mount: self.mounts.len() + 1, ..top }),
            other => other,
        };
        self.mounts.entry((point.mount, point.number)).or_insert(mounted);
    }

    pub(crate) fn image(&self, spot: Spot) -> &Image<Window<'a>> {
        &self.images[spot.image].1
    }

    /// Names the unplaced volumes for the root or for an empty directory, which is how a mount point looks on the disk.
    pub(super) fn omission_at(&self, path: &Path) -> Option<String> {
        if self.unplaced.is_empty() || path.ends_with("lost+found") {
            return None;
        }
        Some(format!("{} may be mounted here or below, and is left out", self.describe_unplaced()))
    }

    fn describe_unplaced(&self) -> String {
        self.unplaced.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ")
    }

    /// The error for a name that a directory lacks. A format that can be the root can also overlay any directory.
    fn absence(&self, is_in_empty_directory: bool) -> FileError {
        let may_have_it =
            |volume: &&Volume| is_in_empty_directory || matches!(volume.content, Content::Unsupported(_));
        if self.unplaced.iter().any(may_have_it) {
            FileError::Unplaced(self.describe_unplaced())
        } else {
            FileError::NotFound
        }
    }

    /// Names a part of a journal that may hold recent changes and has not been applied.
    #[must_use]
    pub fn unapplied_journal(&self) -> Option<&'static str> {
        self.images.iter().find_map(|(_, image)| image.superblock().unapplied_journal())
    }

    /// Lists the directory that a path leads to, or else describes the file or link itself.
    ///
    /// # Errors
    /// If the path cannot be resolved, or a chunk cannot be read.
    pub fn list(&self, path: &Path) -> Result<Listing, FileError> {
        match self.find(path, LastLink::Follow) {
            Ok(node) if node.inode.kind == InodeKind::Directory => self.list_directory(path, &node),
            Ok(_)
            | Err(
                FileError::NotFound | FileError::Unplaced(_) | FileError::NotDirectory | FileError::LinkLoop,
            ) => {
                let node = self.find(path, LastLink::Keep)?;
                let file = self.describe(path.file_name().unwrap_or_default(), &node)?;
                Ok(Listing { files: vec![file], problems: Remarks::default() })
            }
            Err(error) => Err(error),
        }
    }

    fn list_directory(&self, path: &Path, directory: &Node) -> Result<Listing, FileError> {
        directory.inode.check_unencrypted()?;
        let mut listing = Listing::default();
        let mut bytes = 0;
        let outcome = self.image(directory.spot).entries(&directory.inode, &mut |entry| {
            bytes += size_of::<FileInfo>() + entry.name.len();
            if bytes > limits::LISTING_BYTES_MAX {
                return Err(FileError::Unsupported("listing all of so large a directory".to_owned()));
            }
            let name = match checked_name(entry.name) {
                Ok(name) => name,
                Err(error) => return listing.problems.tolerate(path, Err(error)),
            };
            let spot = Spot { number: entry.inode, ..directory.spot };
            // A mount point is listed even if what covers it cannot be read.
            let node = match self.cross(spot) {
                Err(FileError::Unreadable(_) | FileError::Elsewhere(_)) => self.node(spot),
                node => node,
            };
            match node.and_then(|node| self.describe(name, &node)) {
                Ok(file) => {
                    bytes += file.target.as_deref().map_or(0, OsStr::len);
                    listing.files.push(file);
                    Ok(())
                }
                Err(error) => listing.problems.tolerate(&path.join(name), Err(error)),
            }
        });
        listing.problems.tolerate(path, outcome)?;
        if listing.files.is_empty()
            && let Some(omission) = self.omission_at(path)
        {
            listing.problems.add(path, omission);
        }
        listing.files.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(listing)
    }

    pub(super) fn describe(&self, name: &OsStr, Node { spot, inode }: &Node) -> Result<FileInfo, FileError> {
        let target =
            if inode.kind == InodeKind::Link { Some(self.image(*spot).target(inode)?) } else { None };
        Ok(FileInfo {
            name: name.to_owned(),
            kind: inode.kind,
            inode: spot.number,
            mode: inode.mode,
            links: inode.links,
            uid: inode.uid,
            gid: inode.gid,
            bytes: inode.bytes,
            modified_ms: inode.modified.seconds * 1_000 + i64::from(inode.modified.nanoseconds / 1_000_000),
            target: target.map(OsString::from_vec),
        })
    }

    fn node(&self, spot: Spot) -> Result<Node, FileError> {
        match self.image(spot).inode(spot.number)? {
            Some(inode) => Ok(Node { spot, inode }),
            None => Err(FileError::Damaged(format!("inode {} is not in use", spot.number))),
        }
    }

    /// Returns the file at a spot, or what is mounted there. Each mount has a greater number than its point's.
    pub(super) fn cross(&self, spot: Spot) -> Result<Node, FileError> {
        match self.mounts.get(&(spot.mount, spot.number)) {
            Some(Mounted::Directory(top)) => self.cross(*top),
            Some(Mounted::Unreadable(what)) => Err(FileError::Unreadable(what.clone())),
            Some(Mounted::Elsewhere(what)) => Err(FileError::Elsewhere(what.clone())),
            None => self.node(spot),
        }
    }

    /// Resolves a path from the root, which neither `..` nor a link can leave.
    pub(crate) fn find(&self, path: &Path, last_link: LastLink) -> Result<Node, FileError> {
        let mut pending = reversed_components(path.as_os_str().as_bytes());
        let mut parents = Vec::new();
        let mut current = self.node(ROOT)?;
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if current.inode.kind != InodeKind::Directory {
                return Err(FileError::NotDirectory);
            }
            if name.is_empty() || name == b"." {
                continue;
            }
            if name == b".." {
                current = self.node(parents.pop().unwrap_or(ROOT))?;
                continue;
            }
            let child = self.child(&current, &name)?;
            if child.inode.kind != InodeKind::Link || (pending.is_empty() && last_link == LastLink::Keep) {
                parents.push(current.spot);
                current = child;
                continue;
            }
            links += 1;
            if links > limits::LINKS_FOLLOWED_MAX {
                return Err(FileError::LinkLoop);
            }
            let target = self.image(child.spot).target(&child.inode)?;
            if target.starts_with(b"/") {
                parents.clear();
                current = self.node(ROOT)?;
            }
            pending.extend(reversed_components(&target));
        }
        Ok(current)
    }

    fn child(&self, directory: &Node, name: &[u8]) -> Result<Node, FileError> {
        let mut found = None;
        let mut is_empty = true;
        let outcome = self.image(directory.spot).entries(&directory.inode, &mut |entry| {
            is_empty = false;
            if entry.name == name {
                found.get_or_insert(entry.inode);
            }
            Ok(())
        });
        match found {
            // Damage after the entry does not concern this file.
            Some(number) => self.cross(Spot { number, ..directory.spot }),
            None => outcome.and(Err(self.absence(is_empty))),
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
