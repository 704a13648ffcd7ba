//! The status page: its files, which are embedded, and the data that it polls.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use sustain_gossip::PeerStatus;
use sustain_proto::human::Size;
use sustain_proto::{NodeId, ServiceName};

use super::probes::unresponsive;
use crate::api::admin::AdminState;
use crate::api::monitor::history::{Range, Series};
use crate::api::monitor::overview::{self, Protocol};
use crate::api::monitor::restore_points::RestorePoint;
use crate::api::monitor::timeline::Timeline;
use crate::api::monitor::{Board, Failover, Finding, Tracked, Verdict, graph};
use crate::archive::ArchiveReport;
use crate::hosting::usage::{ServiceUsage, Usage};
use crate::service::application::Application;
use crate::service::service_health::{ServiceHealth, StandbyHealth};

/// The path, media type and contents of each file.
const FILES: [(&str, &str, &str); 4] = [
    ("/", "text/html; charset=utf-8", include_str!("index.html")),
    ("/page/script.js", "text/javascript; charset=utf-8", include_str!("script.js")),
    ("/page/style.css", "text/css; charset=utf-8", include_str!("style.css")),
    ("/page/icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// The most nodes that are listed. Unreachable ones are listed first.
const NODES_MAX: usize = 48;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    FILES.into_iter().fold(Router::new().route("/page/data", get(data)), |routes, (path, kind, contents)| {
        routes.route(path, get(async move || ([(CONTENT_TYPE, kind)], contents)))
    })
}

#[derive(Deserialize)]
struct Selection {
    /// The service to show in detail. By default, or if it is gone, that is the most urgent one.
    service: Option<String>,
    #[serde(default)]
    range: Range,
}

#[derive(Serialize)]
struct Data<'a> {
    cluster: &'a str,
    node: &'a str,
    /// The most urgent first.
    services: Vec<Service<'a>>,
    stored: &'a [ServiceName],
    findings: &'a [Finding],
    /// The description, the bytes done and the size of each large transfer.
    transfers: Vec<(String, u64, u64)>,
    /// What this node uses, in words.
    usage: Option<String>,
    /// The node that holds the cluster's address.
    address_holder: Option<String>,
    members: usize,
    reachable: usize,
    nodes: Vec<Node<'a>>,
    detail: Option<Detail<'a>>,
    events: &'a Timeline,
}

#[derive(Serialize)]
struct Service<'a> {
    #[serde(flatten)]
    verdict: &'a Verdict,
    primary: Option<&'a str>,
    is_sync: bool,
    is_disk_only: bool,
    lag_ms: Option<u64>,
    durable_seq: Option<u64>,
    ports: Vec<PublicPort>,
    last_failover: Option<&'a Failover>,
    traffic: Option<String>,
    cost: Option<String>,
    advice: Option<String>,
    application: Option<Application>,
    /// What the service uses on this node, in words.
    usage: Option<String>,
    /// Whether this node has an archive, and the time since that last had the newest snapshot.
    has_archive: bool,
    backup_age_ms: Option<u64>,
    /// The first name by which the service's shared ports lead to it.
    hostname: Option<String>,
}

/// A port without its address, because the page needs no authentication.
#[derive(Serialize)]
struct PublicPort {
    protocol: Protocol,
    host_port: u16,
    guest_port: u16,
    is_shared: bool,
}

/// A restore point without the names of its pins, because the page needs no authentication.
#[derive(Serialize)]
struct PublicRestorePoint {
    time_ms: u64,
    snapshot: String,
    is_pinned: bool,
}

#[derive(Serialize)]
struct Node<'a> {
    name: &'a str,
    domain: &'a str,
    is_own: bool,
    is_reachable: bool,
    /// The time since a peer became reachable or unreachable.
    for_ms: u64,
    rtt_ms: Option<u64>,
    /// Its role for the selected service.
    role: Option<&'static str>,
}

#[derive(Serialize)]
struct Detail<'a> {
    service: &'a ServiceName,
    history: Series,
    branches: Vec<graph::Row>,
    restore_points: Option<Vec<PublicRestorePoint>>,
}

async fn data(State(state): State<Arc<AdminState>>, Query(selection): Query<Selection>) -> Response {
    let mut peers = state.cluster.peers();
    peers.sort_by_key(|status| status.reachable);
    let respond = |board: &Board| Json(assemble(&state, board, &peers, &selection)).into_response();
    state.monitor.read(respond).unwrap_or_else(|| unresponsive().into_response())
}

