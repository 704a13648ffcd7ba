//! Attributes the changed blocks of an ext4 file system to files, the journal, metadata or free space.

use std::collections::BTreeMap;

use serde::Serialize;

use super::paths;
use super::spans::{self, Span};
use crate::bytes::Bytes;
use crate::ext4::{Ext4Fault, Image, Inode, InodeKind, ROOT_INODE, damaged, holds_ext4};
use crate::limits;
use crate::view::ChunkFault;

/// The type of a changed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Folder,
    /// A symbolic link with a long target.
    Link,
}

/// A file with changed blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FileChange {
    /// One of its paths; `None` if none was found.
    pub path: Option<String>,
    /// Its inode number.
    pub inode: u32,
    /// Its type.
    pub kind: FileKind,
    /// Its size in the later snapshot.
    pub bytes: u64,
    /// Bytes in the pages that changed.
    pub bytes_changed: u64,
    /// The changed ranges within the file. Empty once [`limits::CHANGED_FILE_RANGES_MAX`] is reached.
    pub ranges: Vec<Span>,
}

/// The changed pages of an ext4 region, attributed according to the later snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FilesDiff {
    /// Files and directories, by changed bytes in descending order.
    pub files: Vec<FileChange>,
    /// Changed bytes in the journal.
    pub journal_bytes: u64,
    /// Changed bytes in metadata: inode tables, bitmaps and extent trees.
    pub metadata_bytes: u64,
    /// Changed bytes in free blocks, such as those of deleted files.
    pub free_bytes: u64,
    /// Changed bytes past the end of the file system.
    pub outside_bytes: u64,
    /// Changed bytes in files beyond [`limits::CHANGED_FILES_MAX`].
    pub unlisted_bytes: u64,
    /// Structures that could not be parsed; their blocks count as metadata.
    pub problems: Vec<String>,
}

/// The first non-reserved inode. Of the reserved ones, only the root directory is reported.
const FIRST_UNRESERVED: u32 = 11;

struct Mapping<'a, B> {
    image: &'a Image<B>,
    changed: &'a [Span],
    found: BTreeMap<u32, FileChange>,
    ranges: usize,
    /// Changed blocks whose owner is known.
    owned: Vec<Span>,
    diff: FilesDiff,
}

/// Returns the changes by file, or the reason why the file system cannot be parsed, or neither if it is not ext4.
pub(super) fn map_if_ext4<B: Bytes>(
    bytes: B,
    changed: &[Span],
) -> Result<(Option<FilesDiff>, Option<String>), ChunkFault> {
    let mut superblock = [0; 1024];
    bytes.read(1024, &mut superblock)?;
    if !holds_ext4(&superblock) {
        return Ok((None, None));
    }
    match map(bytes, changed) {
        Ok(files) => Ok((Some(files), None)),
        Err(Ext4Fault::Read(fault)) => Err(fault),
        Err(fault) => Ok((None, Some(fault.to_string()))),
    }
}

/// Attributes the changed ranges of an image.
pub(crate) fn map<B: Bytes>(bytes: B, changed: &[Span]) -> Result<FilesDiff, Ext4Fault> {
    let image = Image::open(bytes)?;
    let mut mapping = Mapping {
        image: &image,
        changed,
        found: BTreeMap::new(),
        ranges: 0,
        owned: Vec::new(),
        diff: FilesDiff::default(),
    };
    mapping.journal();
    mapping.inodes()?;
    mapping.unowned_blocks()?;
    let Mapping { mut found, mut diff, .. } = mapping;
    paths::find(&image, &mut found, &mut diff.problems)?;
    diff.files = found.into_values().collect();
    diff.files.sort_by(|a, b| b.bytes_changed.cmp(&a.bytes_changed).then_with(|| a.path.cmp(&b.path)));
    Ok(diff)
}

/// Records a parse error and continues. A read error aborts the comparison.
pub(super) fn tolerate(
    problems: &mut Vec<String>,
    what: &str,
    outcome: Result<(), Ext4Fault>,
) -> Result<(), Ext4Fault> {
    let Err(fault) = outcome else { return Ok(()) };
    if let Ext4Fault::Read(_) = fault {
        return Err(fault);
    }
    if problems.len() < limits::PROBLEMS_MAX {
        problems.push(format!("{what}: {fault}"));
    }
    Ok(())
}

