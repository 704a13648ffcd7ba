//! The routes of the admin API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Query, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::de::DeserializeOwned;
use sustain_gossip::LineView;
use sustain_proto::human::counted;
use sustain_proto::{Forks, NodeId, ServiceName};
use sustain_store::{NoProgress, Pace, ServiceKeys, VerifyReport};

use super::catch_up::before_push;
use super::gather;
pub(crate) use super::state::AdminState;
use super::types::{
    EventsQuery, LogEntry, NodeStatus, PeerView, PushCall, RemovedView, ServiceCall, ShutOutView,
};
use super::{copy, health, losses, membership, move_service, resolve, upkeep};
use crate::events::NodeEvent;
use crate::exit;
use crate::limits;
use crate::ops::log::{self, Listed};
use crate::ops::operations::{self, CallerView, Failure, PushFiles, PushOutput, RegionFile};
use crate::ops::verify::{self, VerifyCall};
use crate::replica::retain::retain_files;
use crate::service::{DrillReport, ServiceStatus};

pub(super) type Shared = State<Arc<AdminState>>;
pub(super) type ApiResult<T> = Result<Json<T>, Failure>;

/// All routes.
pub(super) fn router(state: Arc<AdminState>) -> Router {
    Router::new()
        .route("/v1/status", get(health::status))
        .route("/v1/events", get(events))
        .route("/v1/push", post(push))
        .route("/v1/gather", post(gather::gather).get(gather::progress))
        .route("/v1/rebase", post(upkeep::rebase))
        .route("/v1/gc", post(upkeep::gc))
        .route("/v1/pin", post(upkeep::pin))
        .route("/v1/unpin", post(upkeep::unpin))
        .route("/v1/pins", get(upkeep::pins))
        .route("/v1/keys", get(keys))
        .route("/v1/invite", post(membership::invite))
        .route("/v1/remove", post(membership::remove))
        .route("/v1/move", post(move_service::move_service))
        .route("/v1/copy", post(copy::copy))
        .route("/v1/resolve", post(resolve::resolve))
        .route("/v1/drill", post(drill))
        .route("/v1/declare-lost", post(losses::declare))
        .route("/v1/log", get(log))
        .route("/v1/verify", post(verify))
        .route("/v1/upgrade", post(super::upgrade::upgrade))
        .merge(super::lifecycle::routes())
        .merge(super::access::routes())
        .merge(super::doctor::routes())
        .merge(super::secrets::routes())
        .merge(super::services::routes())
        .layer(DefaultBodyLimit::max(limits::ADMIN_BODY_BYTES_MAX))
        .with_state(state)
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = match self.exit_code {
            exit::USAGE => StatusCode::BAD_REQUEST,
            exit::NOT_FOUND => StatusCode::NOT_FOUND,
            exit::BUSY => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, Json(self)).into_response()
    }
}

/// A JSON request body. A malformed one is a usage error.
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let parsed = Json::from_request(request, state).await;
        parsed.map(|Json(call)| Self(call)).map_err(|error| Failure::new(exit::USAGE, error.body_text()))
    }
}

/// The parameters of a query string. Malformed ones are a usage error.
pub(super) struct Params<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let parsed = Query::from_request_parts(parts, state).await;
        parsed.map(|Query(call)| Self(call)).map_err(|error| Failure::new(exit::USAGE, error.body_text()))
    }
}

/// Runs `work` on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?
}

/// Runs an operation that changes pushed files, then updates the replication of the services that `changed` returns.
/// Both steps complete even if the caller disconnects.
pub(super) async fn change_files<T: Send + 'static>(
    state: &Arc<AdminState>,
    changed: impl FnOnce(&T) -> Vec<ServiceName> + Send + 'static,
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (state, runtime) = (state.clone(), tokio::runtime::Handle::current());
    blocking(move || {
        let done = work()?;
        for service in changed(&done) {
            runtime.block_on(retain_files(&state.cluster, &state.store, &service));
        }
        Ok(done)
    })
    .await
}

