//! Walks a guest's directory tree, to summarize it or to find names in it.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use super::error::{FileError, Remarks};
use super::file_system::{FileInfo, FileSystem, LastLink, Node, Spot, checked_name};
use crate::ext4::InodeKind;
use crate::limits;

/// Receives a file with its path in the guest.
type Visitor<'a> = dyn FnMut(&Path, &Node) -> Result<(), FileError> + 'a;

/// Visits the file at `path` and all below it, each directory directly before its contents, and returns what could not
/// be read. Other files than directories are skipped unless their name `is_wanted`.
pub(super) fn walk(
    from: &FileSystem<'_>,
    path: &Path,
    is_wanted: &dyn Fn(&OsStr) -> bool,
    visit: &mut Visitor<'_>,
) -> Result<Remarks, FileError> {
    let mut problems = Remarks::default();
    let mut visited = HashSet::new();
    let mut pending = vec![(path.to_owned(), from.find(path, LastLink::Keep)?, 0)];
    while let Some((path, node, depth)) = pending.pop() {
        visit(&path, &node)?;
        if node.inode.kind != InodeKind::Directory {
            continue;
        }
        if depth > limits::EXT4_DEPTH_MAX || !visited.insert(node.spot) {
            problems.add(&path, "the directory is nested too deeply, or has more than one name".to_owned());
            continue;
        }
        let mut is_empty = true;
        let outcome = from.image(node.spot).entries(&node.inode, &mut |entry| {
            is_empty = false;
            let name = checked_name(entry.name)?;
            if !entry.may_be_directory && !is_wanted(name) {
                return Ok(());
            }
            let path = path.join(name);
            let outcome = from.cross(Spot { number: entry.inode, ..node.spot }).and_then(|child| {
                if child.inode.kind != InodeKind::Directory {
                    return visit(&path, &child);
                }
                if pending.len() >= limits::EXT4_FOLDERS_MAX {
                    return Err(FileError::Unsupported("so many directories".to_owned()));
                }
                pending.push((path.clone(), child, depth + 1));
                Ok(())
            });
            problems.tolerate(&path, outcome)
        });
        problems.tolerate(&path, outcome)?;
        if is_empty && let Some(omission) = from.omission_at(&path) {
            problems.add(&path, omission);
        }
    }
    Ok(problems)
}

/// A file, or a directory with everything below it.
#[derive(Debug)]
pub struct Summary {
    /// The file or the directory itself.
    pub top: FileInfo,
    /// The number of files other than directories.
    pub files: u64,
    /// The sum of their sizes.
    pub bytes: u64,
    /// The space that all of it takes on the disk.
    pub allocated_bytes: u64,
    /// A hash of all names, types, owners and modes, and of the files' sizes and modification times. Only the values
    /// of one process can be compared.
    pub fingerprint: u64,
    /// What could not be read.
    pub problems: Remarks,
}

/// Summarizes what is at `path`, without reading the contents of any file.
///
/// # Errors
/// If the path cannot be resolved, or a chunk cannot be read.
pub fn summarize(from: &FileSystem<'_>, path: &Path) -> Result<Summary, FileError> {
    let top = from.describe(path.file_name().unwrap_or_default(), &from.find(path, LastLink::Keep)?)?;
    let mut summary =
        Summary { top, files: 0, bytes: 0, allocated_bytes: 0, fingerprint: 0, problems: Remarks::default() };
    summary.problems = walk(from, path, &|_| true, &mut |path, Node { inode, .. }| {
        let mut hasher = DefaultHasher::new();
        (path.as_os_str(), inode.kind, inode.mode, inode.uid, inode.gid).hash(&mut hasher);
        let mut share_bytes = inode.allocated_bytes;
        // A temporary file changes the time of its directory, and leaves nothing to restore.
        if inode.kind != InodeKind::Directory {
            (inode.bytes, inode.modified).hash(&mut hasher);
            summary.files += 1;
            summary.bytes = summary.bytes.saturating_add(inode.bytes);
            share_bytes /= u64::from(inode.links.max(1));
        }
        summary.allocated_bytes = summary.allocated_bytes.saturating_add(share_bytes);
        // The order of a directory's entries does not matter.
        summary.fingerprint = summary.fingerprint.wrapping_add(hasher.finish());
        Ok(())
    })?;
    Ok(summary)
}

/// Passes each file at or below `path` whose name `is_wanted` to `found`, and returns what could not be read.
///
/// # Errors
/// If the path cannot be resolved, or a chunk cannot be read.
pub fn search(
    from: &FileSystem<'_>,
    path: &Path,
    is_wanted: &dyn Fn(&OsStr) -> bool,
    found: &mut dyn FnMut(PathBuf, FileInfo),
) -> Result<Remarks, FileError> {
    walk(from, path, is_wanted, &mut |path, node| {
        let name = path.file_name().unwrap_or_default();
        if is_wanted(name) {
            found(path.to_owned(), from.describe(name, node)?);
        }
        Ok(())
    })
}
