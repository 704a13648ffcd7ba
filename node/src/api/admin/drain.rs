//! The routes that drain a node and undo that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sustain_proto::{NodeId, ServiceName};

use super::catch_up::wait_for_peers;
use super::membership::require_secret;
use super::move_service::find;
use super::state::AdminState;
use crate::definitions::{Definition, State};
use crate::exit;
use crate::failure::Failure;
use crate::hosting::drain::Objection;
use crate::hosting::messages::{Answer, Question};
use crate::service::printable;

const REFUSAL_HINT: &str =
    "nothing was changed; `snapctl status` shows which nodes are unreachable, drained or not ready";

/// How long a drain waits for a concurrent one to yield, and how often it looks.
const RACE_PATIENCE: Duration = Duration::from_secs(3);
const RACE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request about the draining of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainCall {
    /// The node's name, or a prefix of its ID.
    pub node: String,
}

/// How far a node is drained.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Draining {
    /// The node's name.
    pub node: String,
    /// Whether services keep away from it.
    pub drained: bool,
    /// The reasons why a drained machine cannot be switched off yet.
    pub waits_for: Vec<String>,
}

pub(super) async fn drain(state: Arc<AdminState>, call: DrainCall) -> Result<Draining, Failure> {
    require_secret(&state, "drain nodes")?;
    wait_for_peers(&state).await;
    let (id, node) = find(&state, &call.node)?;
    let was_drained = is_drained(&state, id, Question::Report).await?;
    let before = drained_or_absent(&state).await?;
    let mut lasting = lasting_objections(&state, id, before.clone()).await?;
    if lasting.is_empty() && !was_drained {
        is_drained(&state, id, Question::SetDrained(true)).await?;
        // The progress shows why the other nodes cannot be asked.
        lasting = objections_after_race(&state, id, &before).await.unwrap_or_default();
        if !lasting.is_empty() {
            is_drained(&state, id, Question::SetDrained(false)).await?;
        }
    }
    if !lasting.is_empty() {
        let what = format!("cannot drain {node}: {}", lasting.join("; "));
        return Err(Failure::new(exit::BUSY, what).with_hint(REFUSAL_HINT));
    }
    progress(state, call).await
}

/// Describes the objections against switching `node` off that do not pass by themselves.
async fn lasting_objections(
    state: &AdminState,
    node: NodeId,
    gone: Vec<NodeId>,
) -> Result<Vec<String>, Failure> {
    let mut all = objections(state, node, gone).await?;
    all.retain(|_, objection| objection.is_lasting());
    Ok(describe(&all))
}

/// Returns the lasting objections against a node that has just been drained, because another one was drained at the
/// same time. Of two such commands at least one sees the other. The one for the greater ID yields first.
async fn objections_after_race(
    state: &AdminState,
    node: NodeId,
    before: &[NodeId],
) -> Result<Vec<String>, Failure> {
    let deadline = Instant::now() + RACE_PATIENCE;
    loop {
        let gone = drained_or_absent(state).await?;
        let rivals = gone.iter().filter(|other| **other != node && !before.contains(other));
        let Some(least) = rivals.min().copied() else { return Ok(Vec::new()) };
        let lasting = lasting_objections(state, node, gone).await?;
        if lasting.is_empty() || least < node || Instant::now() >= deadline {
            return Ok(lasting);
        }
        tokio::time::sleep(RACE_POLL_INTERVAL).await;
    }
}

pub(super) async fn progress(state: Arc<AdminState>, call: DrainCall) -> Result<Draining, Failure> {
    require_secret(&state, "drain nodes")?;
    let (id, node) = find(&state, &call.node)?;
    let drained = is_drained(&state, id, Question::Report).await?;
    let all = async { objections(&state, id, drained_or_absent(&state).await?).await };
    let waits_for = all.await.map_or_else(|failure| vec![failure.error], |all| describe(&all));
    Ok(Draining { node, drained, waits_for })
}

