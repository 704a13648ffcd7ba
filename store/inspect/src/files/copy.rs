//! Copies a file or a directory tree from a guest's file system to the host.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sustain_base::close_file;
use sustain_store::Progress;

use super::destination::Destination;
use super::error::{FileError, Remarks};
use super::file_system::{FileSystem, LastLink, Node, ROOT, Spot, checked_name};
use super::host::Directory;
use super::metadata::{Metadata, left_out};
use crate::ext4::{Attribute, Budget, InodeKind};
use crate::limits;

/// The size of the shortest directory entry, which bounds the number of entries in an intact file system.
const ENTRY_BYTES_MIN: u64 = 12;

/// The options of a [`copy`].
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyOptions {
    /// Whether to replace existing files and add to existing directories.
    pub replaces: bool,
    /// Whether the copies get the guest's numeric owners and groups, and with them its ACLs and system attributes.
    pub keeps_owners: bool,
}

/// The result of a [`copy`].
#[derive(Debug, Default)]
pub struct Copied {
    /// The path of the copy.
    pub path: PathBuf,
    /// The number of regular files and named pipes, counting each of their names.
    pub files: u64,
    /// The number of directories.
    pub directories: u64,
    /// The number of symbolic links.
    pub links: u64,
    /// The bytes written, which exclude holes.
    pub data_bytes: u64,
    /// Differences that lose no data, such as a socket that was left out.
    pub warnings: Remarks,
    /// What could not be copied.
    pub problems: Remarks,
}

/// Copies what `source` leads to, either to the path `to` or into the directory there.
///
/// # Errors
/// If the source itself cannot be copied, a chunk cannot be read, or the host's disk is full or fails. Other errors
/// below a directory are returned in the result.
pub fn copy(
    from: &FileSystem<'_>,
    source: &Path,
    to: &Path,
    options: CopyOptions,
    progress: &dyn Progress,
) -> Result<Copied, FileError> {
    let node = from.find(source, LastLink::Follow)?;
    node.inode.check_unencrypted()?;
    let Destination { directory, name, path } = Destination::choose(source, node.inode.kind, to)?;
    let entries_max = limits::EXT4_INODES_MAX.min(from.volumes().map(|it| it.bytes / ENTRY_BYTES_MIN).sum());
    let mut copier = Copier {
        from,
        options,
        progress,
        base: &directory,
        entry_budget: Budget::new("directory entries", entries_max),
        visited: HashSet::new(),
        originals: HashMap::new(),
        original_bytes: 0,
        has_named_omission: false,
        has_named_owner: false,
        copied: Copied { path: path.clone(), ..Copied::default() },
    };
    let place = Place { guest: source.to_owned(), host: path, relative: name.iter().collect() };
    match name {
        Some(name) => copier.entry(&node, &directory, &name, &place)?,
        None => {
            copier.visit(&node, &place)?;
            copier.children(&node, &directory, directory.names()?, &place)?;
        }
    }
    Ok(copier.copied)
}

/// Writes the regular file that `source` leads to, with zeros for its holes.
///
/// # Errors
/// If it is not a readable regular file, or `out` fails. All output before the error is correct.
pub fn stream(from: &FileSystem<'_>, source: &Path, out: &mut dyn Write) -> Result<(), FileError> {
    let Node { spot, inode } = from.find(source, LastLink::Follow)?;
    if inode.kind != InodeKind::File {
        return Err(FileError::NotRegular);
    }
    write_with_zeros(from, &Node { spot, inode }, out)
}

pub(super) fn write_with_zeros(
    from: &FileSystem<'_>,
    Node { spot, inode }: &Node,
    out: &mut dyn Write,
) -> Result<(), FileError> {
    let mut end = 0;
    from.image(*spot).data::<FileError>(inode, &mut |offset, data| {
        io::copy(&mut io::repeat(0).take(offset - end), out)?;
        end = offset + data.len() as u64;
        Ok(out.write_all(data)?)
    })?;
    io::copy(&mut io::repeat(0).take(inode.bytes - end), out)?;
    Ok(())
}

/// The paths of one file.
struct Place {
    guest: PathBuf,
    host: PathBuf,
    /// The path of the copy below [`Copier::base`].
    relative: PathBuf,
}

impl Place {
    fn join(&self, name: &OsStr) -> Self {
        Self { guest: self.guest.join(name), host: self.host.join(name), relative: self.relative.join(name) }
    }
}

