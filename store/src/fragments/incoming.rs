//! Receives fragments group by group, in any order and from several peers at once. An interrupted transfer resumes,
//! even in a later process.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use sustain_proto::{FragmentId, GroupList, ServiceName};

use super::append::{Appended, Record, check_list, named};
use super::error::FragmentError;
use super::{FragmentStore, Fragments, StoredSheet};
use crate::limits;
use crate::receive::group_file::{GroupFile, Received, open_or_create};

/// A claimed file with the received groups of a fragment. Dropping it releases the claim and keeps the file.
pub(super) struct Part {
    inner: Arc<FragmentStore>,
    service: ServiceName,
    id: FragmentId,
    pub(super) groups: GroupFile,
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(table) = self.inner.tables().get_mut(&self.service) {
            table.receiving.remove(&self.id);
        }
    }
}

impl Part {
    /// Claims a fragment and opens its file, with any groups received earlier.
    pub(super) fn open(
        inner: &Arc<FragmentStore>,
        service: &ServiceName,
        id: FragmentId,
        list: GroupList,
    ) -> Result<Self, FragmentError> {
        inner.require_owner()?;
        inner.claim(service, id)?;
        let path = inner.catalog.layout.fragment_part(service, &id);
        let file = open_or_create(inner.catalog.disk.as_ref(), &path);
        match file.and_then(|file| GroupFile::resume(path, file, list)) {
            Ok((groups, _)) => Ok(Self { inner: inner.clone(), service: service.clone(), id, groups }),
            Err(fault) => {
                if let Some(table) = inner.tables().get_mut(service) {
                    table.receiving.remove(&id);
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
        // After a failure, a later sweep removes the file.
        if self.inner.catalog.disk.remove(self.groups.path()).is_ok()
            && let Some(table) = self.inner.tables().get_mut(&self.service)
        {
            table.parts.remove(&self.id);
        }
    }
}

/// Receives a fragment. Dropping it keeps the received groups, so that a later receiver can resume.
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
    /// Starts or resumes receiving a fragment, including a transfer that an earlier process began.
    ///
    /// # Errors
    /// If the fragment manifest does not list the fragment, the group list does not match it, it is already being
    /// received, or the disk fails.
    pub fn receive(
        &self,
        sheet: StoredSheet,
        index: u8,
        list: GroupList,
    ) -> Result<FragmentReceiver, FragmentError> {
        let id = named(&sheet, index)?;
        check_list(&sheet.sheet, id, &list)?;
        let part = Part::open(&self.0, &sheet.sheet.service, id, list)?;
        Ok(FragmentReceiver { part: Arc::new(part), sheet, index })
    }

    /// Removes partly received fragments that have no active receiver.
    pub fn remove_incoming(&self) {
        self.0.remove_parts();
        let services: Vec<ServiceName> = self.0.tables().keys().cloned().collect();
        for service in &services {
            // Otherwise a power cut could bring the files back. That would only waste space.
            let _ = self.0.catalog.disk.sync_folder(&self.0.catalog.layout.fragment_parts(service));
        }
    }
}

impl FragmentReceiver {
    /// For each group, whether it has been received.
    #[must_use]
    pub fn here(&self) -> Vec<bool> {
        self.part.groups.present()
    }

    /// Verifies and writes a group. Groups may come from several threads in any order.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn write(&self, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        Ok(self.part.groups.write(group, bytes)?)
    }

    /// The group list.
    #[must_use]
    pub fn list(&self) -> &GroupList {
        self.part.groups.list()
    }

    /// The fragment's number within its pack.
    #[must_use]
    pub fn index(&self) -> u8 {
        self.index
    }

    /// Whether all groups have been received.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.part.groups.missing() == 0
    }

    /// Fills the buffer from this offset if that range has been received, and returns whether it has.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<bool, FragmentError> {
        Ok(self.part.groups.read_if_present(offset, buf)?)
    }

    /// Removes the received data.
    pub fn discard(&self) {
        self.part.remove();
    }

    /// Appends the fragment to a segment. It is held once it has been synced. The call is idempotent.
    ///
    /// # Errors
    /// If groups are missing, or the disk is full or fails.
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

impl FragmentStore {
    /// Claims the exclusive right to receive a fragment.
    fn claim(&self, service: &ServiceName, id: FragmentId) -> Result<(), FragmentError> {
        let mut tables = self.tables();
        if !tables.contains_key(service) {
            self.create_service_dir(service)?;
        }
        self.catalog.disk.create_dir(&self.catalog.layout.fragment_parts(service))?;
        let table = tables.entry(service.clone()).or_default();
        if !table.receiving.insert(id) {
            return Err(FragmentError::Receiving { id });
        }
        table.parts.insert(id);
        let many = tables.values().map(|table| table.parts.len()).sum::<usize>() > limits::FRAGMENT_PARTS_MAX;
        drop(tables);
        if many {
            self.remove_parts();
        }
        Ok(())
    }

    /// Removes partly received fragments that are neither claimed nor waiting for a sync.
    pub(super) fn remove_parts(&self) {
        for (service, table) in self.tables().iter_mut() {
            let pending: BTreeSet<FragmentId> =
                table.pending.values().map(|pending| pending.place.fragment).collect();
            let receiving = &table.receiving;
            table.parts.retain(|id| {
                let path = self.catalog.layout.fragment_part(service, id);
                receiving.contains(id) || pending.contains(id) || self.catalog.disk.remove(&path).is_err()
            });
        }
    }
}
