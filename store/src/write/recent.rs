//! Caches the state of a service's last push. The next push usually follows soon and changes little, so its cost then
//! depends on the changes rather than on the size of the generation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{Region, ServiceName, SnapshotId};

use crate::format::index_parts::IndexPart;
use crate::limits;
use crate::read::located::Located;
use crate::state::catalog::view::State;
use crate::state::packs::chunk_index::ChunkIndex;

/// A generation's state right after a push.
#[derive(Debug)]
pub(crate) struct PushState {
    pub(crate) snapshot: SnapshotId,
    pub(crate) parent: Parent,
    /// All chunks that the generation had stored.
    pub(crate) chunk_index: ChunkIndex,
}

/// The cached state of each recently pushed service.
#[derive(Debug, Default)]
pub(crate) struct PushCache {
    services: Mutex<BTreeMap<ServiceName, PushState>>,
}

impl PushCache {
    /// Takes the cached state for this parent, if all its packs are still present.
    pub(crate) fn take(
        &self,
        service: &ServiceName,
        snapshot: SnapshotId,
        state: &State,
    ) -> Option<PushState> {
        let recent = self.services.lock().remove(service)?;
        let here = recent.chunk_index.packs().iter().all(|(pack, _)| state.packs.contains_key(&pack.id));
        (recent.snapshot == snapshot && here).then_some(recent)
    }

    /// Caches the state for the next push, evicting another service's if there are too many.
    pub(crate) fn put(&self, service: ServiceName, recent: PushState) {
        let mut services = self.services.lock();
        if services.len() >= limits::RECENT_SERVICES_MAX && !services.contains_key(&service) {
            services.pop_first();
        }
        services.insert(service, recent);
    }
}

/// The snapshot that a push continues.
#[derive(Debug)]
pub(crate) struct Parent {
    pub(crate) base: SnapshotId,
    pub(crate) base_packs: BTreeSet<sustain_proto::PackId>,
    /// The chunks of the base.
    pub(crate) base_located: Arc<Located>,
    /// The chunks of the parent.
    pub(crate) located: Arc<Located>,
    /// The parts of the parent's index, as stored.
    pub(crate) parts: Vec<IndexPart>,
    pub(crate) regions: Vec<Region>,
}
