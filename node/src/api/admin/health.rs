//! The fields of `/v1/status` that cannot be added to the released [`NodeStatus`].

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sustain_proto::ServiceName;

use super::paths::{PeerPath, peer_paths};
use super::routes::{AdminState, ApiResult, Params, Shared, node_status};
use super::types::NodeStatus;
use crate::api::monitor::overview::Overview;
use crate::api::monitor::restore_points::{self, RestorePoints};
use crate::api::monitor::{self, Sample, Transfer, Verdict};
use crate::definitions;
use crate::exit;
use crate::failure::Failure;
use crate::service::ServiceHealth;

/// Deserializes from the same JSON object as [`NodeStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeHealth {
    /// Everything that needs the operator's attention; none if the daemon is too old to report that.
    pub problems: Option<Vec<String>>,
    /// The services, in the order of [`NodeStatus::services`].
    pub services: Vec<ServiceHealth>,
    /// Whether each service is safe, sorted by name; empty if the daemon is too old to report that.
    #[serde(default)]
    pub verdicts: Vec<Verdict>,
    /// The first copies and other large transfers that are in progress.
    #[serde(default)]
    pub transfers: Vec<Transfer>,
    /// The format of the node's store; none if the daemon is too old to report that.
    pub store_format: Option<u16>,
    /// The path to each peer, in the order of [`NodeStatus::peers`].
    #[serde(default)]
    pub peers: Vec<PeerPath>,
    /// The relays whose loss would split the cluster.
    #[serde(default)]
    pub path_warnings: Vec<String>,
}

/// The node's status and health, and the vitals on which its verdicts are based.
pub(crate) async fn node_vitals(state: &AdminState) -> (NodeStatus, NodeHealth, Vec<Sample>) {
    let mut reports = Vec::new();
    for service in state.services() {
        reports.extend(service.report().await);
    }
    let (statuses, services) = reports.into_iter().unzip();
    let status = node_status(state, statuses).await;
    let mut problems = problems(&status);
    let mut duplicates = state.cluster.duplicate_identities();
    duplicates.retain(|what| !problems.iter().any(|listed| listed.ends_with(what)));
    problems.extend(duplicates);
    problems.extend(state.node_problems().into_iter().map(|(service, what)| format!("{service}: {what}")));
    let samples = monitor::sample(state).await;
    for sample in samples.values().flatten().filter(|sample| sample.lacks_spare_voter()) {
        let what = "the loss of one more voter would leave its log without a majority";
        add_first_problem(&mut problems, &sample.service, what);
    }
    // A rolling upgrade goes on to the next node as soon as this one has no problems.
    for definition in state.definitions.list() {
        let is_wanted = definition.has_key && definition.state == definitions::State::Active;
        if is_wanted && !status.services.iter().any(|listed| listed.service == definition.name) {
            add_first_problem(&mut problems, &definition.name, "this node has not started it yet");
        }
    }
    let verdicts =
        samples.iter().map(|(service, vitals)| monitor::assess(service, vitals.as_ref())).collect();
    let transfers = monitor::transfers(state, status.keeping.as_ref()).await;
    let store_format = Some(crate::ops::upgrade::number(state.store.format()));
    let peers = peer_paths(&state.cluster, status.peers.iter().map(|peer| peer.id));
    let (problems, path_warnings) = (Some(problems), state.cluster.relay_warnings());
    let health = NodeHealth { problems, services, verdicts, transfers, store_format, peers, path_warnings };
    (status, health, samples.into_values().flatten().collect())
}

/// Adds a problem of a service, unless the list has one that may explain it.
fn add_first_problem(problems: &mut Vec<String>, service: &ServiceName, what: &str) {
    let subject = format!("{service}: ");
    if !problems.iter().any(|problem| problem.starts_with(&subject)) {
        problems.push(subject + what);
    }
}

#[derive(Deserialize)]
pub(super) struct StatusQuery {
    /// Whether to list the restore points. That reads the store, which callers that poll the status should avoid.
    #[serde(default)]
    restore_points: bool,
}

#[derive(Serialize)]
struct Overviews {
    /// The services, in the order of [`NodeStatus::services`].
    services: Vec<Overview>,
}

pub(super) async fn status(State(state): Shared, Params(query): Params<StatusQuery>) -> ApiResult<Value> {
    let mut points =
        if query.restore_points { restore_points::list(&state).await } else { RestorePoints::new() };
    let (status, health, _) = node_vitals(&state).await;
    let names = status.services.iter().map(|listed| &listed.service);
    let services = names.map(|name| Overview::new(&state, name, points.remove(name))).collect();
    let failed = |error: serde_json::Error| Failure::new(exit::FAILURE, error.to_string());
    let mut all = serde_json::to_value(status).map_err(failed)?;
    overlay(&mut all, serde_json::to_value(health).map_err(failed)?);
    overlay(&mut all, serde_json::to_value(Overviews { services }).map_err(failed)?);
    Ok(Json(all))
}

/// Adds the fields of `more` to `value`, element by element in arrays.
fn overlay(value: &mut Value, more: Value) {
    match (value, more) {
        (Value::Object(fields), Value::Object(more)) => {
            more.into_iter()
                .for_each(|(name, more)| overlay(fields.entry(name).or_insert(Value::Null), more));
        }
        (Value::Array(elements), Value::Array(more)) => {
            elements.iter_mut().zip(more).for_each(|(one, more)| overlay(one, more))
        }
        (value, more) => *value = more,
    }
}

fn problems(status: &NodeStatus) -> Vec<String> {
    let mut all = Vec::new();
    for service in &status.services {
        let states = [
            (service.stalled, "the guest is paused because its disk cannot be read or written"),
            (service.snapshot_late, "snapshots are overdue"),
            (service.server.is_none(), "there is no primary"),
        ];
        let state = states.into_iter().find_map(|(is_so, what)| is_so.then_some(what));
        let what = service.problem.as_ref().map(|problem| problem.what.as_str()).or(state);
        all.extend(what.map(|what| format!("{}: {what}", service.service)));
    }
    for peer in &status.peers {
        let states = [
            (peer.shut_out.is_some(), "is banned for violating the protocol"),
            (!peer.reachable, "is unreachable"),
            (peer.fails_audits, "fails audits"),
        ];
        let what =
            peer.obstacle.as_deref().or(states.into_iter().find_map(|(is_so, what)| is_so.then_some(what)));
        all.extend(what.map(|what| format!("{} {what}", peer.name)));
    }
    if let Some(keeping) = &status.keeping {
        all.extend(keeping.trouble.iter().map(|why| format!("this node cannot store replicas: {why}")));
        let unavailable = keeping.given_by_nobody.keys();
        all.extend(
            unavailable.map(|service| format!("{service}: no reachable node supplies some of its packs")),
        );
    }
    all.extend(
        status.scrub.bad.iter().map(|bad| format!("pack {} is damaged: {}", bad.id.short(), bad.reason)),
    );
    all
}
