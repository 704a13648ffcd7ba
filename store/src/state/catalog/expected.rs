//! Snapshots and packs that the caller relies on. Expected snapshots are kept although a newer generation exists, and
//! expected packs although no snapshot lists them yet. This state is in memory only.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sustain_proto::{PackId, ServiceName, SnapshotId};

#[derive(Debug, Default)]
struct OfService {
    snapshots: BTreeSet<SnapshotId>,
    packs: BTreeSet<PackId>,
}

/// Keeps a replica from pruning a snapshot until the value is dropped. A local rebase or a purge still removes it.
#[derive(Debug)]
#[must_use]
pub struct SnapshotInUse {
    _id: Arc<SnapshotId>,
}

/// The expected snapshots and packs.
#[derive(Debug, Default)]
pub(crate) struct Expected {
    services: Mutex<BTreeMap<ServiceName, OfService>>,
    /// Packs that are declared one by one, because they may be all those of a large service.
    packs: Mutex<HashSet<PackId>>,
    /// The pages of the manifests that are kept with each service's fragments.
    pages: Mutex<BTreeMap<ServiceName, BTreeSet<PackId>>>,
    /// One entry for each [`SnapshotInUse`].
    in_use: Mutex<Vec<Weak<SnapshotId>>>,
}

impl Expected {
    /// Replaces the expected snapshots and packs of a service.
    pub(crate) fn set(
        &self,
        service: &ServiceName,
        snapshots: BTreeSet<SnapshotId>,
        packs: BTreeSet<PackId>,
    ) {
        let mut services = self.services.lock();
        if snapshots.is_empty() && packs.is_empty() {
            services.remove(service);
        } else {
            services.insert(service.clone(), OfService { snapshots, packs });
        }
    }

    /// The snapshots that are declared or in use.
    pub(crate) fn snapshots(&self) -> BTreeSet<SnapshotId> {
        let mut snapshots = self.snapshots_in_use();
        snapshots.extend(self.services.lock().values().flat_map(|of| &of.snapshots));
        snapshots
    }

    pub(crate) fn use_snapshot(&self, id: SnapshotId) -> SnapshotInUse {
        let id = Arc::new(id);
        let mut in_use = self.in_use.lock();
        in_use.retain(|entry| entry.strong_count() > 0);
        in_use.push(Arc::downgrade(&id));
        SnapshotInUse { _id: id }
    }

    pub(crate) fn snapshots_in_use(&self) -> BTreeSet<SnapshotId> {
        self.in_use.lock().iter().filter_map(Weak::upgrade).map(|id| *id).collect()
    }

    /// Removes and then adds packs that are declared one by one.
    pub(crate) fn change_packs(&self, add: &[PackId], remove: &[PackId]) {
        let mut packs = self.packs.lock();
        for pack in remove {
            packs.remove(pack);
        }
        packs.extend(add);
    }

    /// The number of packs that are declared one by one.
    pub(crate) fn declared(&self) -> usize {
        self.packs.lock().len()
    }

    /// Replaces the pages that a service's kept manifests name.
    pub(crate) fn set_pages(&self, service: &ServiceName, pages: BTreeSet<PackId>) {
        self.pages.lock().insert(service.clone(), pages);
    }

    /// Whether a kept manifest names this page, without which the packs of its fragments are unknown.
    pub(crate) fn has_page(&self, page: &PackId) -> bool {
        self.pages.lock().values().any(|pages| pages.contains(page))
    }

    pub(crate) fn has_pack(&self, pack: &PackId) -> bool {
        let is_declared = self.packs.lock().contains(pack);
        is_declared || self.has_page(pack) || self.services.lock().values().any(|of| of.packs.contains(pack))
    }
}
