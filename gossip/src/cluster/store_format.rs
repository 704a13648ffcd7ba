//! Restricts the wire versions to those that can carry the formats of the store and of the checkpoint logs.

use std::sync::Arc;

use sustain_proto::wire::Versions;
use sustain_store::internal::Capabilities;
use sustain_store::internal::has_log_format_2;
use sustain_store::{Store, error_chain};

use super::Layers;
use crate::limits;

/// The first wire version that carries store format 2.
const FORMAT_2_SINCE: u16 = 5;

/// The first wire version whose nodes can replay log format 2.
const LOG_FORMAT_2_SINCE: u16 = 6;

/// Those of `supported` that a node with this store may speak. An older peer could neither replicate its snapshots
/// nor take over from them, so it is refused and told to upgrade.
pub(super) fn versions(supported: Versions, store: &Store) -> Versions {
    let least = if has_log_format_2(store) {
        LOG_FORMAT_2_SINCE
    } else if store.format().admits_wire_version_4() {
        supported.least()
    } else {
        FORMAT_2_SINCE
    };
    supported.since(least).unwrap_or(supported)
}

/// Applies the restrictions when the formats are upgraded while the node runs.
pub(super) async fn follow(layers: Arc<Layers>) {
    let net = &layers.net;
    let store = &layers.transfers.store;
    let restrict = || {
        if let Err(error) = net.restrict(versions(net.tuning.versions, store)) {
            tracing::warn!(error = error_chain(&error), "cannot refuse peers of an earlier release");
        }
    };
    while store.format().admits_wire_version_4() {
        tokio::time::sleep(limits::STORE_FORMAT_LOOK).await;
    }
    restrict();
    while !has_log_format_2(store) {
        tokio::time::sleep(limits::STORE_FORMAT_LOOK).await;
    }
    restrict();
}
