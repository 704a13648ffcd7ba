//! The routes that push, list, verify and drill snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_gossip::BranchView;
use sustain_proto::human::counted;
use sustain_proto::{Forks, NodeId, ServiceName};
use sustain_store::{NoProgress, Pace, VerifyReport};

use super::catch_up::before_push;
use super::gather;
use super::state::AdminState;
use super::types::{LogEntry, PushCall, ServiceCall};
use super::work::{change_files, retry_while_busy};
use crate::blocking::blocking;
use crate::exit;
use crate::ops::log::{self, Listed};
use crate::ops::operations::{self, CallerView, Failure, PushFiles, PushOutput, RegionFile};
use crate::ops::verify::{self, VerifyCall};
use crate::service::DrillOutcome;

/// Rejects an operation on a configured service. Only its primary may snapshot and rebase it: pushed files would be
/// restored as if they were its state.
pub(super) fn reject_configured_service(
    state: &AdminState,
    service: &ServiceName,
    what: &str,
    hint: &str,
) -> Result<(), Failure> {
    if state.is_service(service) {
        return Err(Failure::new(
            exit::USAGE,
            format!("{service} is a service of this cluster: its primary {what}"),
        )
        .with_hint(hint));
    }
    Ok(())
}

pub(super) async fn push(
    state: Arc<AdminState>,
    view: Result<CallerView, Failure>,
    call: PushCall,
) -> Result<PushOutput, Failure> {
    if state.config.is_witness() {
        return Err(
            Failure::new(exit::USAGE, "a witness stores no snapshots").with_hint("push on another node")
        );
    }
    let hint = "push files under another service name";
    reject_configured_service(&state, &call.service, "takes its snapshots", hint)?;
    let view = view?;
    let regions = call.regions.clone();
    blocking(move || view.check(regions.iter().flat_map(RegionFile::paths))).await?;
    let store = state.store.clone();
    let service = call.service.clone();
    let lineage = before_push(&state, &service).await;
    let caller = gather::Call::begin(&state.gathers, None);
    let watch = caller.watch.clone();
    let push = move || {
        let files =
            PushFiles { service: &call.service, regions: &call.regions, since: call.since.as_deref() };
        operations::push(&store, &files, &lineage, &*watch)
    };
    change_files(&state, |_| vec![service], || retry_while_busy(push)).await
}

/// The error for a service with replicated snapshots but no complete one on this node.
async fn not_local_failure(state: &AdminState, service: &ServiceName) -> Option<Failure> {
    let lines = state.cluster.lines(service).await;
    let replicated = lines.iter().map(|line| line.snapshots.len() as u64).sum::<u64>();
    let what = format!(
        "no snapshot of {service} is complete on this node; the cluster stores {}",
        counted(replicated, "snapshot", "snapshots")
    );
    let peers = state.cluster.peers();
    let lost = |line: &&BranchView| !peers.iter().any(|peer| peer.peer.id == line.server && peer.reachable);
    if replicated > 0 && lines.iter().all(|line| line.spread.is_empty() && lost(&line)) {
        let name = |id: &NodeId| {
            let peer = peers.iter().find(|peer| peer.peer.id == *id);
            peer.map_or_else(|| id.short(), |peer| peer.peer.name.clone())
        };
        let primaries: BTreeSet<String> = lines.iter().map(|line| name(&line.server)).collect();
        let primaries = primaries.into_iter().collect::<Vec<_>>().join(", ");
        let what = format!(
            "{what}, currently unavailable: only {primaries} had all of the data, as far as is known"
        );
        return Some(
            Failure::new(exit::NOT_FOUND, what).with_hint(format!("restart {primaries}, if possible")),
        );
    }
    let hint = format!("`snapctl gather {service}@latest --to DIR` fetches the newest");
    (replicated > 0).then(|| Failure::new(exit::NOT_FOUND, what).with_hint(hint))
}

pub(super) async fn log(state: Arc<AdminState>, call: ServiceCall) -> Result<Vec<LogEntry>, Failure> {
    let store = state.store.clone();
    let node = state.cluster.node_id();
    // A primary announces durability to all nodes that configure the service. For pushed files, the node that stored
    // them learns it immediately, and the others some time after all nodes have them.
    let is_configured = state.is_service(&call.service);
    let service = call.service.clone();
    let list = match blocking(move || log::log(&store, &call.service)).await {
        Err(failure) if failure.exit_code == exit::NOT_FOUND => {
            return Err(not_local_failure(&state, &service).await.unwrap_or(failure));
        }
        list => list?,
    };
    let forks = match state.handle_of(&service) {
        Ok(handle) => handle.forks().await.unwrap_or_default(),
        Err(_) => Forks::default(),
    };
    let mergers = log::mergers(&list, &forks);
    let entry = |listed: Listed| {
        let info = &listed.info;
        let is_known = is_configured || info.durable || info.term.node == node;
        let merged_by = mergers.get(&info.id).copied();
        LogEntry { durable: is_known.then_some(info.durable), merged_by, listed }
    };
    Ok(list.into_iter().map(entry).collect())
}

/// Verifies the store while services keep running. Other nodes then resend quarantined packs.
pub(super) async fn verify(state: Arc<AdminState>, call: VerifyCall) -> Result<VerifyReport, Failure> {
    let store = state.store.clone();
    blocking(move || verify::verify(&store, &call, Pace::Behind, &NoProgress)).await
}

/// Runs a drill: a trial restore of a service's newest durable snapshot on this node.
pub(super) async fn drill(state: Arc<AdminState>, call: ServiceCall) -> Result<DrillOutcome, Failure> {
    let ServiceCall { service } = call;
    let report = state.handle_of(&service)?.drill(None).await;
    report.map_err(|reason| {
        Failure::new(exit::BUSY, format!("cannot drill {service}: {reason}"))
            .with_hint("`snapctl status --verbose` shows the primary and the newest durable snapshot")
    })
}
