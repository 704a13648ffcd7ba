//! The route that enables the cluster's capabilities, and converts snapshots of store format 1.

use std::sync::Arc;

use sustain_gossip::PeerStatus;
use sustain_proto::{CapabilitySet, ServiceName, SnapshotId, StoreFormat};
use sustain_store::NoProgress;

use super::catch_up::{before_collection, wait_for_peers};
use super::keyless;
use super::membership::require_secret;
use super::services::former_defaults;
use super::state::AdminState;
use super::work::{change_files, retry_while_busy};
use crate::blocking::blocking;
use crate::failure::Failure;
use crate::ops::upgrade::{self, NodeUpgrade, UpgradeCall, UpgradeOutput, number};
use crate::replica::capabilities;
use crate::replica::format::exchange;

/// The format in which nodes write their checkpoint logs.
const LOG_FORMAT: u16 = 3;

/// Enables what all members support, and converts the pushed files that this node holds.
pub(super) async fn upgrade(state: Arc<AdminState>, call: UpgradeCall) -> Result<UpgradeOutput, Failure> {
    require_secret(&state, "upgrade the cluster")?;
    wait_for_peers(&state).await;
    if !call.dry_run {
        keyless::restrict(&state, &call.restrict).await?;
    }
    let peers = state.cluster.peers();
    let answers = exchange(&state.cluster, &state.store, &peers).await;
    let support = if state.store.capabilities().includes(CapabilitySet::all()) {
        capabilities::Support::default()
    } else if call.logs && !call.dry_run {
        capabilities::upgrade(&state.cluster, &state.store).await
    } else {
        capabilities::exchange_with_all(&state.cluster, &state.store).await
    };
    let missing = CapabilitySet::all().without(state.store.capabilities());
    let disabled = missing
        .iter()
        .map(|capability| (capability.name().to_owned(), support.lacking(capability)))
        .collect();
    let store = state.store.clone();
    let mut services = blocking(move || upgrade::survey(&store)).await?;
    for service in services.iter_mut().filter(|service| service.format == 1) {
        service.left_to_primary = state.is_service(&service.service);
        if !call.dry_run && !service.left_to_primary {
            service.record(convert(&state, service.service.clone()).await);
        }
    }
    let node = |status: PeerStatus| {
        let format = answers.get(&status.peer.id).and_then(|answer| answer.format()).map(number);
        NodeUpgrade { name: status.peer.name, id: status.peer.id, format }
    };
    let mut nodes: Vec<NodeUpgrade> = peers.into_iter().map(node).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(UpgradeOutput {
        dry_run: call.dry_run,
        format_before: number(StoreFormat::V2),
        format: number(StoreFormat::V2),
        services,
        nodes,
        log_format: Some(LOG_FORMAT),
        log_format_awaits: Vec::new(),
        disabled,
        former_defaults: [former_defaults::of_services(&state).await, keyless::former_defaults(&state).await]
            .concat(),
    })
}

async fn convert(state: &Arc<AdminState>, service: ServiceName) -> Result<Option<SnapshotId>, Failure> {
    before_collection(state, &service).await?;
    let (store, name) = (state.store.clone(), service.clone());
    let changed = move |base: &Option<SnapshotId>| base.map(|_| name).into_iter().collect();
    change_files(state, changed, move || retry_while_busy(|| upgrade::convert(&store, &service, &NoProgress)))
        .await
}
