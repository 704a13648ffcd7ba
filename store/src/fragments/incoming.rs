//! Fragments on their way in, group by group, in any order and from any number of peers at once. What came survives the
//! process: each group is compared with the list before it counts, also what an earlier process wrote.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use sustain_proto::{FragmentId, GroupList, ServiceName};

use super::append::{Appended, Record, named};
use super::error::FragmentError;
use super::{Fragments, Inner, StoredSheet};
use crate::error::DiskContext;
use crate::limits;
use crate::receive::group_file::{GroupFile, Received, open_or_create};

/// A file with the groups of a fragment that have come. Dropping it keeps the file.
pub(super) struct Part {
    inner: Arc<Inner>,
    service: ServiceName,
    id: FragmentId,
    pub(super) groups: GroupFile,
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(shelf) = self.inner.shelves().get_mut(&self.service) {
            shelf.receiving.remove(&self.id);
        }
    }
}

impl Part {
    /// Opens the file of a fragment, with what has come of it.
    pub(super) fn open(
        inner: &Arc<Inner>,
        service: &ServiceName,
        id: FragmentId,
        list: GroupList,
    ) -> Result<Self, FragmentError> {
        inner.must_keep()?;
        inner.claim(service, id)?;
        let path = inner.catalog.layout.fragment_part(service, &id);
        let file = open_or_create(inner.catalog.disk.as_ref(), &path);
        match file.and_then(|file| GroupFile::resume(path, file, list)) {
            Ok((groups, _)) => Ok(Self { inner: inner.clone(), service: service.clone(), id, groups }),
            Err(fault) => {
                if let Some(shelf) = inner.shelves().get_mut(service) {
                    shelf.receiving.remove(&id);
                }
                Err(fault.into())
            }
        }
    }

    pub(super) fn id(&self) -> FragmentId {
        self.id
    }

    /// Removes the file.
    pub(super) fn remove(&self) {
        // What stays is removed by a sweep.
        if self.inner.catalog.disk.remove(self.groups.path()).is_ok() {
            if let Some(shelf) = self.inner.shelves().get_mut(&self.service) {
                shelf.parts.remove(&self.id);
            }
        }
    }
}

/// A fragment on its way in. Dropping it keeps what came: who receives it again goes on from there.
pub struct FragmentReceiver {
    pub(super) part: Arc<Part>,
    sheet: StoredSheet,
    index: u8,
}

impl fmt::Debug for FragmentReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FragmentReceiver").field("fragment", &self.part.id).finish_non_exhaustive()
    }
}

impl Fragments {
    /// Begins to receive a fragment whose groups are known, or goes on where somebody has stopped, be it an earlier
    /// process.
    ///
    /// # Errors
    /// If the sheet does not name it, the list is another piece's, it is being received already, or the disk fails.
    pub fn receive(
        &self,
        sheet: StoredSheet,
        index: u8,
        list: GroupList,
    ) -> Result<FragmentReceiver, FragmentError> {
        let id = named(&sheet, index)?;
        if list.root() != id.as_bytes()
            || list.bytes() != sheet.sheet.cut.fragment_bytes(sheet.sheet.pack.bytes)
        {
            return Err(FragmentError::Wrong { id });
        }
        let part = Part::open(&self.0, &sheet.sheet.service, id, list)?;
        Ok(FragmentReceiver { part: Arc::new(part), sheet, index })
    }

    /// Removes what came of fragments that nobody receives at present.
    pub fn remove_incoming(&self) {
        self.0.remove_parts();
    }
}

impl FragmentReceiver {
    /// Whether each group is here.
    #[must_use]
    pub fn here(&self) -> Vec<bool> {
        self.part.groups.present()
    }

    /// Takes a group, if its bytes are the right ones. From several threads, in any order.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn write(&self, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        Ok(self.part.groups.write(group, bytes)?)
    }

    /// The list of its groups.
    #[must_use]
    pub fn list(&self) -> &GroupList {
        self.part.groups.list()
    }

    /// Its number among the fragments of its pack.
    #[must_use]
    pub fn index(&self) -> u8 {
        self.index
    }

    /// Whether all of it is here.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.part.groups.missing() == 0
    }

    /// Fills the buffer from this offset, if all groups that it touches are here. Whether they are.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<bool, FragmentError> {
        Ok(self.part.groups.read_if_present(offset, buf)?)
    }

    /// Removes what came: nobody wants it any more.
    pub fn discard(&self) {
        self.part.remove();
    }

    /// Appends it to a segment. It is held when that was synced. May be repeated.
    ///
    /// # Errors
    /// If groups are lacking, or the disk is full or fails.
    pub fn finish(&self) -> Result<Appended, FragmentError> {
        let groups = self.part.groups.missing();
        if groups > 0 {
            return Err(FragmentError::Incomplete { groups });
        }
        let read = |offset: u64, buf: &mut [u8]| self.part.groups.read_at(offset, buf);
        self.part.inner.append(&Record {
            sheet: &self.sheet,
            index: Some(self.index),
            list: Some(self.part.groups.list()),
            read: &read,
            from_part: true,
        })
    }
}

impl Inner {
    /// Makes this the only one to receive a fragment here.
    fn claim(&self, service: &ServiceName, id: FragmentId) -> Result<(), FragmentError> {
        let mut shelves = self.shelves();
        if !shelves.contains_key(service) {
            self.make_shelf(service)?;
        }
        let folder = self.catalog.layout.fragment_parts(service);
        self.catalog.disk.create_folder(&folder).during("create", &folder)?;
        let shelf = shelves.entry(service.clone()).or_default();
        if !shelf.receiving.insert(id) {
            return Err(FragmentError::Receiving { id });
        }
        shelf.parts.insert(id);
        let many =
            shelves.values().map(|shelf| shelf.parts.len()).sum::<usize>() > limits::FRAGMENT_PARTS_MAX;
        drop(shelves);
        if many {
            self.remove_parts();
        }
        Ok(())
    }

    /// Removes what came of fragments that nobody receives.
    pub(super) fn remove_parts(&self) {
        for (service, shelf) in self.shelves().iter_mut() {
            let pending: BTreeSet<FragmentId> =
                shelf.pending.values().map(|pending| pending.place.fragment).collect();
            let receiving = &shelf.receiving;
            shelf.parts.retain(|id| {
                let path = self.catalog.layout.fragment_part(service, id);
                receiving.contains(id) || pending.contains(id) || self.catalog.disk.remove(&path).is_err()
            });
        }
    }
}