pub(super) async fn undrain(state: Arc<AdminState>, call: DrainCall) -> Result<Draining, Failure> {
    require_secret(&state, "undrain nodes")?;
    wait_for_peers(&state).await;
    let (id, node) = find(&state, &call.node)?;
    let drained = is_drained(&state, id, Question::SetDrained(false)).await?;
    Ok(Draining { node, drained, waits_for: Vec::new() })
}

/// Asks a node a question that it answers with its report, and returns whether the node is drained.
pub(super) async fn is_drained(
    state: &AdminState,
    node: NodeId,
    question: Question,
) -> Result<bool, Failure> {
    match state.hosting.clone().ask(state.cluster.clone(), node, question).await {
        Answer::Report(report) => Ok(report.is_drained),
        Answer::Failed(why) => Err(unanswered(state, node, &why)),
        Answer::Untrusted
        | Answer::Objections(_)
        | Answer::Offer { .. }
        | Answer::Role(_)
        | Answer::Passes(_)
        | Answer::Noted
        | Answer::Fitness(_)
        | Answer::Usage(_) => Err(unanswered(state, node, "its reply is no report")),
    }
}

/// Lists the nodes that may be switched off already. Fails if only such nodes could tell what a service needs.
async fn drained_or_absent(state: &AdminState) -> Result<Vec<NodeId>, Failure> {
    let mut absent: Vec<NodeId> = state.cluster.peers().iter().map(|status| status.peer.id).collect();
    let mut drained = Vec::new();
    let mut services = BTreeSet::new();
    for (member, answer) in state.hosting.ask_all(&state.cluster, &Question::Report).await {
        absent.retain(|node| *node != member);
        match answer {
            Answer::Report(report) => {
                if report.is_drained {
                    drained.push(member);
                }
                services.extend(report.needs.into_keys());
            }
            Answer::Failed(why) => return Err(unanswered(state, member, &why)),
            Answer::Untrusted
            | Answer::Objections(_)
            | Answer::Offer { .. }
            | Answer::Role(_)
            | Answer::Passes(_)
            | Answer::Noted
            | Answer::Fitness(_)
            | Answer::Usage(_) => {}
        }
    }
    let is_unheard = |it: &Definition| it.state == State::Active && !services.contains(&it.name);
    let unheard = state.definitions.list().into_iter().find(is_unheard);
    if !absent.is_empty() && (unheard.is_some() || services.is_empty()) {
        let service = unheard.map_or_else(|| "any service".to_owned(), |it| it.name.to_string());
        let what = format!("no reachable node can run {service}, so it is unknown which nodes are needed");
        return Err(Failure::new(exit::BUSY, what).with_hint(REFUSAL_HINT));
    }
    drained.extend(absent);
    Ok(drained)
}

/// Asks all nodes what keeps one of them from being switched off, and returns the gravest objection of each service.
async fn objections(
    state: &AdminState,
    node: NodeId,
    gone: Vec<NodeId>,
) -> Result<BTreeMap<ServiceName, Objection>, Failure> {
    let question = Question::Objections { node, drained: gone };
    let mut gravest = BTreeMap::new();
    for (member, answer) in state.hosting.ask_all(&state.cluster, &question).await {
        match answer {
            Answer::Objections(all) => {
                for (service, objection) in all {
                    let known = gravest.entry(service).or_insert(objection);
                    *known = objection.min(*known);
                }
            }
            Answer::Failed(why) => return Err(unanswered(state, member, &why)),
            Answer::Untrusted
            | Answer::Report(_)
            | Answer::Offer { .. }
            | Answer::Role(_)
            | Answer::Passes(_)
            | Answer::Noted
            | Answer::Fitness(_)
            | Answer::Usage(_) => {}
        }
    }
    Ok(gravest)
}

fn describe(objections: &BTreeMap<ServiceName, Objection>) -> Vec<String> {
    objections.iter().map(|(service, objection)| format!("{service} {}", objection.words())).collect()
}

fn unanswered(state: &AdminState, node: NodeId, why: &str) -> Failure {
    Failure::new(
        exit::UNREACHABLE,
        format!("the request to {} has failed: {}", state.name_of(node), printable(why)),
    )
    .with_hint("start or upgrade that node; `snapctl status` shows the reachable nodes")
}
