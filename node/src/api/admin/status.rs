//! The routes that report the node's status and events.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::{Cluster, PeerStatus};
use sustain_proto::ServiceName;

use super::paths::peer_paths;
use super::report::{NodeReport, PeerReport, PublicEntryReport, ServiceReport};
use super::state::AdminState;
use super::types::{EventsQuery, PeerView, RemovedView, ServiceCall, ShutOutView, StatusQuery};
use crate::api::monitor::overview::{self, Applications, Overview};
use crate::api::monitor::restore_points::{self, RestorePoints};
use crate::api::monitor::{self, Sample};
use crate::api::table::PublicService;
use crate::events::NodeEvent;
use crate::failure::Failure;
use crate::{definitions, limits};

pub(super) async fn status(state: Arc<AdminState>, query: StatusQuery) -> Result<NodeReport, Failure> {
    let mut points =
        if query.restore_points { restore_points::list(&state).await } else { RestorePoints::new() };
    let mut applications =
        if query.restore_points { overview::applications(&state).await } else { Applications::new() };
    let (mut node, _) = node_report(&state).await;
    for service in &mut node.services {
        let name = service.name();
        service.overview = Overview::new(&state, name, points.remove(name), applications.remove(name));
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

/// The node's status, and the samples on which its verdicts are based.
pub(crate) async fn node_report(state: &AdminState) -> (NodeReport, Vec<Sample>) {
    let mut services = Vec::new();
    for handle in state.services() {
        services
            .extend(ServiceReport::of(&handle).await.map(|report| super::fallback::add_to(state, report)));
    }
    let peers = peer_reports(&state.cluster);
    let keeping = state.cluster.keeping().await;
    let samples = monitor::sample(state).await;
    let transfers = monitor::transfers(state, keeping.as_ref()).await;
    let removed = state.cluster.removed().into_iter();
    let mut node = NodeReport {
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
        scrub: state.scrub.status(state.config.scrub.enabled, &state.store),
        problems: None,
        verdicts: samples.iter().map(|(service, sample)| monitor::assess(service, sample.as_ref())).collect(),
        transfers,
        store_format: Some(crate::ops::upgrade::number(state.store.format())),
        path_warnings: state.cluster.relay_warnings(),
        public_entry: state.table.public().iter().map(public_entry_report).collect(),
        archive: state.archiver.report(),
    };
    let samples: Vec<Sample> = samples.into_values().flatten().collect();
    node.problems = Some(problems(state, &node, &samples));
    (node, samples)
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
fn peer_reports(cluster: &Cluster) -> Vec<PeerReport> {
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
    peers.into_iter().zip(paths).map(|(peer, path)| PeerReport { view: view(peer), path }).collect()
}

/// Lists everything that needs the operator's attention.
fn problems(state: &AdminState, node: &NodeReport, samples: &[Sample]) -> Vec<String> {
    let mut problems = ProblemList::of(node);
    problems.add_unless_quoted(state.cluster.duplicate_identities());
    for (service, what) in state.node_problems() {
        problems.add(&service, &what);
    }
    for sample in samples.iter().filter(|sample| sample.lacks_spare_voter()) {
        let what = "the loss of one more voter would leave its log without a majority";
        problems.add_if_first(&sample.service, what);
    }
    for sample in samples.iter().filter(|sample| sample.stores == 0 && sample.members > 1) {
        problems.add_if_first(&sample.service, "only this node stores it, because a witness keeps no copy");
    }
    // A rolling upgrade goes on to the next node as soon as this one has no problems.
    for definition in state.definitions.list() {
        let is_wanted = definition.has_key && definition.state == definitions::State::Active;
        if is_wanted && node.service(&definition.name).is_none() {
            problems.add_if_first(&definition.name, "this node has not started it yet");
        }
    }
    problems.lines.extend(state.archiver.problems());
    problems.lines
}

#[derive(Default)]
struct ProblemList {
    lines: Vec<String>,
    /// The services that have a line.
    services: BTreeSet<ServiceName>,
}

impl ProblemList {
    /// Lists the problems that the other fields of a report show.
    fn of(node: &NodeReport) -> Self {
        let mut list = Self::default();
        for service in &node.services {
            if let Some(what) = service_problem(service) {
                list.add(service.name(), what);
            }
        }
        for entry in &node.public_entry {
            if entry.primary.is_none() && !entry.stopped {
                list.add(&entry.service, "there is no primary");
            }
        }
        for peer in &node.peers {
            if let Some(what) = peer_problem(&peer.view) {
                list.lines.push(format!("{} {what}", peer.view.name));
            }
        }
        if let Some(keeping) = &node.keeping {
            if let Some(why) = &keeping.trouble {
                list.lines.push(format!("this node cannot store replicas: {why}"));
            }
            for service in keeping.given_by_nobody.keys() {
                list.add(service, "no reachable node supplies some of its packs");
            }
        }
        for bad in &node.scrub.bad {
            list.lines.push(format!("pack {} is damaged: {}", bad.id.short(), bad.reason));
        }
        list
    }

    fn add(&mut self, service: &ServiceName, what: &str) {
        self.lines.push(format!("{service}: {what}"));
        self.services.insert(service.clone());
    }

    /// Adds a problem of a service, unless the service has another one that may explain it.
    fn add_if_first(&mut self, service: &ServiceName, what: &str) {
        if !self.services.contains(service) {
            self.add(service, what);
        }
    }

    /// Adds the lines that would not repeat the words of a listed problem, whatever those words are.
    fn add_unless_quoted(&mut self, mut lines: Vec<String>) {
        lines.retain(|line| !self.lines.iter().any(|listed| listed.ends_with(line)));
        self.lines.extend(lines);
    }
}

fn service_problem(ServiceReport { status, .. }: &ServiceReport) -> Option<&str> {
    match &status.problem {
        Some(problem) => Some(&problem.what),
        None if status.stalled => Some("the guest is paused because its disk cannot be read or written"),
        None if status.snapshot_late => Some("snapshots are overdue"),
        None if status.server.is_none() => Some("there is no primary"),
        None => None,
    }
}

fn peer_problem(peer: &PeerView) -> Option<&str> {
    match &peer.obstacle {
        Some(obstacle) => Some(obstacle),
        None if peer.shut_out.is_some() => Some("is banned for violating the protocol"),
        None if !peer.reachable => Some("is unreachable"),
        None if peer.fails_audits => Some("fails audits"),
        None => None,
    }
}
