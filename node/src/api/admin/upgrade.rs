//! The route that upgrades the cluster's store format, and enables its capabilities.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_gossip::PeerStatus;
use sustain_proto::{Capability, CapabilitySet, NodeId, ServiceName, SnapshotId, StoreFormat};
use sustain_store::{Capabilities, NoProgress};

use super::catch_up::{before_collection, wait_for_peers};
use super::keyless;
use super::membership::require_secret;
use super::services::former_defaults;
use super::state::AdminState;
use super::work::{change_files, retry_while_busy};
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;
use crate::ops::upgrade::{self, NodeUpgrade, UpgradeCall, UpgradeOutput, number};
use crate::replica::capabilities;
use crate::replica::format::{Answer, RecordFile, exchange};

/// Switches all reachable members to format 2, and converts the pushed files that this node holds.
pub(super) async fn upgrade(state: Arc<AdminState>, call: UpgradeCall) -> Result<UpgradeOutput, Failure> {
    require_secret(&state, "upgrade the cluster")?;
    wait_for_peers(&state).await;
    if !call.dry_run {
        keyless::restrict(&state, &call.restrict).await?;
    }
    let peers = state.cluster.peers();
    let mut answers = exchange(&state.cluster, &state.store, &peers).await;
    let (store, file) = (state.store.clone(), RecordFile::beside(&state.config.key_file));
    let (before, record) = blocking(move || Ok((store.format(), file.read()))).await?;
    let mut format = before;
    if before.is_upgradable() {
        require_support(&peers, &answers, &record.capable)?;
        if !call.dry_run {
            let store = state.store.clone();
            blocking(move || upgrade::switch(&store)).await?;
            format = StoreFormat::V2;
            answers = exchange(&state.cluster, &state.store, &peers).await;
        }
    }
    let support = if state.store.capabilities().includes(CapabilitySet::all()) {
        capabilities::Support::default()
    } else if call.logs && !call.dry_run {
        capabilities::upgrade(&state.cluster, &state.store).await
    } else {
        capabilities::exchange_with_all(&state.cluster, &state.store).await
    };
    let missing = CapabilitySet::all().without(state.store.capabilities());
    let log_format_awaits =
        if missing.has(Capability::Copies) { support.lacking(Capability::Copies) } else { Vec::new() };
    let later = missing.without(CapabilitySet::of_version_6()).iter();
    let disabled =
        later.map(|capability| (capability.name().to_owned(), support.lacking(capability))).collect();
    let log_format = Some(capabilities::newest_log_format(&state.store));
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
    let (format_before, format) = (number(before), number(format));
    Ok(UpgradeOutput {
        dry_run: call.dry_run,
        format_before,
        format,
        services,
        nodes,
        log_format,
        log_format_awaits,
        disabled,
        former_defaults: [former_defaults::of_services(&state).await, keyless::former_defaults(&state).await]
            .concat(),
    })
}

/// Fails unless every member supports format 2 now or, if it is silent, did when it last responded.
fn require_support(
    peers: &[PeerStatus],
    answers: &BTreeMap<NodeId, Answer>,
    capable: &BTreeSet<NodeId>,
) -> Result<(), Failure> {
    let obstacle = |status: &PeerStatus| {
        let name = &status.peer.name;
        match answers.get(&status.peer.id) {
            Some(Answer::Has(_) | Answer::New) => None,
            Some(Answer::Older) => Some(format!("{name} runs an older release (wire version 4)")),
            _ if capable.contains(&status.peer.id) => None,
            _ => Some(format!("{name} does not respond, and has not been seen to support it")),
        }
    };
    let mut obstacles: Vec<String> = peers.iter().filter_map(obstacle).collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    obstacles.sort_unstable();
    Err(Failure::new(
        exit::UNREACHABLE,
        format!("the cluster cannot move to store format 2: {}", obstacles.join("; ")),
    )
    .with_hint("start every node with this release, or remove a lost one with `snapctl remove`"))
}

async fn convert(state: &Arc<AdminState>, service: ServiceName) -> Result<Option<SnapshotId>, Failure> {
    before_collection(state, &service).await?;
    let (store, name) = (state.store.clone(), service.clone());
    let changed = move |base: &Option<SnapshotId>| base.map(|_| name).into_iter().collect();
    change_files(state, changed, move || retry_while_busy(|| upgrade::convert(&store, &service, &NoProgress)))
        .await
}
