//! A resumable file that is filled group by group, in any order and from several threads.
//!
//! Packs and fragments are both received this way. A group counts only after it has been verified against the group
//! list. That includes groups written by an earlier process, so the file needs neither syncs nor metadata to survive
//! a crash.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::GroupList;
use sustain_proto::limits::GROUP_BYTES;

use crate::error::{DiskContext, Fault};
use crate::sys::disk::{Disk, DiskFile};

/// The result of writing a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Received {
    /// The group is new and was written.
    New,
    /// The group was already present.
    Known,
    /// The bytes do not match the group list.
    Wrong,
}

/// A partly received pack or fragment. Dropping it keeps the file.
pub(crate) struct GroupFile {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    list: GroupList,
    groups: Mutex<Groups>,
}

struct Groups {
    present: Vec<bool>,
    missing: usize,
}

/// Opens the file of an interrupted transfer for writing, or creates it.
pub(crate) fn open_or_create(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn DiskFile>, Fault> {
    let file = match disk.open(path, true) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(path),
        outcome => outcome,
    };
    file.during("open", path).map(Arc::from)
}

impl GroupFile {
    /// Verifies the groups that the file already holds. Also returns the file's current size.
    pub(crate) fn resume(
        path: PathBuf,
        file: Arc<dyn DiskFile>,
        list: GroupList,
    ) -> Result<(Self, u64), Fault> {
        let file_bytes = file.bytes().during("stat", &path)?;
        let mut present = vec![false; list.count()];
        let mut buffer = vec![0; GROUP_BYTES as usize];
        for (group, is_present) in present.iter_mut().enumerate() {
            let range = list.range(group);
            if range.end > file_bytes {
                break;
            }
            let buffer = &mut buffer[..(range.end - range.start) as usize];
            // An unreadable group is received again.
            *is_present = file.read_at(range.start, buffer).is_ok() && list.verify(group, buffer);
        }
        let missing = present.iter().filter(|is_present| !**is_present).count();
        Ok((Self { path, file, list, groups: Mutex::new(Groups { present, missing }) }, file_bytes))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn list(&self) -> &GroupList {
        &self.list
    }

    /// For each group, whether it has been received.
    pub(crate) fn present(&self) -> Vec<bool> {
        self.groups.lock().present.clone()
    }

    /// The number of groups that have not been received.
    pub(crate) fn missing(&self) -> usize {
        self.groups.lock().missing
    }

    /// Whether all groups that overlap a byte range have been received.
    pub(crate) fn has(&self, range: &Range<u64>) -> bool {
        let groups = (range.start / GROUP_BYTES) as usize..range.end.div_ceil(GROUP_BYTES) as usize;
        self.groups.lock().present.get(groups).is_some_and(|present| present.iter().all(|group| *group))
    }

    /// Verifies a group and writes it.
    pub(crate) fn write(&self, group: usize, bytes: &[u8]) -> Result<Received, Fault> {
        if self.groups.lock().present.get(group) == Some(&true) {
            return Ok(Received::Known);
        }
        if !self.list.verify(group, bytes) {
            return Ok(Received::Wrong);
        }
        // No lock is needed: two threads that race for a group write identical bytes.
        self.file.write_at(self.list.range(group).start, bytes).during("write", &self.path)?;
        let mut groups = self.groups.lock();
        match groups.present.get_mut(group) {
            Some(is_present) if !*is_present => *is_present = true,
            _ => return Ok(Received::Known),
        }
        groups.missing -= 1;
        Ok(Received::New)
    }

    /// Reads a range that the caller knows to have been received.
    pub(crate) fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), Fault> {
        self.file.read_at(offset, buf).map_err(|error| Fault::reading(&self.path, error))
    }

    /// Reads a range if it has been received, and returns whether it has.
    pub(crate) fn read_if_present(&self, offset: u64, buf: &mut [u8]) -> Result<bool, Fault> {
        let end = offset.checked_add(buf.len() as u64).filter(|end| *end <= self.list.bytes());
        let is_present = end.is_some_and(|end| self.has(&(offset..end)));
        if is_present {
            self.read_at(offset, buf)?;
        }
        Ok(is_present)
    }
}
