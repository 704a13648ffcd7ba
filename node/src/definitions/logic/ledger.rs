//! Logic: the set of facts that a node holds. Merging is commutative and idempotent, so all nodes converge.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::Arc;

use sustain_proto::ServiceName;

use super::fact::{Checked, Hash, ServiceId, Stage};
use crate::definitions::limits;

/// The facts about one service that no other replaces, best first.
pub(crate) type Heads = Vec<Arc<Checked>>;

/// The services that have or had one name.
pub(crate) type Namesakes = BTreeMap<ServiceId, Heads>;

/// Orders concurrent revisions: the greatest wins.
fn rank(checked: &Checked) -> impl Ord + use<> {
    let revision = checked.revision();
    let settings = revision.settings().map(|it| (is_purge(checked), it.agreed, it.version));
    (settings, revision.time_ms, checked.revision_hash, checked.hash)
}

pub(crate) fn is_purge(checked: &Checked) -> bool {
    checked.revision().settings().is_some_and(|settings| matches!(settings.stage, Stage::Purged { .. }))
}

/// Whether `newer` makes `older` obsolete. A purge replaces all settings, including concurrent ones.
fn replaces(newer: &Checked, older: &Checked) -> bool {
    let (a, b) = (newer.revision(), older.revision());
    discriminant(&a.content) == discriminant(&b.content)
        && match (is_purge(newer), is_purge(older)) {
            (true, false) => true,
            (false, true) => false,
            _ => a.clock.is_after(&b.clock),
        }
}

/// Merges facts about one service into its heads.
pub(crate) fn merge(heads: &[Arc<Checked>], incoming: &[Arc<Checked>]) -> Heads {
    let mut all: Heads = heads.iter().chain(incoming).cloned().collect();
    all.sort_by_key(|checked| Reverse(rank(checked)));
    all.dedup_by_key(|checked| checked.hash);
    let current = || all.iter().filter(|older| !all.iter().any(|newer| replaces(newer, older)));
    let settings = current().filter(|it| it.revision().settings().is_some()).take(limits::HEADS_MAX);
    let keys = current().filter(|it| it.revision().keys().is_some()).take(limits::HEADS_MAX);
    settings.chain(keys).cloned().collect()
}

/// All heads, indexed by name, by hash and by order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    names: BTreeMap<ServiceName, Namesakes>,
    by_hash: BTreeMap<Hash, (u64, Arc<Checked>)>,
    arrivals: BTreeMap<u64, Hash>,
    arrived: u64,
    /// The exclusive or of all hashes.
    digest: Hash,
    records: usize,
}

impl Ledger {
    pub(crate) fn namesakes(&self, name: &ServiceName) -> Option<&Namesakes> {
        self.names.get(name)
    }

    pub(crate) fn heads(&self, name: &ServiceName, id: ServiceId) -> &[Arc<Checked>] {
        self.names.get(name).and_then(|namesakes| namesakes.get(&id)).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Heads> {
        self.names.values().flat_map(BTreeMap::values)
    }

    pub(crate) fn get(&self, hash: &Hash) -> Option<&Arc<Checked>> {
        self.by_hash.get(hash).map(|(_, checked)| checked)
    }

    pub(crate) const fn digest(&self) -> Hash {
        self.digest
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.records >= limits::RECORDS_MAX
    }

    /// The number of the newest arrival.
    pub(crate) const fn arrived(&self) -> u64 {
        self.arrived
    }

    /// The facts that arrived after the given number, oldest first, with their numbers.
    pub(crate) fn since(&self, number: u64) -> impl Iterator<Item = (u64, Hash)> {
        self.arrivals.range(number.saturating_add(1)..).map(|(number, hash)| (*number, *hash))
    }

    /// Replaces the heads of a service with the result of [`merge`].
    pub(crate) fn set(&mut self, name: &ServiceName, id: ServiceId, heads: Heads) {
        let before = self.names.entry(name.clone()).or_default().insert(id, heads.clone());
        self.records += usize::from(before.is_none());
        for gone in before.iter().flatten().filter(|old| heads.iter().all(|new| new.hash != old.hash)) {
            if let Some((number, _)) = self.by_hash.remove(&gone.hash) {
                self.arrivals.remove(&number);
                self.toggle(&gone.hash);
            }
        }
        for new in heads {
            if !self.by_hash.contains_key(&new.hash) {
                self.arrived += 1;
                self.arrivals.insert(self.arrived, new.hash);
                self.toggle(&new.hash);
                self.by_hash.insert(new.hash, (self.arrived, new));
            }
        }
    }

    fn toggle(&mut self, hash: &Hash) {
        self.digest.iter_mut().zip(hash).for_each(|(byte, other)| *byte ^= other);
    }
}
