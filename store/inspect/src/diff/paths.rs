//! Finds the paths of changed files by a breadth-first walk from the root directory.

use std::collections::{BTreeMap, HashSet};

use super::files::{FileChange, tolerate};
use crate::bytes::Bytes;
use crate::ext4::{Ext4Fault, Image, InodeKind, ROOT_INODE, damaged};
use crate::limits;

/// A directory that was visited or is queued.
struct Directory {
    inode: u32,
    /// The parent's index in the list; the root is its own parent.
    parent: usize,
    depth: usize,
    name: Box<[u8]>,
}

/// A callback that receives the inode number and name of each directory entry.
type EntryVisitor<'a> = dyn FnMut(u32, &[u8]) -> Result<(), Ext4Fault> + 'a;

/// Sets the path of every file in `found` that is reachable from the root.
pub(super) fn find<B: Bytes>(
    image: &Image<B>,
    found: &mut BTreeMap<u32, FileChange>,
    problems: &mut Vec<String>,
) -> Result<(), Ext4Fault> {
    let mut missing = found.len();
    if let Some(root) = found.get_mut(&ROOT_INODE) {
        root.path = Some("/".to_owned());
        missing -= 1;
    }
    let mut directories = vec![Directory { inode: ROOT_INODE, parent: 0, depth: 0, name: Box::default() }];
    let mut seen = HashSet::from([ROOT_INODE]);
    let mut path_bytes = 0;
    let mut next = 0;
    while missing > 0 && next < directories.len() {
        let (inode, depth) = (directories[next].inode, directories[next].depth);
        let mut children = Vec::new();
        let outcome = for_each_entry(image, inode, &mut |number, name| {
            if let Some(change) = found.get_mut(&number).filter(|change| change.path.is_none()) {
                let path = path(&directories, next, name);
                path_bytes += path.len();
                if path_bytes <= limits::CHANGED_PATH_BYTES_MAX {
                    change.path = Some(path);
                    missing -= 1;
                }
            }
            if !seen.contains(&number) && is_directory(image, number)? {
                if seen.len() >= limits::EXT4_FOLDERS_MAX || depth >= limits::EXT4_DEPTH_MAX {
                    return Err(damaged("too many or too deeply nested directories"));
                }
                seen.insert(number);
                children.push(Directory { inode: number, parent: next, depth: depth + 1, name: name.into() });
            }
            Ok(())
        });
        directories.extend(children);
        if let Err(fault) = outcome {
            tolerate(problems, &format!("directory {}", path(&directories, next, b"")), Err(fault))?;
        }
        next += 1;
    }
    Ok(())
}

/// The path of `name` in the directory at index `directory`.
fn path(directories: &[Directory], directory: usize, name: &[u8]) -> String {
    let mut parts = vec![name];
    let mut at = directory;
    while let Some(directory) = directories.get(at).filter(|directory| directory.inode != ROOT_INODE) {
        parts.push(&directory.name);
        at = directory.parent;
    }
    let mut path = String::new();
    for part in parts.iter().rev() {
        path.push('/');
        path.push_str(&String::from_utf8_lossy(part));
    }
    path
}

fn is_directory<B: Bytes>(image: &Image<B>, number: u32) -> Result<bool, Ext4Fault> {
    match image.inode(number) {
        Ok(inode) => Ok(inode.is_some_and(|inode| inode.kind == InodeKind::Directory)),
        Err(Ext4Fault::Read(fault)) => Err(Ext4Fault::Read(fault)),
        // An entry with an invalid inode is not a directory.
        Err(_) => Ok(false),
    }
}

/// Calls `each` for every entry of a directory.
fn for_each_entry<B: Bytes>(
    image: &Image<B>,
    number: u32,
    each: &mut EntryVisitor<'_>,
) -> Result<(), Ext4Fault> {
    let Some(inode) = image.inode(number)? else { return Ok(()) };
    image.entries(&inode, &mut |entry| each(entry.inode, entry.name))
}
