//! Logic: an index of the stored catalogs. A new catalog costs in proportion to its own size only.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{NodeId, PackId, ServiceName, SnapshotId};
use sustain_store::KnownBranches;

use crate::replication::logic::{Branch, Catalog, Entry, Generations, Pack, lineage_of, mentioned_packs};

/// The catalog of each branch, indexed by pack.
#[derive(Debug, Clone)]
pub(super) struct CatalogIndex {
    me: NodeId,
    branches: BTreeMap<Branch, Arc<Indexed>>,
    /// Branches whose catalogs were damaged and have not been received again. Their contents are unknown.
    damaged: BTreeSet<Branch>,
}

/// One catalog.
#[derive(Debug)]
struct Indexed {
    catalog: Arc<Catalog>,
    /// The position of each entry.
    entries: BTreeMap<SnapshotId, usize>,
    /// The entries that this node must keep as complete snapshots in its store.
    whole: BTreeSet<SnapshotId>,
    /// The packs and lists that entries name, each with whether one of those entries is in `whole`.
    packs: BTreeMap<PackId, (Pack, bool)>,
    /// On the primary: the entries that its own store has replaced, and those that it cannot recognize because they
    /// were taken concurrently with another node's rebase.
    obsolete: BTreeSet<SnapshotId>,
    concurrent: BTreeSet<SnapshotId>,
}

impl Indexed {
    fn new(me: NodeId, catalog: &Arc<Catalog>) -> Self {
        let is_uncut = |entry: &&Entry| entry.packs.iter().all(|pack| pack.code().is_none());
        let is_holder = catalog.is_whole_holder(&me);
        let mut whole: BTreeSet<SnapshotId> =
            catalog.snapshots().filter(|entry| is_holder || is_uncut(entry)).map(|entry| entry.id).collect();
        // A delta cannot be imported without its base.
        for delta in &catalog.entries {
            if !is_holder && delta.base.is_some_and(|base| !whole.contains(&base)) {
                whole.remove(&delta.id);
            }
        }
        let mut packs: BTreeMap<PackId, (Pack, bool)> = BTreeMap::new();
        for (is_whole, pack) in mentioned_packs(&catalog.entries, |entry| whole.contains(&entry.id)) {
            packs.entry(pack.id).or_insert((*pack, false)).1 |= is_whole;
        }
        let (mut obsolete, mut concurrent) = (BTreeSet::new(), BTreeSet::new());
        if catalog.server == me {
            let generations = Generations::of(&catalog.entries);
            for entry in catalog.snapshots() {
                if generations.is_obsolete(entry, &catalog.entries) {
                    obsolete.insert(entry.id);
                } else if generations.is_concurrent(entry, &catalog.entries) {
                    concurrent.insert(entry.id);
                }
            }
        }
        let entries = catalog.entries.iter().enumerate().map(|(at, entry)| (entry.id, at)).collect();
        Self { catalog: catalog.clone(), entries, whole, packs, obsolete, concurrent }
    }

    fn entry(&self, id: &SnapshotId) -> Option<&Entry> {
        self.catalog.entries.get(*self.entries.get(id)?)
    }
}

/// An entry and everything needed to import it.
#[derive(Debug, Clone)]
pub(super) struct ImportCandidate<'a> {
    pub(super) entry: &'a Entry,
    pub(super) base: Option<&'a Entry>,
    /// Whether this node is the branch's primary, whose store may have pruned the snapshot.
    pub(super) is_own: bool,
}

impl ImportCandidate<'_> {
    /// The manifests of the base and the entry, in that order.
    pub(super) fn manifests(&self) -> impl Iterator<Item = (SnapshotId, &Arc<[u8]>)> {
        self.base.into_iter().chain([self.entry]).map(|entry| (entry.id, &entry.manifest))
    }
}

