//! Requests to peers on behalf of the state machine. The replies arrive in the driver's inbox.

use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::branches::PeerAnswer;
use sustain_failover::handover::target::withdrawal;
use sustain_failover::{Input, Machine};
use sustain_gossip::ErrorKind;
use sustain_log::Position;
use sustain_proto::wire::{BranchReport, Call, Cursor, Reply, Request, Response};
use sustain_proto::{NodeId, Term, TermOrigin};
use tokio_util::task::TaskTracker;

use super::Context;
use crate::limits;
use crate::service::command::{Answer, Command};
use crate::service::types::{Addendum, Notes};

/// Asks every peer for its ballot.
pub(crate) fn poll(cx: &Context, machine: &Machine, round: u64, lost: Option<Term>) {
    let timeout = Duration::from_millis(cx.timing.poll_ms);
    for peer in cx.peers.iter().copied() {
        let (cluster, inbox) = (cx.cluster.clone(), cx.inbox.clone());
        let request = Request::Poll { service: cx.service.clone(), lost };
        // The count needs the voter's run records as well.
        let view = view(cx, peer, machine.cursor(&peer), timeout);
        let needs_view =
            !machine.has_log() && !cx.unreadable_logs.get(&peer).is_some_and(|log| log.is_obsolete);
        cx.spawn(async move {
            let (is_viewed, response) = tokio::join!(view, cluster.request(peer, request, timeout));
            let ballot = match response {
                // A member without the service may be the only one that knows of a log which this node has missed.
                Ok(Response::Ballot(ballot)) if needs_view && !is_viewed && !ballot.able => None,
                Ok(Response::Ballot(ballot)) => Some(ballot),
                Err(error) if error.kind() == ErrorKind::Refused => {
                    let _ = inbox.send(Command::Refused(peer)).await;
                    None
                }
                _ => None,
            };
            Some(Command::Input(Input::Ballot { from: peer, round, ballot }))
        });
    }
}

/// Announces to every peer that this node claims `term`.
pub(crate) fn claim(cx: &Context, term: Term, origin: Option<TermOrigin>) {
    let timeout = cx.request_timeout();
    for peer in cx.peers.iter().copied() {
        let (cluster, request) =
            (cx.cluster.clone(), Request::Claim { service: cx.service.clone(), term, origin });
        cx.spawn(async move {
            let Ok(Response::Claimed { greatest }) = cluster.request(peer, request, timeout).await else {
                return None;
            };
            Some(Command::Input(if greatest > term {
                Input::Claimed { term: greatest, origin: None }
            } else {
                Input::Acknowledged { from: peer, term }
            }))
        });
    }
}

/// Asks a peer for its view of the service's branches.
pub(crate) fn request_view(cx: &Context, peer: NodeId, cursor: Cursor) {
    cx.tasks.spawn(view(cx, peer, cursor, cx.request_timeout()));
}

/// Passes a peer's view to the driver. Returns whether the peer has said all that it knows.
fn view(cx: &Context, peer: NodeId, cursor: Cursor, timeout: Duration) -> impl Future<Output = bool> + use<> {
    let (cluster, inbox, service) = (cx.cluster.clone(), cx.inbox.clone(), cx.service.clone());
    async move {
        let reply = cluster.call(peer, service, Call::AnnotatedView(cursor), timeout).await;
        let (answer, addendum) = match reply {
            Ok(Reply::AnnotatedView(view, notes)) => {
                (PeerAnswer::View(view), Addendum::Notes(Notes::decode(&notes)))
            }
            Ok(Reply::LogEnd(term, index)) => {
                (PeerAnswer::StorageOnly, Addendum::LogEnd(Position { term, index }))
            }
            Ok(Reply::Refused(why)) => (PeerAnswer::StorageOnly, Addendum::UnreadableLog(why)),
            Ok(Reply::NoService) => (PeerAnswer::StorageOnly, Addendum::None),
            _ => return false,
        };
        let is_complete = !matches!(addendum, Addendum::UnreadableLog(_));
        inbox.send(Command::Viewed { from: peer, answer, addendum }).await.is_ok() && is_complete
    }
}

/// Asks a rival primary to decide which branch continues.
pub(crate) fn arbitrate(cx: &Context, rival: NodeId, report: BranchReport) {
    let (cluster, service) = (cx.cluster.clone(), cx.service.clone());
    let (attempt, timeout) = (report.attempt, cx.request_timeout());
    tracing::info!(%service, rival = cx.names.of(&rival), "comparing branches with another primary");
    cx.spawn(async move {
        match cluster.call(rival, service, Call::Arbitrate(report), timeout).await {
            Ok(Reply::Verdict(winner)) => Some(Command::Input(Input::Verdict { attempt, winner })),
            _ => None,
        }
    });
}

/// Asks a standby whether it can take over from `term`. If it agrees, the handover begins. The offer waits for
/// earlier `withdrawals`, which would cancel it if they arrived later.
pub(crate) fn offer_handover(
    cx: &Context,
    withdrawals: TaskTracker,
    to: NodeId,
    term: Term,
    answer: Answer<()>,
) {
    let request = Request::Favour { service: cx.service.clone(), term };
    let cluster = cx.cluster.clone();
    // A standby that is still starting the service delays its answer.
    let timeout = cx.request_timeout() + limits::MOVE_START_PATIENCE;
    cx.spawn(async move {
        // Only a closed tracker can be awaited. It still accepts tasks.
        withdrawals.close();
        withdrawals.wait().await;
        let refusal = match cluster.request(to, request, timeout).await {
            Ok(Response::Agreed) => return Some(Command::HandOver { to, term, answer }),
            Ok(_) => "unexpected response".to_owned(),
            Err(error) => error_chain(&error),
        };
        // The caller may have stopped waiting.
        let _ = answer.send(Err(refusal));
        None
    });
}

/// Tells all standbys but `except` that an offer which they may have accepted no longer stands.
pub(crate) fn withdraw_offers(cx: &Context, withdrawals: &TaskTracker, except: Option<NodeId>) {
    for status in cx.cluster.peers() {
        let peer = status.peer.id;
        if Some(peer) == except {
            continue;
        }
        let request = Request::Favour { service: cx.service.clone(), term: withdrawal(cx.cluster.node_id()) };
        let cluster = cx.cluster.clone();
        let timeout = cx.request_timeout();
        cx.spawn(withdrawals.track_future(async move {
            // The peer always refuses, because it has accepted nothing.
            let _ = cluster.request(peer, request, timeout).await;
            None
        }));
    }
}
