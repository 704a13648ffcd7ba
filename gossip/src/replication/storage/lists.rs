//! Reads the pack lists that catalogs name, and has the store retain their packs.
//!
//! A list is a page of a base's pack list, or a *coded page*: a file by the primary that gives a page and its packs
//! with their erasure codes. Both are stored and sent like packs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{PackId, PackRef, ServiceName};

use super::catalog_index::CatalogIndex;
use super::{ReplicaStore, ReplicaStoreError};
use crate::limits;
use crate::replication::logic::{Lists, Pack, Part, codec};

/// The lists that have been read.
#[derive(Debug, Default)]
pub(super) struct ListIndex {
    contents: Lists,
    states: BTreeMap<PackId, ListState>,
    /// Lists that match their ids but cannot be decoded.
    invalid: BTreeSet<PackId>,
    /// The packs and lists that the store was last told to expect.
    expected: BTreeMap<ServiceName, BTreeSet<PackId>>,
}

#[derive(Debug)]
struct ListState {
    service: ServiceName,
    /// Whether the store expects its packs.
    is_expected: bool,
    /// The number of leading packs that were found in the store.
    present: usize,
}

/// A list's contents, and those of their parts that are stored.
#[derive(Debug)]
pub(crate) struct ReadList {
    pub(crate) id: PackId,
    pub(crate) packs: Arc<[Pack]>,
    pub(crate) stored: Vec<(Part, u64)>,
}

impl ListIndex {
    /// The packs that start and stop being expected if, of a service's lists, exactly those in `expected` are.
    fn expect(&mut self, service: &ServiceName, expected: &BTreeSet<PackId>) -> (Vec<PackId>, Vec<PackId>) {
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for (id, state) in self.states.iter_mut().filter(|(_, state)| state.service == *service) {
            if state.is_expected != expected.contains(id) {
                state.is_expected = !state.is_expected;
                let packs = self.contents.get(id).into_iter().flat_map(|packs| packs.iter());
                if state.is_expected { &mut added } else { &mut removed }.extend(packs.map(|pack| pack.id));
            }
        }
        let is_expected = |list: PackId| self.states.get(&list).is_some_and(|state| state.is_expected);
        removed.retain(|pack| !self.contents.containing(*pack).any(|(list, _)| is_expected(list)));
        (added, removed)
    }

    /// The number of packs that these packs and lists stand for.
    fn count<'a>(&self, ids: impl Iterator<Item = &'a PackId>) -> usize {
        ids.map(|id| self.contents.get(id).map_or(1, |packs| packs.len())).sum()
    }
}

impl ReplicaStore {
    /// Reads a service's lists that have arrived, and tells the store what to retain. A list that is still missing may
    /// name packs that are no longer listed otherwise, so nothing is released until it arrives.
    pub(super) fn update_retention(&self, service: &ServiceName) {
        let _serial = self.retaining.lock();
        let known = self.known();
        let named = known.lists_of(service);
        named.values().for_each(|list| self.read_list(service, list));
        let mut expected = known.expected(service);
        let mut index = self.list_index.lock();
        let before = index.expected.remove(service).unwrap_or_default();
        let is_read = |id: &PackId| index.states.contains_key(id) || index.invalid.contains(id);
        if !named.keys().all(is_read)
            && index.count(before.difference(&expected.packs)) <= limits::PACKS_SPARED_MAX
        {
            expected.packs.extend(before);
        }
        let (added, removed) = index.expect(service, &expected.packs);
        let ListIndex { contents, states, invalid, .. } = &mut *index;
        states.retain(|id, state| {
            let is_kept = state.service != *service || state.is_expected || named.contains_key(id);
            is_kept || contents.remove(id).is_none()
        });
        invalid.retain(|id| known.named(id).next().is_some());
        if !expected.packs.is_empty() {
            index.expected.insert(service.clone(), expected.packs.clone());
        }
        drop(index);
        self.store.know_branches(service, known.known_branches(service));
        // A pack that moves between a list and an entry is expected throughout.
        self.store.expect_packs(&added, &[]);
        self.store.expect(service, expected.snapshots, expected.packs);
        self.store.expect_packs(&[], &removed);
    }

    /// Whether one of a service's lists has arrived and is not yet read.
    pub(super) fn has_new_list(&self, known: &CatalogIndex, service: &ServiceName) -> bool {
        known.lists_of(service).keys().any(|id| self.is_unread(id) && self.store.has_pack(id))
    }

    fn is_unread(&self, id: &PackId) -> bool {
        let index = self.list_index.lock();
        !index.states.contains_key(id) && !index.invalid.contains(id)
    }

