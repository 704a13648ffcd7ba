//! Receives parts group by group, in any order and from several peers at once. Received groups survive a restart, so
//! a download resumes where it stopped.

use std::ops::Range;
use std::sync::Arc;

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{GroupList, GroupValue, PackRef, group_count};
use sustain_store::{FragmentReceiver, GroupReceiver, Received};

use super::{ReplicaStore, ReplicaStoreError};
use crate::limits;
use crate::replication::logic::{Pack, Part, Which};

/// The metadata sent ahead of a part's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartList {
    /// The group chaining values; not needed if the part has at most one group.
    pub(crate) values: Vec<GroupValue>,
    /// The pack's encoded fragment manifest, if the pack is erasure-coded and the sender has it.
    pub(crate) sheet: Option<Vec<u8>>,
}

/// A part that is being received. Thread-safe.
pub(crate) struct PartReceiver {
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Pack(Arc<GroupReceiver>),
    Fragment(FragmentReceiver),
    /// The part is already stored, and has this many groups.
    Stored(usize),
}

impl PartReceiver {
    /// Whether each group is present.
    pub(crate) fn here(&self) -> Vec<bool> {
        match &self.kind {
            Kind::Pack(receiver) => receiver.here(),
            Kind::Fragment(receiver) => receiver.here(),
            Kind::Stored(groups) => vec![true; *groups],
        }
    }

    #[cfg(test)]
    pub(super) fn is_whole(&self) -> bool {
        match &self.kind {
            Kind::Pack(receiver) => receiver.is_whole(),
            Kind::Fragment(receiver) => receiver.is_whole(),
            Kind::Stored(_) => true,
        }
    }

    /// Verifies and writes a group.
    pub(crate) fn write(&self, group: usize, bytes: &[u8]) -> Result<Received, ReplicaStoreError> {
        match &self.kind {
            Kind::Pack(receiver) => Ok(receiver.write(group, bytes)?),
            Kind::Fragment(receiver) => Ok(receiver.write(group, bytes)?),
            Kind::Stored(_) => Ok(Received::Known),
        }
    }

    pub(super) fn list(&self) -> Option<&GroupList> {
        match &self.kind {
            Kind::Pack(receiver) => Some(receiver.list()),
            Kind::Fragment(receiver) => Some(receiver.list()),
            Kind::Stored(_) => None,
        }
    }

    /// Whether all groups that overlap `range` are present.
    pub(super) fn has(&self, range: &Range<u64>) -> bool {
        let groups = (range.start / GROUP_BYTES) as usize..range.end.div_ceil(GROUP_BYTES) as usize;
        self.here().get(groups).is_some_and(|here| here.iter().all(|here| *here))
    }

    /// Fills `buf` from `offset`. Returns false if a required group is missing.
    pub(super) fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<bool, ReplicaStoreError> {
        match &self.kind {
            Kind::Pack(receiver) => Ok(receiver.read_at(offset, buf)?),
            Kind::Fragment(receiver) => Ok(receiver.read_at(offset, buf)?),
            Kind::Stored(_) => Ok(false),
        }
    }

    pub(super) fn discard(&self) {
        match &self.kind {
            Kind::Pack(receiver) => receiver.discard(),
            Kind::Fragment(receiver) => receiver.discard(),
            Kind::Stored(_) => {}
        }
    }
}

impl ReplicaStore {
    /// Starts or resumes receiving a listed part. Concurrent callers share one receiver.
    pub(crate) fn receive(
        &self,
        pack: &Pack,
        part: &Part,
        list: PartList,
    ) -> Result<Arc<PartReceiver>, ReplicaStoreError> {
        if let Some(receiver) = self.incoming(part) {
            return Ok(receiver);
        }
        self.cancel_drop(&pack.id);
        let kind = match part.which {
            Which::Whole => self.receive_whole(pack, part, list)?,
            Which::Fragment(index) => self.receive_fragment(pack, part, index, list)?,
        };
        let receiver = Arc::new(PartReceiver { kind });
        if matches!(receiver.kind, Kind::Stored(_)) {
            return Ok(receiver);
        }
        let mut incoming = self.incoming.lock();
        let count = incoming.len();
        if count >= limits::PARTS_COMING_MAX && !incoming.contains_key(part) {
            return Err(ReplicaStoreError::TooMany { count });
        }
        Ok(incoming.entry(*part).or_insert(receiver).clone())
    }

    pub(super) fn incoming(&self, part: &Part) -> Option<Arc<PartReceiver>> {
        self.incoming.lock().get(part).cloned()
    }

    fn receive_whole(&self, pack: &Pack, part: &Part, list: PartList) -> Result<Kind, ReplicaStoreError> {
        if let Some(sheet) = list.sheet.filter(|_| pack.cut.is_some()) {
            let sheet = self.check_sheet(pack, sheet)?;
            self.cache_fragment_manifest(pack, sheet);
        }
        let values = verify_groups(part, *pack.id.as_bytes(), pack.bytes, list.values)?;
        let reference = PackRef { id: pack.id, bytes: pack.bytes };
        let receiver = self.store.receive_groups(reference, values)?;
        Ok(receiver.map_or(Kind::Stored(group_count(pack.bytes)), Kind::Pack))
    }

    fn receive_fragment(
        &self,
        pack: &Pack,
        part: &Part,
        index: u8,
        list: PartList,
    ) -> Result<Kind, ReplicaStoreError> {
        let cut = pack.cut.ok_or(ReplicaStoreError::Unlisted { part: *part })?;
        let sheet = match list.sheet {
            Some(sheet) => self.check_sheet(pack, sheet)?,
            None => self.sheet(pack)?.ok_or(ReplicaStoreError::NoSheet { pack: pack.id })?,
        };
        let id = sheet.sheet.fragments.get(usize::from(index));
        let id = *id.ok_or(ReplicaStoreError::Unlisted { part: *part })?;
        let values = verify_groups(part, *id.as_bytes(), cut.fragment_bytes(pack.bytes), list.values)?;
        if self.held(&sheet.sheet.service, pack, cut).any(|held| held == index) {
            return Ok(Kind::Stored(values.count()));
        }
        self.cache_fragment_manifest(pack, sheet.clone());
        Ok(Kind::Fragment(self.fragments.receive(sheet, index, values)?))
    }
}

fn verify_groups(
    part: &Part,
    root: [u8; 32],
    bytes: u64,
    values: Vec<GroupValue>,
) -> Result<GroupList, ReplicaStoreError> {
    GroupList::check(root, bytes, values).map_err(|source| ReplicaStoreError::List { part: *part, source })
}
