//! Lets a service start from a snapshot whose damaged packs cannot be repaired.
//!
//! Only a running VM can salvage a snapshot, and only a complete snapshot is restored. While a service has no primary,
//! such packs therefore leave quarantine. The store is then as it was before the damage was found, and every read still
//! verifies its chunk.

use std::collections::BTreeSet;

use sustain_base::error_chain;
use sustain_proto::{PackId, ServiceName};
use sustain_store::{BadPack, Store};

use super::ScrubWatch;

/// The damaged packs that have left quarantine.
#[derive(Debug, Default)]
pub(super) struct Reinstated(Vec<BadPack>);

impl Reinstated {
    /// Reinstates what services without a primary need, and quarantines the other packs again. Blocks.
    pub(super) fn update(&mut self, store: &Store, watch: &ScrubWatch) {
        let waiting: BTreeSet<ServiceName> = watch.without_primary.lock().clone();
        let is_awaited = |pack: &BadPack| !pack.services.is_disjoint(&waiting);
        self.0.retain(|pack| is_awaited(pack) || store.set_aside_if_damaged(pack.id).is_err());
        let unrepaired: BTreeSet<PackId> = watch.unrepaired.lock().clone();
        if waiting.is_empty() || unrepaired.is_empty() {
            return;
        }
        for pack in store.bad_packs() {
            if !pack.set_aside || !unrepaired.contains(&pack.id) || !is_awaited(&pack) {
                continue;
            }
            let short = pack.id.short();
            if let Err(error) = store.reinstate(pack.id) {
                tracing::warn!(pack = %short, error = error_chain(&error), "cannot reinstate a damaged pack");
                continue;
            }
            tracing::info!(pack = %short, "a damaged pack counts as present until its service runs");
            self.0.retain(|earlier| earlier.id != pack.id);
            self.0.push(pack);
        }
    }
}
