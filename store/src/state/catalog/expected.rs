//! Snapshots and packs that the caller relies on. Expected snapshots are kept although a newer generation exists, and
//! expected packs although no snapshot lists them yet. This state is in memory only.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use sustain_proto::{PackId, ServiceName, SnapshotId};

#[derive(Debug, Default)]
struct OfService {
    snapshots: BTreeSet<SnapshotId>,
    packs: BTreeSet<PackId>,
}

/// The expected snapshots and packs of each service.
#[derive(Debug, Default)]
pub(crate) struct Expected(Mutex<BTreeMap<ServiceName, OfService>>);

impl Expected {
    /// Replaces the expected snapshots and packs of a service.
    pub(crate) fn set(
        &self,
        service: &ServiceName,
        snapshots: BTreeSet<SnapshotId>,
        packs: BTreeSet<PackId>,
    ) {
        let mut services = self.0.lock();
        if snapshots.is_empty() && packs.is_empty() {
            services.remove(service);
        } else {
            services.insert(service.clone(), OfService { snapshots, packs });
        }
    }

    pub(crate) fn snapshots(&self) -> BTreeSet<SnapshotId> {
        self.0.lock().values().flat_map(|of| &of.snapshots).copied().collect()
    }

    pub(crate) fn packs(&self) -> BTreeSet<PackId> {
        self.0.lock().values().flat_map(|of| &of.packs).copied().collect()
    }
}