/// What the store must retain of a service.
#[derive(Debug, Default)]
pub(super) struct Expected {
    pub(super) snapshots: BTreeSet<SnapshotId>,
    /// Packs and lists, which no snapshot in the store may list yet. The contents of the lists are retained too.
    pub(super) packs: BTreeSet<PackId>,
}

impl CatalogIndex {
    pub(super) fn new(me: NodeId, catalogs: &[Arc<Catalog>], damaged: Vec<Branch>) -> Self {
        let branches = catalogs.iter().map(|catalog| (catalog.line(), Arc::new(Indexed::new(me, catalog))));
        Self { me, branches: branches.collect(), damaged: damaged.into_iter().collect() }
    }

    /// A copy with `catalog` in place of its branch's previous one.
    pub(super) fn with(&self, catalog: &Arc<Catalog>) -> Self {
        let (branch, mut known) = (catalog.line(), self.clone());
        known.damaged.remove(&branch);
        known.branches.insert(branch, Arc::new(Indexed::new(self.me, catalog)));
        known
    }

    /// A copy without `branch`.
    pub(super) fn without(&self, branch: &Branch) -> Self {
        let mut known = self.clone();
        known.damaged.remove(branch);
        known.branches.remove(branch);
        known
    }

    /// The origins of a service's terms, and its merged heads.
    pub(super) fn known_branches(&self, service: &ServiceName) -> KnownBranches {
        KnownBranches {
            lineage: lineage_of(self.of_service(service).map(Arc::as_ref)),
            merged: self.of_service(service).flat_map(|catalog| &catalog.merged).copied().collect(),
        }
    }

    pub(super) fn catalogs(&self) -> impl Iterator<Item = &Arc<Catalog>> {
        self.branches.values().map(|indexed| &indexed.catalog)
    }

    pub(super) fn services(&self) -> BTreeSet<ServiceName> {
        self.branches.keys().map(|branch| branch.service.clone()).collect()
    }

    pub(super) fn catalog(&self, branch: &Branch) -> Option<&Arc<Catalog>> {
        self.branches.get(branch).map(|indexed| &indexed.catalog)
    }