    fn read_list(&self, service: &ServiceName, list: &Pack) {
        if !self.is_unread(&list.id) || !self.store.has_pack(&list.id) {
            return;
        }
        match self.decode_list(PackRef { id: list.id, bytes: list.bytes }) {
            Ok(packs) => {
                let mut index = self.list_index.lock();
                index.contents.insert(list.id, packs.into());
                index
                    .states
                    .insert(list.id, ListState { service: service.clone(), is_expected: false, present: 0 });
            }
            Err(error) => {
                if matches!(error, ReplicaStoreError::InvalidList { .. }) {
                    self.list_index.lock().invalid.insert(list.id);
                }
                tracing::warn!(%service, error = error_chain(&error), "cannot read a pack list");
            }
        }
    }

    /// Reads a list from the store. If the file is damaged, it is quarantined, so that it is fetched again.
    pub(super) fn decode_list(&self, list: PackRef) -> Result<Vec<Pack>, ReplicaStoreError> {
        let reader = self.store.read_pack(list.id)?;
        let mut bytes = vec![0; reader.len().min(limits::LIST_BYTES_MAX as u64 + 1) as usize];
        reader.read_at(0, &mut bytes)?;
        if bytes.len() <= limits::LIST_BYTES_MAX && PackId::of(&bytes) != list.id {
            self.store.set_aside_if_damaged(list.id)?;
            return Err(ReplicaStoreError::Damaged { part: Pack::uncut(list).whole() });
        }
        codec::decode_list(&bytes).map_err(|source| ReplicaStoreError::InvalidList { list: list.id, source })
    }

    /// Stores a coded page with these packs, and describes it.
    pub(super) fn write_list(&self, packs: &[Pack]) -> Result<Pack, ReplicaStoreError> {
        let bytes = codec::encode_list(packs)
            .map_err(|source| ReplicaStoreError::Encode { what: "a pack list".to_owned(), source })?;
        let list = Pack::list(PackId::of(&bytes), bytes.len() as u64, packs);
        if !self.store.has_pack(&list.id) {
            let mut receiver = self.store.receive_pack(list.id, list.bytes)?;
            receiver.write(&bytes)?;
            receiver.finish()?;
        }
        Ok(list)
    }

    /// Every description of a pack, with its service: first those in entries, greatest term first, then those in lists.
    pub(super) fn descriptions(&self, id: &PackId) -> Vec<(ServiceName, Pack)> {
        let known = self.known();
        let mut found: Vec<_> = known.named(id).map(|(service, pack)| (service.clone(), pack)).collect();
        let index = self.list_index.lock();
        let in_lists = index.contents.containing(*id);
        found.extend(
            in_lists.filter_map(|(list, pack)| Some((index.states.get(&list)?.service.clone(), *pack))),
        );
        found
    }

    /// A listed pack and its service.
    pub(super) fn listed(&self, id: &PackId) -> Option<(ServiceName, Pack)> {
        self.descriptions(id).into_iter().next()
    }

    /// Whether a list contains a pack.
    pub(super) fn is_in_list(&self, id: &PackId) -> bool {
        self.list_index.lock().contents.containing(*id).next().is_some()
    }

    /// The contents of a list; empty if it is a pack, or has not been read.
    pub(super) fn contents(&self, id: &PackId) -> Arc<[Pack]> {
        self.list_index.lock().contents.get(id).cloned().unwrap_or_default()
    }

    /// Whether the store has a pack, or a list and its contents. Each of those is looked up only until it is found.
    pub(super) fn is_present(&self, pack: &Pack) -> bool {
        if !pack.is_list() || !self.store.has_pack(&pack.id) {
            return self.store.has_pack(&pack.id);
        }
        let Some(present) = self.list_index.lock().states.get(&pack.id).map(|state| state.present) else {
            return false;
        };
        let packs = self.contents(&pack.id);
        let present =
            present + packs.iter().skip(present).take_while(|pack| self.store.has_pack(&pack.id)).count();
        if let Some(state) = self.list_index.lock().states.get_mut(&pack.id) {
            state.present = present;
        }
        present == packs.len()
    }

    /// Makes [`ReplicaStore::is_present`] look up the contents of all lists again.
    pub(super) fn doubt_lists(&self) {
        self.list_index.lock().states.values_mut().for_each(|state| state.present = 0);
    }

    /// Those of these lists that have been read.
    pub(crate) fn read_lists(&self, ids: impl IntoIterator<Item = PackId>) -> Vec<ReadList> {
        let read = |id: PackId| {
            let service = self.list_index.lock().states.get(&id)?.service.clone();
            let packs = self.contents(&id);
            let stored = packs
                .iter()
                .flat_map(|pack| self.stored_parts(&service, pack, self.store.has_pack(&pack.id)));
            Some(ReadList { id, stored: stored.collect(), packs })
        };
        ids.into_iter().filter_map(read).collect()
    }

    /// The ids of all lists that have been read.
    pub(super) fn list_ids(&self) -> Vec<PackId> {
        self.list_index.lock().states.keys().copied().collect()
    }
}
