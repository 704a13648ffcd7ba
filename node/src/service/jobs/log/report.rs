//! Explains why a synchronous service has no primary, or why its output waits.

use sustain_log::{NoQuorum, VoterStatus};
use sustain_proto::NodeId;

use crate::service::jobs::Context;

fn names(cx: &Context, nodes: &[NodeId]) -> String {
    nodes.iter().map(|node| cx.names.of(node)).collect::<Vec<_>>().join(", ")
}

fn force(cx: &Context) -> String {
    let service = &cx.service;
    format!(
        "`snapctl service take-over {service} --accept-data-loss` continues, and may lose acknowledged writes"
    )
}

pub(super) fn no_quorum(cx: &Context, why: &NoQuorum) -> String {
    match why {
        NoQuorum::Members => "a majority of the nodes must answer before its log can be used".to_owned(),
        NoQuorum::Voters { voters, silent, lost } => {
            let mut what = format!("its log needs a majority of the voters {}", names(cx, voters));
            if !silent.is_empty() {
                what += &format!("; no answer from {}", names(cx, silent));
            }
            if !lost.is_empty() {
                what += &format!("; removed, or without their log: {}; {}", names(cx, lost), force(cx));
            }
            what
        }
        NoQuorum::NoLog(silent) => {
            format!("no node that answers has its log, but {} may have it; {}", names(cx, silent), force(cx))
        }
        NoQuorum::NoSnapshot => {
            format!("no node that answers has a snapshot that its log continues; {}", force(cx))
        }
    }
}

/// Why a node that was away may not take over from `primary`.
pub(super) fn stale(cx: &Context, primary: NodeId) -> String {
    let name = cx.names.of(&primary);
    if !cx.peers.contains(&primary) {
        return format!("the witness knows of newer data than any member that answers has; {}", force(cx));
    }
    format!(
        "the witness knows that {name} has newer data than any node that answers; start {name}, or if it is gone for \
         good, {}",
        force(cx)
    )
}

/// Why a primary commits nothing, if too few of its voters follow the log.
pub(super) fn too_few_voters(cx: &Context, voters: &[VoterStatus]) -> Option<String> {
    let describe =
        |voter: &VoterStatus| Some(format!("{}: {}", cx.names.of(&voter.node), voter.obstacle.as_ref()?));
    let obstacles: Vec<String> = voters.iter().filter_map(describe).collect();
    let following = voters.len() - obstacles.len();
    let mut what = format!(
        "there is no quorum: {following} of {} voters follow the log, and a majority must ({})",
        voters.len(),
        obstacles.join("; ")
    );
    if 2 * voters.iter().filter(|voter| voter.is_lost).count() >= voters.len() {
        what += &format!("; {}", force(cx));
    }
    (2 * following <= voters.len()).then_some(what)
}
