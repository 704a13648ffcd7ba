//! The state of scrubbing, for `snapctl status`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_proto::{PackId, ServiceName};
use sustain_store::{BadPack, Scrubbed, Store};

use super::losses::LostData;

/// The state of scrubbing in a node's store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// Whether the node scrubs automatically.
    pub enabled: bool,
    /// When the last complete pass ended, in milliseconds since 1970; none if there was none.
    pub full_ms: Option<u64>,
    /// When the current pass began; none between passes.
    pub began_ms: Option<u64>,
    /// Packs in the store.
    #[serde(default)]
    pub packs: u64,
    /// Packs that no pass has verified yet.
    #[serde(default)]
    pub packs_unchecked: u64,
    /// Bytes that the current pass had left to read when it began or resumed.
    pub bytes_total: u64,
    /// Bytes that it has read since.
    pub bytes_done: u64,
    /// Packs that are missing or damaged now.
    pub bad: Vec<BadPack>,
    /// Packs repaired from peers since the node started.
    pub mended: u64,
    /// What the newest snapshots have lost, because no node had a good copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<LostData>,
}

/// The counters that the scrub and repair tasks update.
#[derive(Debug, Default)]
pub(crate) struct ScrubWatch {
    pub(super) bytes_total: AtomicU64,
    pub(super) bytes_done: AtomicU64,
    pub(super) mended: AtomicU64,
    /// The damaged packs that neither a peer nor the archive has supplied.
    pub(crate) unrepaired: Mutex<BTreeSet<PackId>>,
    pub(crate) lost: Mutex<Vec<LostData>>,
    /// The services for which this node knows of no primary.
    pub(super) without_primary: Mutex<BTreeSet<ServiceName>>,
}

impl ScrubWatch {
    pub(crate) fn set_awaits_primary(&self, service: &ServiceName, awaits_primary: bool) {
        let mut services = self.without_primary.lock();
        if awaits_primary {
            services.insert(service.clone());
        } else {
            services.remove(service);
        }
    }

    pub(crate) fn has_failed_to_repair(&self, packs: &BTreeSet<PackId>) -> bool {
        self.unrepaired.lock().is_superset(packs)
    }

    pub(crate) fn status(&self, enabled: bool, store: &Store) -> ScrubStatus {
        let Scrubbed { began_ms, full_ms, packs, packs_unchecked } = store.scrubbed();
        ScrubStatus {
            enabled,
            full_ms,
            began_ms,
            packs,
            packs_unchecked,
            bytes_total: self.bytes_total.load(Ordering::Relaxed),
            bytes_done: self.bytes_done.load(Ordering::Relaxed),
            bad: store.bad_packs(),
            mended: self.mended.load(Ordering::Relaxed),
            lost: self.lost.lock().clone(),
        }
    }
}
