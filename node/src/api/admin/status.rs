//! The routes that report the node's status and events.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::{Cluster, PeerStatus};

use super::capacity::host_warnings;
use super::paths::peer_paths;
use super::report::{NodeReport, PeerReport, PublicEntryReport, ServiceReport};
use super::state::AdminState;
use super::types::{EventsQuery, PeerView, RemovedView, ServiceCall, ShutOutView, StatusQuery};
use crate::api::monitor::overview::Overview;
use crate::api::monitor::restore_points::{self, RestorePoints};
use crate::api::monitor::{self, Sample};
use crate::config::Consent;
use crate::events::NodeEvent;
use crate::failure::Failure;
use crate::limits;
use crate::service::application::Application;
use crate::table::PublicService;

pub(super) async fn status(state: Arc<AdminState>, query: StatusQuery) -> Result<NodeReport, Failure> {
    let mut points =
        if query.restore_points { restore_points::list(&state).await } else { RestorePoints::new() };
    let (mut node, samples) = node_report(&state).await;
    for service in &mut node.services {
        let name = service.name();
        let docker = samples.iter().find(|sample| sample.service == *name).and_then(|it| it.docker.as_ref());
        service.overview = Overview::new(&state, name, points.remove(name), docker.map(Application::from));
    }
    Ok(node)
}

pub(super) async fn events(state: Arc<AdminState>, call: EventsQuery) -> Result<Vec<NodeEvent>, Failure> {
    let timeout = Duration::from_millis(call.wait_ms).min(limits::EVENTS_WAIT_MAX);
    Ok(state.events.wait_after(call.after, timeout).await)
}

pub(super) async fn has_gateway(state: Arc<AdminState>, call: ServiceCall) -> Result<bool, Failure> {
    Ok(state.handle_of(&call.service)?.has_local_gateway())
}

pub(super) async fn allowed(state: Arc<AdminState>) -> Result<BTreeSet<Consent>, Failure> {
    Ok(state.current_config().allow.clone())
}

/// The node's status, and the samples on which its verdicts are based.
pub(crate) async fn node_report(state: &AdminState) -> (NodeReport, Vec<Sample>) {
    let mut services = Vec::new();
    for handle in state.services() {
        services
            .extend(ServiceReport::of(&handle).await.map(|report| super::fallback::add_to(state, report)));
    }
    let peers = peer_reports(state);
    let keeping = state.cluster.keeping().await;
    let samples = monitor::sample(state).await;
    let transfers = monitor::transfers(state, keeping.as_ref()).await;
    let removed = state.cluster.removed().into_iter();
    let scrub = state.scrub.status(state.config.scrub.enabled, &state.store);
    let assessed: Vec<_> =
        samples.iter().map(|(name, sample)| monitor::assess(name, sample.as_ref())).collect();
    let mut problems: Vec<String> = assessed.iter().flat_map(|service| service.problems()).collect();
    let mut concerns =
        monitor::node_concerns(state, keeping.as_ref(), &scrub.bad, &samples.keys().collect::<Vec<_>>());
    concerns.extend(monitor::key_concerns(state).await.into_iter().map(Into::into));
    problems.extend(concerns.iter().filter_map(|concern| concern.problem()).map(str::to_owned));
    let node = NodeReport {
        cluster: state.config.cluster.clone(),
        name: state.config.name.clone(),
        id: state.cluster.node_id(),
        address: own_address(&state.cluster).to_string(),
        domain: state.config.own().map(|own| own.domain.clone()).unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        peers,
        removed: removed.map(|(id, it)| RemovedView { id, name: it.name, by: it.by }).collect(),
        keeping,
        services,
        scrub,
        problems: Some(problems),
        verdicts: assessed.into_iter().map(|service| service.verdict).collect(),
        transfers,
        store_format: Some(crate::ops::upgrade::number(state.store.format())),
        path_warnings: state.cluster.relay_warnings(),
        host_warnings: host_warnings(state).iter().map(|(what, next)| format!("{what} {next}")).collect(),
        public_entry: state.table.public().iter().map(public_entry_report).collect(),
        archive: state.archiver.report(),
        shared_address: state.monitor.address.lock().clone(),
    };
    (node, samples.into_values().flatten().collect())
}

fn public_entry_report(PublicService { handle, ports, .. }: &PublicService) -> PublicEntryReport {
    PublicEntryReport {
        service: handle.name().clone(),
        primary: handle.primary(),
        stopped: handle.refuses_clients(),
        ports: ports.iter().map(ToString::to_string).collect(),
    }
}

fn own_address(cluster: &Cluster) -> SocketAddr {
    let bound = cluster.local_address();
    match cluster.client_address(cluster.node_id()) {
        Some(ip) if bound.ip().is_unspecified() => SocketAddr::new(ip, bound.port()),
        _ => bound,
    }
}

/// Lists the peers by name.
fn peer_reports(state: &AdminState) -> Vec<PeerReport> {
    let cluster = &state.cluster;
    let view = |peer: PeerStatus| PeerView {
        name: peer.peer.name,
        id: peer.peer.id,
        address: peer.peer.address.to_string(),
        priority: peer.peer.priority,
        reachable: peer.reachable,
        neighbour: peer.neighbour,
        domain: peer.peer.domain,
        health: peer.health,
        health_for_ms: peer.health_for_ms,
        for_ms: peer.for_ms,
        rtt_ms: peer.rtt_ms,
        refuses: peer.refuses,
        shut_out: peer.shut_out.map(|(reason, left_ms)| ShutOutView { reason, left_ms }),
        fails_audits: peer.fails_audits,
        obstacle: peer.obstacle,
    };
    let mut peers = cluster.peers();
    peers.sort_by(|one, other| one.peer.name.cmp(&other.peer.name));
    let paths = peer_paths(cluster, peers.iter().map(|status| status.peer.id));
    let report = |(peer, path): (PeerStatus, _)| {
        let drained = state.hosting.was_drained(&peer.peer.id);
        let granted_ports = peer.granted_ports.clone();
        PeerReport { view: view(peer), path, drained, granted_ports }
    };
    peers.into_iter().zip(paths).map(report).collect()
}