/// Retries for a limited time while the store is busy, for example because the node is pruning an old generation.
pub(super) fn retry_while_busy<T>(mut work: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let began = std::time::Instant::now();
    loop {
        match work() {
            Err(failure) if failure.exit_code == exit::BUSY && began.elapsed() < limits::BUSY_PATIENCE => {
                std::thread::sleep(limits::BUSY_PAUSE);
            }
            outcome => return outcome,
        }
    }
}

/// The node's status, given those of its services.
pub(super) async fn node_status(state: &AdminState, services: Vec<ServiceStatus>) -> NodeStatus {
    let view = |peer: sustain_gossip::PeerStatus| PeerView {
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
    let mut peers = state.cluster.peers();
    peers.sort_by(|one, other| one.peer.name.cmp(&other.peer.name));
    let removed = state.cluster.removed().into_iter();
    let removed = removed.map(|(id, it)| RemovedView { id, name: it.name, by: it.by });
    let mut address = state.cluster.local_address();
    if let Some(ip) =
        state.cluster.client_address(state.cluster.node_id()).filter(|_| address.ip().is_unspecified())
    {
        address.set_ip(ip);
    }
    NodeStatus {
        cluster: state.config.cluster.clone(),
        name: state.config.name.clone(),
        id: state.cluster.node_id(),
        address: address.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        domain: state.config.own().map(|own| own.domain.clone()).unwrap_or_default(),
        peers: peers.into_iter().map(view).collect(),
        removed: removed.collect(),
        keeping: state.cluster.keeping().await,
        services,
        scrub: state.scrub.status(state.config.scrub.enabled, &state.store),
    }
}

async fn events(State(state): Shared, Params(call): Params<EventsQuery>) -> ApiResult<Vec<NodeEvent>> {
    let timeout = Duration::from_millis(call.wait_ms).min(limits::EVENTS_WAIT_MAX);
    Ok(Json(state.events.wait_after(call.after, timeout).await))
}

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

async fn push(
    State(state): Shared,
    view: Result<Params<CallerView>, Failure>,
    Body(call): Body<PushCall>,
) -> ApiResult<PushOutput> {
    let hint = "push files under another service name";
    reject_configured_service(&state, &call.service, "takes its snapshots", hint)?;
    let (Params(view), regions) = (view?, call.regions.clone());
    blocking(move || view.check(regions.iter().flat_map(RegionFile::paths))).await?;
    let (store, service) = (state.store.clone(), call.service.clone());
    let lineage = before_push(&state, &service).await;
    let caller = gather::Call::begin(&state.gathers, None);
    let watch = caller.watch.clone();
    let push = move || {
        let files =
            PushFiles { service: &call.service, regions: &call.regions, since: call.since.as_deref() };
        operations::push(&store, &files, &lineage, &*watch)
    };
    change_files(&state, |_| vec![service], || retry_while_busy(push)).await.map(Json)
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
    let lost = |line: &&LineView| !peers.iter().any(|peer| peer.peer.id == line.server && peer.reachable);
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

async fn log(State(state): Shared, Params(call): Params<ServiceCall>) -> ApiResult<Vec<LogEntry>> {
    let (store, node) = (state.store.clone(), state.cluster.node_id());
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
    Ok(Json(list.into_iter().map(entry).collect()))
}

async fn keys(State(state): Shared) -> ApiResult<Vec<ServiceKeys>> {
    let store = state.store.clone();
    blocking(move || Ok(store.all_keys())).await.map(Json)
}

/// Verifies the store while services keep running. Other nodes then resend quarantined packs.
async fn verify(State(state): Shared, Body(call): Body<VerifyCall>) -> ApiResult<VerifyReport> {
    let store = state.store.clone();
    blocking(move || verify::verify(&store, &call, Pace::Behind, &NoProgress)).await.map(Json)
}

/// Runs a drill: a trial restore of a service's newest durable snapshot on this node.
async fn drill(State(state): Shared, Body(call): Body<ServiceCall>) -> ApiResult<DrillReport> {
    let ServiceCall { service } = call;
    let report = state.handle_of(&service)?.drill().await;
    report.map(Json).map_err(|reason| {
        Failure::new(exit::BUSY, format!("cannot drill {service}: {reason}"))
            .with_hint("`snapctl status --verbose` shows the primary and the newest durable snapshot")
    })
}
