//! Reads parts for upload, including the received ranges of incomplete parts.

use std::ops::Range;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{FragmentId, GroupList, GroupValue};

use super::incoming::PartList;
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Pack, Part, Which};
use crate::transfer::upload::{Sink, read_range};

impl ReplicaStore {
    /// The group list and fragment manifest of a stored or incoming part. `None` if the part is missing or damaged.
    pub(crate) fn list(&self, part: &Part, pack: &Pack) -> Result<Option<PartList>, ReplicaStoreError> {
        let values = match self.lists.get(part) {
            Some(values) => values,
            None => match self.compute_list(part, pack)? {
                Some(values) => {
                    let values = Arc::new(values);
                    self.lists.insert(*part, values.clone());
                    values
                }
                None => return Ok(None),
            },
        };
        let sheet = if pack.cut.is_some() { self.sheet(pack)? } else { None };
        Ok(Some(PartList { values: values.to_vec(), sheet: sheet.map(|sheet| sheet.bytes) }))
    }

    fn compute_list(&self, part: &Part, pack: &Pack) -> Result<Option<Vec<GroupValue>>, ReplicaStoreError> {
        if let Some(receiver) = self.incoming(part) {
            return Ok(receiver.list().map(|list| list.values().to_vec()));
        }
        match part.which {
            Which::Whole if self.store.has_pack(&pack.id) => {
                let values = self.store.pack_groups(pack.id)?;
                if GroupList::check(*pack.id.as_bytes(), pack.bytes, values.clone()).is_ok() {
                    return Ok(Some(values));
                }
                self.quarantine_pack(part)?;
                Ok(None)
            }
            Which::Whole => Ok(None),
            Which::Fragment(index) => {
                let Some(id) = self.fragment_id(pack, index)? else { return Ok(None) };
                if let Ok(reader) = self.fragments.open(&id) {
                    return Ok(Some(reader.groups().values().to_vec()));
                }
                let Some(cut) = pack.cut.filter(|_| self.store.has_pack(&pack.id)) else { return Ok(None) };
                let list = self.store.open_cut(pack.id, cut, index)?.groups()?;
                if list.root() == id.as_bytes() {
                    return Ok(Some(list.values().to_vec()));
                }
                self.quarantine_pack(&pack.whole())?;
                Ok(None)
            }
        }
    }

    /// The id of a fragment according to the pack's fragment manifest; `None` if either is unknown.
    pub(crate) fn fragment_id(
        &self,
        pack: &Pack,
        index: u8,
    ) -> Result<Option<FragmentId>, ReplicaStoreError> {
        let sheet = self.sheet(pack)?;
        Ok(sheet.and_then(|sheet| sheet.sheet.fragments.get(usize::from(index)).copied()))
    }

    /// Quarantines a pack whose file does not match its id.
    fn quarantine_pack(&self, part: &Part) -> Result<(), ReplicaStoreError> {
        self.lists.remove(part);
        self.store.set_aside_if_damaged(part.pack)?;
        Ok(())
    }

    /// Reads a range of a part. Fails with [`ReplicaStoreError::NotHere`] if any of it is missing.
    pub(crate) fn read(
        &self,
        part: &Part,
        pack: &Pack,
        range: Range<u64>,
        sink: &mut Sink<'_>,
    ) -> Result<(), ReplicaStoreError> {
        let missing = || ReplicaStoreError::NotHere { part: *part };
        if range.end > pack.part_bytes(part.which) {
            return Err(missing());
        }
        if let Some(receiver) = self.incoming(part).filter(|receiver| receiver.has(&range)) {
            let read =
                |at, buffer: &mut [u8]| if receiver.read_at(at, buffer)? { Ok(()) } else { Err(missing()) };
            return read_range(range, sink, read).map(drop);
        }
        match part.which {
            Which::Whole => self.read_whole(part, pack, range, sink),
            Which::Fragment(index) => {
                let id = self.fragment_id(pack, index)?.ok_or_else(missing)?;
                if let Ok(reader) = self.fragments.open(&id) {
                    return read_range(range, sink, |at, buffer| Ok(reader.read_at(at, buffer)?)).map(drop);
                }
                let cut = pack.cut.filter(|_| self.store.has_pack(&pack.id)).ok_or_else(missing)?;
                let reader = self.store.open_cut(pack.id, cut, index)?;
                read_range(range, sink, |at, buffer| Ok(reader.read_at(at, buffer)?)).map(drop)
            }
        }
    }

    /// Reads a pack's file, verifying groups if their chaining values are cached. This detects disk corruption
    /// locally; the receiver would treat it as misbehaviour.
    fn read_whole(
        &self,
        part: &Part,
        pack: &Pack,
        range: Range<u64>,
        sink: &mut Sink<'_>,
    ) -> Result<(), ReplicaStoreError> {
        if !self.store.has_pack(&pack.id) {
            return Err(ReplicaStoreError::NotHere { part: *part });
        }
        let reader = self.store.read_pack(pack.id)?;
        let list = self
            .lists
            .get(part)
            .and_then(|values| GroupList::check(*pack.id.as_bytes(), pack.bytes, values.to_vec()).ok());
        let outcome = read_range(range, sink, |at, buffer| {
            reader.read_at(at, buffer)?;
            let is_good = list.as_ref().is_none_or(|list| groups_are_valid(list, at, buffer));
            if is_good { Ok(()) } else { Err(ReplicaStoreError::Damaged { part: *part }) }
        });
        if let Err(ReplicaStoreError::Damaged { .. }) = &outcome
            && let Err(error) = self.quarantine_pack(part)
        {
            let error = error_chain(&error);
            tracing::warn!(pack = %pack.id, error, "could not quarantine a damaged pack");
        }
        outcome.map(drop)
    }
}

/// Verifies the groups that lie entirely within `bytes`.
fn groups_are_valid(list: &GroupList, offset: u64, bytes: &[u8]) -> bool {
    let end = offset + bytes.len() as u64;
    let first = offset.div_ceil(GROUP_BYTES) as usize;
    (first..list.count())
        .map(|group| (group, list.range(group)))
        .take_while(|(_, range)| range.end <= end)
        .all(|(group, range)| {
            let part = (range.start - offset) as usize..(range.end - offset) as usize;
            bytes.get(part).is_some_and(|bytes| list.verify(group, bytes))
        })
}
