//! Restricts the wire versions to those that can carry the store's format.

use std::sync::Arc;

use sustain_proto::StoreFormat;
use sustain_proto::wire::Versions;
use sustain_store::{Store, error_chain};

use super::Layers;
use crate::limits;

/// The first wire version that carries store format 2.
const FORMAT_2_SINCE: u16 = 5;

/// Those of `supported` that a node with this store may speak. An older peer could neither replicate its snapshots
/// nor take over from them, so it is refused and told to upgrade.
pub(super) fn versions(supported: Versions, store: &Store) -> Versions {
    let restricted = supported.since(FORMAT_2_SINCE).filter(|_| store.format() >= StoreFormat::V2);
    restricted.unwrap_or(supported)
}

/// Applies the restriction when the store is upgraded while the node runs.
pub(super) async fn follow(layers: Arc<Layers>) {
    let (net, store) = (&layers.net, &layers.transfers.store);
    while store.format() < StoreFormat::V2 {
        tokio::time::sleep(limits::STORE_FORMAT_LOOK).await;
    }
    if let Err(error) = net.restrict(versions(net.tuning.versions, store)) {
        tracing::warn!(error = error_chain(&error), "cannot refuse peers of the previous release");
    }
}