fn assemble<'a>(
    state: &'a AdminState,
    board: &'a Board,
    peers: &'a [PeerStatus],
    selection: &Selection,
) -> Data<'a> {
    let mut all: Vec<&Tracked> = board.services.values().collect();
    all.sort_by_key(|tracked| std::cmp::Reverse(tracked.verdict.safety));
    let named = all.iter().find(|one| Some(one.verdict.service.as_str()) == selection.service.as_deref());
    let selected = named.or(all.first()).copied();
    let service_health = selected.and_then(|tracked| tracked.service_health.as_deref());
    let own = Node {
        name: &state.config.name,
        domain: state.config.own().map_or("", |own| &own.domain),
        is_own: true,
        is_reachable: true,
        for_ms: 0,
        rtt_ms: None,
        role: service_health.map(|service_health| role(service_health, state.cluster.node_id())),
    };
    let others = peers.iter().map(|PeerStatus { peer, reachable, for_ms, rtt_ms, .. }| Node {
        name: &peer.name,
        domain: &peer.domain,
        is_own: false,
        is_reachable: *reachable,
        for_ms: *for_ms,
        rtt_ms: *rtt_ms,
        role: service_health.map(|service_health| role(service_health, peer.id)),
    });
    let mut nodes: Vec<Node<'_>> = std::iter::once(own).chain(others).take(NODES_MAX).collect();
    nodes.sort_by_key(|node| node.name);
    let archive = state.archiver.report();
    Data {
        usage: board.usage.as_deref().map(describe_usage),
        address_holder: state.monitor.address.lock().as_ref().and_then(|report| report.holder.clone()),
        cluster: &state.config.cluster,
        node: &state.config.name,
        services: all.into_iter().map(|tracked| service(state, board, archive.as_ref(), tracked)).collect(),
        stored: &board.stored,
        findings: &board.findings,
        transfers: board.transfers.iter().map(|it| (it.to_string(), it.bytes_done, it.bytes_total)).collect(),
        members: peers.len() + 1,
        reachable: peers.iter().filter(|peer| peer.reachable).count() + 1,
        nodes,
        detail: selected.map(|tracked| Detail {
            service: &tracked.verdict.service,
            history: tracked.history.series(selection.range),
            branches: service_health.map(graph::of).unwrap_or_default(),
            restore_points: restore_points(board, &tracked.verdict.service),
        }),
        events: &board.timeline,
    }
}

fn restore_points(board: &Board, service: &ServiceName) -> Option<Vec<PublicRestorePoint>> {
    let public = |point: &RestorePoint| PublicRestorePoint {
        time_ms: point.time_ms,
        snapshot: point.snapshot.short(),
        is_pinned: !point.pins.is_empty(),
    };
    Some(board.restore_points.get(service)?.iter().map(public).collect())
}

fn describe_usage(usage: &Usage) -> String {
    let free = usage.disk_free_bytes.map(|bytes| format!(", with {} free", Size(bytes))).unwrap_or_default();
    format!("{} of memory and {} of disk{free}", Size(usage.memory_bytes), Size(usage.disk_bytes))
}

fn describe_service_usage(usage: &ServiceUsage) -> String {
    let history = Size(usage.space.history_bytes);
    format!(
        "{} of memory, and {} of disk with {history} of history",
        Size(usage.memory_bytes),
        Size(usage.disk_bytes())
    )
}

fn service<'a>(
    state: &AdminState,
    board: &Board,
    archive: Option<&ArchiveReport>,
    tracked: &'a Tracked,
) -> Service<'a> {
    let name = &tracked.verdict.service;
    let archived = archive.and_then(|archive| archive.services.iter().find(|it| it.service == *name));
    let hostnames = state.settings_of(name).map(|it| it.hostnames.clone()).unwrap_or_default();
    let ports = overview::ports(state, name).into_iter().map(|port| PublicPort {
        protocol: port.protocol,
        host_port: port.listen.port(),
        guest_port: port.guest_port,
        is_shared: port.is_shared,
    });
    let service_health = tracked.service_health.as_ref();
    let primary = service_health
        .and_then(|service_health| service_health.primary.as_ref())
        .filter(|primary| primary.is_established);
    let replication = service_health.map(|service_health| service_health.replication).unwrap_or_default();
    let cost = overview::cost(state, tracked);
    Service {
        verdict: &tracked.verdict,
        usage: board.usage.as_ref().and_then(|usage| usage.services.get(name)).map(describe_service_usage),
        has_archive: archive.is_some(),
        backup_age_ms: archived.and_then(|it| it.age_ms),
        hostname: hostnames.iter().map(ToString::to_string).find(|name| !name.contains('*')),
        primary: primary.map(|primary| primary.name.as_str()),
        is_sync: service_health.is_some_and(|service_health| service_health.has_log()),
        is_disk_only: service_health.is_some_and(|service_health| service_health.is_disk_only),
        lag_ms: replication.lag_ms.max(replication.peak_lag_ms),
        durable_seq: replication.durable.map(|(seq, _)| seq),
        ports: ports.collect(),
        last_failover: tracked.last_failover.as_ref(),
        traffic: tracked.traffic().map(|traffic| traffic.to_string()),
        cost: cost.as_ref().map(ToString::to_string),
        advice: cost.and_then(|cost| cost.advice),
        application: service_health
            .and_then(|service_health| service_health.docker.as_ref())
            .map(Application::from),
    }
}

fn role(service_health: &ServiceHealth, node: NodeId) -> &'static str {
    let primary = service_health.primary.as_ref().filter(|primary| primary.term.node == node);
    let standby = service_health
        .standbys
        .iter()
        .find(|(id, ..)| *id == node)
        .map(|(.., standby_health)| *standby_health);
    match (primary.map(|primary| primary.is_established), standby) {
        (Some(true), _) => "primary",
        (Some(false), _) => "taking-over",
        (None, Some(StandbyHealth::Ready)) => "standby",
        (None, Some(StandbyHealth::Unfit | StandbyHealth::Unproven)) => "unfit",
        (None, Some(StandbyHealth::Unreachable | StandbyHealth::SwitchedOff)) => "absent",
        (None, None) => "storage",
    }
}
