//! Copies a file or a directory tree from a guest's file system to the host.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sustain_store::Progress;

use super::destination::Destination;
use super::error::{FileError, Remarks};
use super::file_system::{FileSystem, LastLink, Node, checked_name};
use super::host::{self, Directory};
use crate::ext4::{Budget, Inode, InodeKind};
use crate::limits;

/// The size of the shortest directory entry, which bounds the number of entries in an intact file system.
const ENTRY_BYTES_MIN: u64 = 12;

/// The options of a [`copy`].
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyOptions {
    /// Whether to replace existing files and add to existing directories.
    pub replaces: bool,
    /// Whether the copies get the guest's numeric owners and groups.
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
    let entries_max = limits::EXT4_INODES_MAX.min(from.volume.bytes / ENTRY_BYTES_MIN);
    let mut copier = Copier {
        from,
        options,
        progress,
        base: &directory,
        entry_budget: Budget::new("directory entries", entries_max),
        visited: HashSet::new(),
        originals: HashMap::new(),
        original_bytes: 0,
        copied: Copied { path: path.clone(), ..Copied::default() },
    };
    let place = Place { guest: source.to_owned(), host: path, relative: name.iter().collect() };
    match name {
        Some(name) => copier.entry(&node, &directory, &name, &place)?,
        None => {
            copier.visit(&node, &place)?;
            copier.children(&node.inode, &directory, &place)?;
        }
    }
    Ok(copier.copied)
}

/// Writes the regular file that `source` leads to, with zeros for its holes.
///
/// # Errors
/// If it is not a readable regular file, or `out` fails. All output before the error is correct.
pub fn stream(from: &FileSystem<'_>, source: &Path, out: &mut dyn Write) -> Result<(), FileError> {
    let inode = from.find(source, LastLink::Follow)?.inode;
    if inode.kind != InodeKind::File {
        return Err(FileError::NotRegular);
    }
    let mut end = 0;
    from.image.data::<FileError>(&inode, &mut |offset, data| {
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
    /// The inodes of the directories so far.
    visited: HashSet<u32>,
    /// The first copy of each inode that has several names.
    originals: HashMap<u32, PathBuf>,
    original_bytes: usize,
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
        let exists = parent.has(name)?;
        if exists && !self.options.replaces {
            return Err(FileError::Exists(place.host.clone()));
        }
        if node.inode.kind == InodeKind::Directory {
            self.visit(node, place)?;
            if exists {
                return self.children(&node.inode, &parent.enter(name)?, place);
            }
            let directory = parent.create_directory(name)?;
            self.children(&node.inode, &directory, place)?;
            // The permissions may forbid new entries, and each new entry would change the times.
            self.check_attributes(place, directory.set_attributes(&node.inode, self.options.keeps_owners));
            return Ok(());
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
        if !self.visited.insert(node.number) {
            return Err(FileError::Damaged("the directory has more than one name".to_owned()));
        }
        self.copied.directories += 1;
        Ok(())
    }

    fn children(&mut self, inode: &Inode, directory: &Directory, place: &Place) -> Result<(), FileError> {
        let from = self.from;
        let outcome = from.image.entries(inode, &mut |entry| {
            self.check_cancelled()?;
            self.entry_budget.spend(1)?;
            let name = match checked_name(entry.name) {
                Ok(name) => name,
                Err(error) => return self.copied.problems.tolerate(&place.guest, Err(error)),
            };
            let place = place.join(name);
            match from.node(entry.inode).and_then(|node| self.entry(&node, directory, name, &place)) {
                Err(error @ FileError::Special) => {
                    self.copied.warnings.add(&place.guest, error.to_string());
                    Ok(())
                }
                outcome => self.copied.problems.tolerate(&place.guest, outcome),
            }
        });
        self.copied.problems.tolerate(&place.guest, outcome)
    }

    /// Creates anything but a directory, as a hard link if its inode has been copied before.
    fn link_or_create(
        &mut self,
        node: &Node,
        parent: &Directory,
        name: &OsStr,
        place: &Place,
    ) -> Result<(), FileError> {
        if let Some(original) = self.originals.get(&node.number) {
            let Err(error) = parent.create_hard_link(name, self.base, original) else { return Ok(()) };
            self.copied.warnings.add(&place.guest, format!("the hard link is a separate copy: {error}"));
        }
        let inode = &node.inode;
        let with_owner = self.options.keeps_owners;
        let attributes = match inode.kind {
            InodeKind::File => {
                let file = parent.create_file(name)?;
                self.fill(inode, &file).inspect_err(|_| parent.discard(name))?;
                host::set_attributes(&file, inode, with_owner)
            }
            InodeKind::Link => {
                parent.create_symbolic_link(name, &self.from.image.target(inode)?)?;
                parent.set_link_attributes(name, inode, with_owner)
            }
            InodeKind::Pipe => host::set_attributes(&parent.create_pipe(name)?, inode, with_owner),
            _ => return Err(FileError::Special),
        };
        self.check_attributes(place, attributes);
        Ok(())
    }

    fn fill(&mut self, inode: &Inode, file: &File) -> Result<(), FileError> {
        let mut written = 0;
        self.from.image.data::<FileError>(inode, &mut |offset, data| {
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
        if node.inode.links == 1 || self.originals.contains_key(&node.number) {
            return;
        }
        self.original_bytes += size_of::<(u32, PathBuf)>() + place.relative.capacity();
        if self.original_bytes <= limits::HARD_LINK_BYTES_MAX {
            self.originals.insert(node.number, place.relative.clone());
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
