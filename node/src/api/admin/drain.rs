//! The routes that drain a node and undo that.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{NodeId, ServiceName};

use super::catch_up::wait_for_peers;
use super::move_service::find;
use super::state::AdminState;
use crate::exit;
use crate::failure::Failure;
use crate::hosting::drain::Objection;
use crate::hosting::messages::{Answer, Question};
use crate::service::printable;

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
    wait_for_peers(&state).await;
    let (id, node) = find(&state, &call.node)?;
    is_drained(&state, id, Question::Report).await?;
    let mut lasting = objections(&state, id).await?;
    lasting.retain(|_, objection| objection.is_lasting());
    if !lasting.is_empty() {
        let what = format!("cannot drain {node}: {}", describe(&lasting).join("; "));
        return Err(Failure::new(exit::BUSY, what).with_hint(
            "nothing was changed; `snapctl status` shows which nodes are unreachable, drained or not ready",
        ));
    }
    is_drained(&state, id, Question::SetDrained(true)).await?;
    progress(state, call).await
}

pub(super) async fn progress(state: Arc<AdminState>, call: DrainCall) -> Result<Draining, Failure> {
    let (id, node) = find(&state, &call.node)?;
    let drained = is_drained(&state, id, Question::Report).await?;
    let waits_for =
        objections(&state, id).await.map_or_else(|failure| vec![failure.error], |all| describe(&all));
    Ok(Draining { node, drained, waits_for })
}

pub(super) async fn undrain(state: Arc<AdminState>, call: DrainCall) -> Result<Draining, Failure> {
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
        Answer::Untrusted | Answer::Objections(_) => {
            let what =
                format!("{} is a public entry node, whose clients have no other way in", state.name_of(node));
            Err(Failure::new(exit::USAGE, what))
        }
    }
}

/// Asks all nodes what keeps one of them from being switched off, and returns the gravest objection of each service.
async fn objections(state: &AdminState, node: NodeId) -> Result<BTreeMap<ServiceName, Objection>, Failure> {
    state.hosting.collect_reports(&state.cluster).await;
    let mut drained = state.hosting.drained(&state.cluster);
    // A node that cannot be asked may be drained too.
    drained.extend(state.cluster.peers().iter().filter(|it| !it.reachable).map(|it| it.peer.id));
    let question = Question::Objections { node, drained };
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
            Answer::Untrusted | Answer::Report(_) => {}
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
