//! Logic: an index of the stored catalogs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Lineage, NodeId, PackId, ServiceName, SnapshotId};

use crate::replication::logic::{Branch, Catalog, Entry, Generations, Pack, lineage_of};

/// The catalog of each branch, indexed by pack.
#[derive(Debug, Clone)]
pub(super) struct CatalogIndex {
    me: NodeId,
    catalogs: BTreeMap<Branch, Arc<Catalog>>,
    /// The positions of each pack: branch, entry index and pack index.
    index: BTreeMap<PackId, Vec<(Branch, usize, usize)>>,
    /// Branches whose catalogs were damaged and have not been received again. Their contents are unknown.
    damaged: BTreeSet<Branch>,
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
    /// The packs of the entry and its base.
    pub(super) fn packs(&self) -> impl Iterator<Item = &Pack> {
        self.base.into_iter().flat_map(|base| &base.packs).chain(&self.entry.packs)
    }

    /// The manifests of the base and the entry, in that order.
    pub(super) fn manifests(&self) -> impl Iterator<Item = (SnapshotId, &Arc<[u8]>)> {
        self.base.into_iter().chain([self.entry]).map(|entry| (entry.id, &entry.manifest))
    }
}

impl CatalogIndex {
    pub(super) fn new(me: NodeId, catalogs: &[Arc<Catalog>], damaged: Vec<Branch>) -> Self {
        let catalogs = catalogs.iter().map(|catalog| (catalog.line(), catalog.clone())).collect();
        let damaged = damaged.into_iter().collect();
        let mut known = Self { me, catalogs, index: BTreeMap::new(), damaged };
        known.index_packs();
        known
    }

    /// A copy with `catalog` in place of its branch's previous one.
    pub(super) fn with(&self, catalog: &Arc<Catalog>) -> Self {
        let (branch, mut known) = (catalog.line(), Self { index: BTreeMap::new(), ..self.clone() });
        known.damaged.remove(&branch);
        known.catalogs.insert(branch, catalog.clone());
        known.index_packs();
        known
    }

    /// A copy without `branch`.
    pub(super) fn without(&self, branch: &Branch) -> Self {
        let mut known = Self { index: BTreeMap::new(), ..self.clone() };
        known.damaged.remove(branch);
        known.catalogs.remove(branch);
        known.index_packs();
        known
    }

    fn index_packs(&mut self) {
        for (branch, catalog) in &self.catalogs {
            for (number, entry) in catalog.entries.iter().enumerate() {
                for (at, pack) in entry.packs.iter().enumerate() {
                    self.index.entry(pack.id).or_default().push((branch.clone(), number, at));
                }
            }
        }
    }

    /// The origins of a service's terms.
    pub(super) fn lineage(&self, service: &ServiceName) -> Lineage {
        lineage_of(self.of_service(service).map(Arc::as_ref))
    }

    pub(super) fn catalogs(&self) -> impl Iterator<Item = &Arc<Catalog>> {
        self.catalogs.values()
    }

    pub(super) fn catalog(&self, branch: &Branch) -> Option<&Arc<Catalog>> {
        self.catalogs.get(branch)
    }

    /// The catalogs of a service.
    pub(super) fn of_service<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a Arc<Catalog>> {
        self.catalogs.values().filter(move |catalog| catalog.service == *service)
    }

    /// Whether a catalog lists a snapshot.
    pub(super) fn lists(&self, id: &SnapshotId) -> bool {
        self.catalogs.values().any(|catalog| catalog.entries.iter().any(|entry| entry.id == *id))
    }

    /// A listed pack and its service.
    pub(super) fn pack(&self, id: &PackId) -> Option<(&ServiceName, Pack)> {
        self.listing(id).next().map(|(catalog, _, pack)| (&catalog.service, *pack))
    }

