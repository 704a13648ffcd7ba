//! Restricts the wire versions to those that can carry the cluster's capabilities.

use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::wire::Versions;
use sustain_proto::{Capability, CapabilitySet};
use sustain_store::Store;

use super::Layers;
use crate::limits;

/// Those of `supported` that a node with this store may speak. An older peer could neither replicate its snapshots
/// nor take over from them, so it is refused and told to upgrade.
pub(super) fn admitted(supported: Versions, store: &Store) -> Versions {
    let least = store.capabilities().iter().map(Capability::since).fold(supported.least(), u16::max);
    supported.since(least).unwrap_or(supported)
}

/// Applies the restrictions when the cluster is upgraded while the node runs.
pub(super) async fn follow(layers: Arc<Layers>) {
    let net = &layers.net;
    let store = &layers.transfers.store;
    loop {
        let is_final = store.capabilities() == CapabilitySet::all();
        if let Err(error) = net.restrict(admitted(net.tuning.versions, store)) {
            tracing::warn!(error = error_chain(&error), "cannot refuse peers of an earlier release");
        }
        if is_final {
            return;
        }
        tokio::time::sleep(limits::STORE_FORMAT_LOOK).await;
    }
}