impl<B: Bytes> Mapping<'_, B> {
    fn tolerate(&mut self, what: &str, outcome: Result<(), Ext4Fault>) -> Result<(), Ext4Fault> {
        tolerate(&mut self.diff.problems, what, outcome)
    }

    fn journal(&mut self) {
        let block_bytes = self.image.superblock().block_bytes;
        let mut owned = Vec::new();
        for extent in self.image.journal() {
            let start = extent.physical * block_bytes;
            for part in spans::within(self.changed, start..start + extent.blocks * block_bytes) {
                owned.push(Span { offset: part.start, bytes: part.end - part.start });
            }
        }
        let owned = spans::join(owned);
        self.diff.journal_bytes = spans::total(&owned);
        self.owned.extend(owned);
    }

    /// Scans all allocated inodes for changed blocks.
    fn inodes(&mut self) -> Result<(), Ext4Fault> {
        let image = self.image;
        let journal = image.superblock().journal_inode;
        let mut left = limits::EXT4_INODES_MAX;
        for group in 0..image.superblock().groups() {
            let outcome = image.inodes_of_group(group, &mut |number, inode| {
                left = left.checked_sub(1).ok_or_else(|| damaged("too many inodes"))?;
                let reserved = number < FIRST_UNRESERVED && number != ROOT_INODE;
                if reserved || number == journal {
                    return Ok(());
                }
                let outcome = self.inode(number, inode);
                self.tolerate(&format!("inode {number}"), outcome)
            });
            self.tolerate(&format!("the inodes of group {group}"), outcome)?;
            if left == 0 {
                break;
            }
        }
        self.owned = spans::join(std::mem::take(&mut self.owned));
        Ok(())
    }

    fn inode(&mut self, number: u32, inode: &Inode) -> Result<(), Ext4Fault> {
        let block_bytes = self.image.superblock().block_bytes;
        let (changed, mut ranges, mut owned) = (self.changed, Vec::new(), Vec::new());
        let outcome = self.image.extents(inode, &mut |extent| {
            let start = extent.physical * block_bytes;
            for part in spans::within(changed, start..start + extent.blocks * block_bytes) {
                let from = part.start - start + extent.logical * block_bytes;
                // Ignore the part of the last block that lies past the end of the file.
                let end = (from + (part.end - part.start)).min(inode.bytes.max(from));
                spans::append(&mut ranges, from..end);
                spans::append(&mut owned, part);
            }
            Ok(())
        });
        if !owned.is_empty() {
            self.record_change(number, inode, ranges);
            self.owned.extend(owned);
            // Coalesce to limit memory. One file adds no more than the bounded number of extents read.
            if self.owned.len() > limits::CHANGED_RANGES_MAX {
                self.owned = spans::join(std::mem::take(&mut self.owned));
            }
        }
        outcome
    }

    fn record_change(&mut self, number: u32, inode: &Inode, mut ranges: Vec<Span>) {
        let bytes_changed = spans::total(&ranges);
        if self.found.len() >= limits::CHANGED_FILES_MAX {
            self.diff.unlisted_bytes += bytes_changed;
            return;
        }
        if self.ranges + ranges.len() > limits::CHANGED_FILE_RANGES_MAX {
            ranges.clear();
        }
        self.ranges += ranges.len();
        let kind = match inode.kind {
            InodeKind::Directory => FileKind::Folder,
            InodeKind::Link => FileKind::Link,
            _ => FileKind::File,
        };
        let change =
            FileChange { path: None, inode: number, kind, bytes: inode.bytes, bytes_changed, ranges };
        self.found.insert(number, change);
    }

    /// Classifies the blocks that no file owns as metadata (allocated) or free.
    fn unowned_blocks(&mut self) -> Result<(), Ext4Fault> {
        let superblock = self.image.superblock().clone();
        let (block_bytes, end) = (superblock.block_bytes, superblock.blocks * superblock.block_bytes);
        let group_bytes = superblock.blocks_per_group * block_bytes;
        let start = superblock.first_block * block_bytes;
        let mut bitmap: Option<(u64, Option<Vec<u8>>)> = None;
        for span in spans::without(self.changed, &self.owned) {
            let mut at = span.offset;
            while at < span.end() {
                if at < start || at >= end {
                    let until = if at < start { start.min(span.end()) } else { span.end() };
                    let bytes = until - at;
                    if at < start {
                        self.diff.metadata_bytes += bytes
                    } else {
                        self.diff.outside_bytes += bytes
                    }
                    at = until;
                    continue;
                }
                let until = (at / block_bytes + 1) * block_bytes;
                let bytes = until.min(span.end()) - at;
                let group = (at - start) / group_bytes;
                if bitmap.as_ref().is_none_or(|(known, _)| *known != group) {
                    bitmap = Some((group, self.bitmap(group)?));
                }
                let index = ((at - start) % group_bytes / block_bytes) as usize;
                let used = match bitmap.as_ref().and_then(|(_, bits)| bits.as_ref()) {
                    Some(bits) => bits.get(index / 8).is_none_or(|byte| byte & 1 << (index % 8) != 0),
                    None => false,
                };
                if used {
                    self.diff.metadata_bytes += bytes
                } else {
                    self.diff.free_bytes += bytes
                }
                at += bytes;
            }
        }
        Ok(())
    }

    /// A group's block bitmap; `None` if it is uninitialized. A damaged bitmap counts every block as allocated.
    fn bitmap(&mut self, group: u64) -> Result<Option<Vec<u8>>, Ext4Fault> {
        let read = self
            .image
            .group(group)
            .and_then(|group| group.bitmap.map(|block| self.image.block(block)).transpose());
        match read {
            Ok(bits) => Ok(bits),
            Err(fault) => {
                self.tolerate(&format!("the bitmap of group {group}"), Err(fault))?;
                Ok(Some(Vec::new()))
            }
        }
    }
}