    fn indexed<'a>(&'a self, service: &ServiceName) -> impl DoubleEndedIterator<Item = &'a Indexed> {
        self.branches.range(Branch::all_of(service)).map(|(_, indexed)| indexed.as_ref())
    }

    /// The catalogs of a service.
    pub(super) fn of_service<'a>(&'a self, service: &ServiceName) -> impl Iterator<Item = &'a Arc<Catalog>> {
        self.indexed(service).map(|indexed| &indexed.catalog)
    }

    /// A service's entry, from the greatest term that lists it.
    pub(super) fn entry(&self, service: &ServiceName, id: &SnapshotId) -> Option<&Entry> {
        self.indexed(service).rev().find_map(|indexed| indexed.entry(id))
    }

    /// Whether a catalog lists a snapshot.
    pub(super) fn lists(&self, id: &SnapshotId) -> bool {
        self.branches.values().any(|indexed| indexed.entries.contains_key(id))
    }

    /// Whether any catalog makes this node keep a snapshot in its store.
    pub(super) fn holds_whole(&self, id: &SnapshotId) -> bool {
        self.branches.values().any(|indexed| indexed.whole.contains(id))
    }

    /// Each catalog's description of a pack or list that an entry names, greatest term first.
    pub(super) fn named<'a>(&'a self, id: &PackId) -> impl Iterator<Item = (&'a ServiceName, Pack)> {
        let branches = self.branches.iter().rev();
        branches.filter_map(|(branch, indexed)| Some((&branch.service, indexed.packs.get(id)?.0)))
    }

    /// A pack or list as the entries of a service's greatest term name it.
    pub(super) fn named_by(&self, service: &ServiceName, id: &PackId) -> Option<Pack> {
        self.indexed(service).rev().find_map(|indexed| Some(indexed.packs.get(id)?.0))
    }

    /// The lists that a service's entries name.
    pub(super) fn lists_of(&self, service: &ServiceName) -> BTreeMap<PackId, Pack> {
        let packs = self.indexed(service).flat_map(|indexed| indexed.packs.values());
        packs.filter(|(pack, _)| pack.is_list()).map(|(pack, _)| (pack.id, *pack)).collect()
    }

    /// The entries that name a pack and that this node must keep as complete snapshots.
    pub(super) fn awaiting<'a>(&'a self, id: &'a PackId) -> impl Iterator<Item = &'a Entry> {
        let is_awaited =
            |indexed: &&Arc<Indexed>| indexed.packs.get(id).is_some_and(|(_, is_awaited)| *is_awaited);
        self.branches.values().filter(is_awaited).flat_map(move |indexed| {
            let whole =
                indexed.catalog.entries.iter().rev().filter(|entry| indexed.whole.contains(&entry.id));
            whole.filter(move |entry| entry.packs.iter().any(|pack| pack.id == *id))
        })
    }

    /// Whether this node must keep an entry of a catalog as a complete snapshot in its store.
    pub(super) fn is_whole(&self, catalog: &Catalog, entry: &Entry) -> bool {
        self.branches.get(&catalog.line()).is_some_and(|indexed| indexed.whole.contains(&entry.id))
    }

    /// A service's entries to import once their packs are present. On the primary, this excludes snapshots that a
    /// rebase has replaced, so that they do not come back.
    pub(super) fn to_import<'a>(
        &'a self,
        service: &ServiceName,
    ) -> impl Iterator<Item = ImportCandidate<'a>> {
        self.indexed(service).flat_map(move |indexed| {
            let is_own = indexed.catalog.server == self.me;
            let is_wanted =
                |entry: &&Entry| indexed.whole.contains(&entry.id) && !indexed.obsolete.contains(&entry.id);
            indexed.catalog.entries.iter().filter(is_wanted).filter_map(move |entry| {
                let base = match entry.base {
                    Some(base) => Some(indexed.entry(&base)?),
                    None => None,
                };
                Some(ImportCandidate { entry, base, is_own })
            })
        })
    }

    /// What the store must retain of a service. On the primary, the store prunes snapshots by its own rules.
    pub(super) fn expected(&self, service: &ServiceName) -> Expected {
        let mut expected = Expected::default();
        for indexed in self.indexed(service) {
            let is_own = indexed.catalog.server == self.me;
            expected.snapshots.extend(if is_own { &indexed.concurrent } else { &indexed.whole });
            if indexed.obsolete.is_empty() {
                expected.packs.append(&mut indexed.packs.keys().copied().collect());
            } else {
                let current =
                    indexed.catalog.entries.iter().filter(|entry| !indexed.obsolete.contains(&entry.id));
                expected.packs.extend(current.flat_map(|entry| &entry.packs).map(|pack| pack.id));
            }
        }
        expected
    }

    /// The manifests that keep a service's fragments referenced; empty if no pack is erasure-coded.
    pub(super) fn manifests(&self, service: &ServiceName) -> BTreeMap<SnapshotId, Arc<[u8]>> {
        if self
            .indexed(service)
            .flat_map(|indexed| indexed.packs.values())
            .all(|(pack, _)| pack.code().is_none())
        {
            return BTreeMap::new();
        }
        let snapshots = self.of_service(service).flat_map(|catalog| catalog.snapshots());
        snapshots.map(|entry| (entry.id, entry.manifest.clone())).collect()
    }

    /// The branches of a service whose catalogs are damaged.
    pub(super) fn damaged<'a>(&'a self, service: &'a ServiceName) -> impl Iterator<Item = &'a Branch> {
        self.damaged.iter().filter(move |branch| branch.service == *service)
    }

    /// Whether none of a service's catalogs is damaged.
    pub(super) fn is_intact(&self, service: &ServiceName) -> bool {
        self.damaged(service).next().is_none()
    }
}