    /// The entries that list a pack, each with its catalog.
    pub(super) fn listing(&self, id: &PackId) -> impl Iterator<Item = (&Catalog, &Entry, &Pack)> {
        self.index.get(id).into_iter().flatten().filter_map(|(branch, number, at)| {
            let catalog = self.catalogs.get(branch)?;
            let entry = catalog.entries.get(*number)?;
            Some((&**catalog, entry, entry.packs.get(*at)?))
        })
    }

    /// Whether this node must keep an entry as a complete snapshot in its store.
    pub(super) fn is_whole(&self, catalog: &Catalog, entry: &Entry) -> bool {
        catalog.is_whole_holder(&self.me) || entry.packs.iter().all(|pack| pack.cut.is_none())
    }

    fn is_primary(&self, catalog: &Catalog) -> bool {
        self.me == catalog.server
    }

    /// The entries to import once their packs are present. On the primary, this excludes snapshots that a rebase has
    /// replaced, so that they do not come back.
    pub(super) fn to_import(&self) -> impl Iterator<Item = ImportCandidate<'_>> {
        self.catalogs.values().flat_map(move |catalog| {
            let by_id: BTreeMap<SnapshotId, &Entry> =
                catalog.entries.iter().map(|entry| (entry.id, entry)).collect();
            let is_own = self.is_primary(catalog);
            self.not_replaced(catalog).filter_map(move |entry| {
                let base = match entry.base {
                    // A delta cannot be imported without its base.
                    Some(base) => Some(*by_id.get(&base)?),
                    None => None,
                };
                let is_whole =
                    self.is_whole(catalog, entry) && base.is_none_or(|base| self.is_whole(catalog, base));
                is_whole.then_some(ImportCandidate { entry, base, is_own })
            })
        })
    }

    /// A catalog's entries, except those that this node's own store has replaced.
    fn not_replaced<'a>(&self, catalog: &'a Catalog) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let generations = self.is_primary(catalog).then(|| Generations::of(&catalog.entries));
        let is_replaced = move |entry: &Entry| {
            generations.as_ref().is_some_and(|generations| generations.is_obsolete(entry, &catalog.entries))
        };
        catalog.entries.iter().filter(move |entry| !is_replaced(entry))
    }

    /// The snapshots of a service that the store must retain, and the packs that it must retain without a snapshot.
    /// On the primary, the store prunes by its own rules, but it cannot recognize snapshots taken concurrently with
    /// another node's rebase.
    pub(super) fn expected(&self, service: &ServiceName) -> (BTreeSet<SnapshotId>, BTreeSet<PackId>) {
        let (mut snapshots, mut packs) = (BTreeSet::new(), BTreeSet::new());
        for catalog in self.of_service(service).filter(|catalog| self.is_primary(catalog)) {
            let generations = Generations::of(&catalog.entries);
            for entry in &catalog.entries {
                if generations.is_concurrent(entry, &catalog.entries) {
                    snapshots.insert(entry.id);
                }
                if !generations.is_obsolete(entry, &catalog.entries) {
                    packs.extend(entry.packs.iter().map(|pack| pack.id));
                }
            }
        }
        for catalog in self.of_service(service).filter(|catalog| !self.is_primary(catalog)) {
            for entry in &catalog.entries {
                let is_whole = self.is_whole(catalog, entry);
                if is_whole {
                    snapshots.insert(entry.id);
                }
                if is_whole || catalog.encoders.contains(&self.me) {
                    packs.extend(entry.packs.iter().map(|pack| pack.id));
                }
            }
        }
        (snapshots, packs)
    }

    /// The manifests that keep a service's fragments referenced; empty if no pack is erasure-coded.
    pub(super) fn manifests(&self, service: &ServiceName) -> BTreeMap<SnapshotId, Arc<[u8]>> {
        let entries = || self.of_service(service).flat_map(|catalog| &catalog.entries);
        if entries().flat_map(|entry| &entry.packs).all(|pack| pack.cut.is_none()) {
            return BTreeMap::new();
        }
        entries().map(|entry| (entry.id, entry.manifest.clone())).collect()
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