struct Copier<'a> {
    from: &'a FileSystem<'a>,
    options: CopyOptions,
    progress: &'a dyn Progress,
    /// The directory below which everything is written.
    base: &'a Directory,
    entry_budget: Budget,
    /// The directories so far.
    visited: HashSet<Spot>,
    /// The first copy of each inode that has several names, by the numbers of its volume and of the inode.
    originals: HashMap<(usize, u32), PathBuf>,
    original_bytes: usize,
    /// Whether the problems name the volumes that are left out.
    has_named_omission: bool,
    /// Whether the warnings say that owners are lost.
    has_named_owner: bool,
    copied: Copied,
}

impl Copier<'_> {
    fn entry(
        &mut self,
        node: &Node,
        parent: &Directory,
        name: &OsStr,
        place: &Place,
    ) -> Result<(), FileError> {
        node.inode.check_unencrypted()?;
        self.check_owner(node, place);
        let exists = parent.has(name)?;
        if exists && !self.options.replaces {
            return Err(FileError::Exists(place.host.clone()));
        }
        if node.inode.kind == InodeKind::Directory {
            self.visit(node, place)?;
            if exists {
                let directory = parent.enter(name)?;
                return self.children(node, &directory, directory.names()?, place);
            }
            let directory = parent.create_directory(name)?;
            self.children(node, &directory, HashSet::new(), place)?;
            // The permissions may forbid new entries, and each new entry would change the times.
            return self.set_metadata(node, directory.as_fd(), place);
        }
        if exists {
            // The existing file stays until its replacement is complete, and its other names keep the old contents.
            let temporary = OsString::from(format!(".snapctl-cp-{}", std::process::id()));
            self.link_or_create(node, parent, &temporary, place)?;
            parent.rename(&temporary, name).inspect_err(|_| parent.discard(&temporary))?;
        } else {
            self.link_or_create(node, parent, name, place)?;
        }
        self.record(node, place);
        Ok(())
    }

    /// Counts a directory, unless it closes a loop or is nested too deeply.
    fn visit(&mut self, node: &Node, place: &Place) -> Result<(), FileError> {
        if place.relative.iter().count() > limits::EXT4_DEPTH_MAX {
            return Err(FileError::Unsupported(format!(
                "more than {} levels of directories",
                limits::EXT4_DEPTH_MAX
            )));
        }
        if !self.visited.insert(node.spot) {
            return Err(FileError::Damaged("the directory has more than one name".to_owned()));
        }
        self.copied.directories += 1;
        Ok(())
    }

    /// Copies the entries of a directory. `earlier` has the names that its copy had before.
    fn children(
        &mut self,
        node: &Node,
        directory: &Directory,
        mut earlier: HashSet<OsString>,
        place: &Place,
    ) -> Result<(), FileError> {
        let from = self.from;
        if node.spot == ROOT {
            self.check_omission(place);
        }
        let mut is_empty = true;
        let outcome = from.image(node.spot).entries(&node.inode, &mut |entry| {
            is_empty = false;
            self.check_cancelled()?;
            self.entry_budget.spend(1)?;
            let name = match checked_name(entry.name) {
                Ok(name) => name,
                Err(error) => return self.copied.problems.tolerate(&place.guest, Err(error)),
            };
            let place = place.join(name);
            let outcome = from.cross(Spot { number: entry.inode, ..node.spot }).and_then(|child| {
                // The host has found a file of another name, or one that this copy has created.
                if !earlier.remove(name) && directory.has(name)? {
                    return Err(FileError::Collides(place.host.clone()));
                }
                self.entry(&child, directory, name, &place)
            });
            match outcome {
                Err(error @ (FileError::Special | FileError::Elsewhere(_))) => {
                    self.copied.warnings.add(&place.guest, error.to_string());
                    Ok(())
                }
                outcome => self.copied.problems.tolerate(&place.guest, outcome),
            }
        });
        if is_empty {
            self.check_omission(place);
        }
        self.copied.problems.tolerate(&place.guest, outcome)
    }

    /// Reports the first directory in which an unplaced volume may be mounted.
    fn check_omission(&mut self, place: &Place) {
        if self.has_named_omission {
            return;
        }
        if let Some(omission) = self.from.omission_at(&place.guest) {
            self.copied.problems.add(&place.guest, omission);
            self.has_named_omission = true;
        }
    }

    /// Reports the first file whose copy loses an owner other than root.
    fn check_owner(&mut self, Node { inode, .. }: &Node, place: &Place) {
        if self.options.keeps_owners || self.has_named_owner {
            return;
        }
        if inode.uid != 0 && inode.uid != rustix::process::geteuid().as_raw() {
            let owner = format!("{}:{}", inode.uid, inode.gid);
            let what = format!("it belongs to {owner}, but only a copy by root keeps the owners of files");
            self.copied.warnings.add(&place.guest, what);
            self.has_named_owner = true;
        }
    }

    /// Creates anything but a directory, as a hard link if its inode has been copied before.
    fn link_or_create(
        &mut self,
        node: &Node,
        parent: &Directory,
        name: &OsStr,
        place: &Place,
    ) -> Result<(), FileError> {
        if let Some(original) = self.originals.get(&(node.spot.image, node.spot.number)) {
            let Err(error) = parent.create_hard_link(name, self.base, original) else { return Ok(()) };
            self.copied.warnings.add(&place.guest, format!("the hard link is a separate copy: {error}"));
        }
        let inode = &node.inode;
        match inode.kind {
            InodeKind::File => {
                let file = parent.create_file(name)?;
                self.write_file(node, file, place).inspect_err(|_| parent.discard(name))
            }
            InodeKind::Link => {
                parent.create_symbolic_link(name, &self.from.image(node.spot).target(inode)?)?;
                self.check_attributes(
                    place,
                    parent.set_link_attributes(name, inode, self.options.keeps_owners),
                );
                for attribute in self.attributes(node, place)?.unwrap_or_default() {
                    self.copied.warnings.add(&place.guest, left_out(&attribute, "it is a symbolic link"));
                }
                Ok(())
            }
            InodeKind::Pipe => self.set_metadata(node, parent.create_pipe(name)?.as_fd(), place),
            _ => Err(FileError::Special),
        }
    }

    /// Reads the extended attributes of a file. If they are damaged, reports that and returns none.
    fn attributes(&mut self, node: &Node, place: &Place) -> Result<Option<Vec<Attribute>>, FileError> {
        match self.from.image(node.spot).attributes(&node.inode) {
            Ok(attributes) => Ok(Some(attributes)),
            Err(fault) => self.copied.problems.tolerate(&place.guest, Err(fault.into())).map(|()| None),
        }
    }

    fn set_metadata(&mut self, node: &Node, file: BorrowedFd<'_>, place: &Place) -> Result<(), FileError> {
        let attributes = self.attributes(node, place)?;
        let keeps_owners = self.options.keeps_owners;
        let metadata = Metadata { inode: &node.inode, attributes: attributes.as_deref(), keeps_owners };
        let mut differences = Vec::new();
        let outcome = metadata.apply(file, &mut differences);
        self.check_attributes(place, outcome);
        for difference in differences {
            self.copied.warnings.add(&place.guest, difference);
        }
        Ok(())
    }

    fn write_file(&mut self, node: &Node, file: File, place: &Place) -> Result<(), FileError> {
        self.fill(node, &file)?;
        self.set_metadata(node, file.as_fd(), place)?;
        // A network share may report a failed write only now.
        Ok(close_file(file)?)
    }

    fn fill(&mut self, Node { spot, inode }: &Node, file: &File) -> Result<(), FileError> {
        let mut written = 0;
        self.from.image(*spot).data::<FileError>(inode, &mut |offset, data| {
            self.check_cancelled()?;
            file.write_all_at(data, offset)?;
            written += data.len() as u64;
            self.progress.advance(data.len() as u64);
            Ok(())
        })?;
        if written < inode.bytes {
            file.set_len(inode.bytes)?;
        }
        self.copied.data_bytes += written;
        Ok(())
    }

    /// Counts a copied file, and remembers it if it has further names.
    fn record(&mut self, node: &Node, place: &Place) {
        if node.inode.kind == InodeKind::Link {
            self.copied.links += 1;
        } else {
            self.copied.files += 1;
        }
        let key = (node.spot.image, node.spot.number);
        if node.inode.links == 1 || self.originals.contains_key(&key) {
            return;
        }
        self.original_bytes += size_of_val(&key) + size_of::<PathBuf>() + place.relative.capacity();
        if self.original_bytes <= limits::HARD_LINK_BYTES_MAX {
            self.originals.insert(key, place.relative.clone());
        } else {
            self.copied
                .warnings
                .add(&place.guest, "there are too many hard links to keep this one".to_owned());
        }
    }

    /// Reports attributes that the host has refused. The file stays, because its data is complete.
    fn check_attributes(&mut self, place: &Place, outcome: io::Result<()>) {
        if let Err(error) = outcome {
            self.copied.problems.add(&place.guest, format!("cannot set the copy's attributes: {error}"));
        }
    }

    fn check_cancelled(&self) -> Result<(), FileError> {
        if self.progress.cancelled() { Err(FileError::Cancelled) } else { Ok(()) }
    }
}
