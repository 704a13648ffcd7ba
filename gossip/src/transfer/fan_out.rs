//! One question to many peers, some at a time, and whose answers are waited for.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::NodeId;
use sustain_proto::wire::{Request, Response};
use tokio::task::JoinSet;

use crate::error::RequestError;
use crate::limits;
use crate::transfer::Transfers;

/// How often to look whether those who are waited for have been lost meanwhile.
const LOOK: Duration = Duration::from_millis(20);

/// Whose answers are waited for. The others are asked all the same, and heard if they are in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ring {
    /// Those who are asked first, unless they are lost. The neighbours are among them, and hold everything (P11).
    Near,
    /// All who are not lost.
    Reachable,
    /// The lost ones, too: each takes as long as a call that nobody answers.
    All,
}

impl Ring {
    /// Whether it has the peer that is asked in this place.
    fn has(self, transfers: &Transfers, peer: &NodeId, place: usize) -> bool {
        match self {
            Self::Near => {
                place < limits::near_peers(transfers.net.tuning.neighbours)
                    && transfers.net.reach.reachable(peer)
            }
            Self::Reachable => transfers.net.reach.reachable(peer),
            Self::All => true,
        }
    }
}

/// One attempt to find something, over several questions.
#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) ring: Ring,
    /// Whether somebody's reply was not waited for: what was not found may be there.
    pub(crate) is_partial: bool,
}

impl Search {
    pub(crate) fn new(ring: Ring) -> Self {
        Self { ring, is_partial: false }
    }

    /// No more replies to this question are heard.
    pub(crate) fn close(&mut self, canvass: &FanOut) {
        self.is_partial |= canvass.awaits(Ring::All);
    }
}

/// Who was asked, and what came of it.
pub(crate) type Reply = (NodeId, Result<Response, RequestError>);

/// A question that goes round. Dropping it ends all requests.
pub(crate) struct FanOut {
    transfers: Arc<Transfers>,
    question: Arc<Request>,
    waiting: VecDeque<NodeId>,
    asking: JoinSet<Reply>,
    /// Who has not replied, with its place in the order.
    open: BTreeMap<NodeId, usize>,
}

impl FanOut {
    /// Of these peers, in this order.
    pub(crate) fn new(transfers: &Arc<Transfers>, peers: Vec<NodeId>, question: Request) -> Self {
        let open = peers.iter().copied().zip(0..).collect();
        let (transfers, question) = (transfers.clone(), Arc::new(question));
        Self { transfers, question, waiting: peers.into(), asking: JoinSet::new(), open }
    }

    /// Of all peers: neighbours first, lost ones last.
    pub(crate) fn of_all(transfers: &Arc<Transfers>, question: Request) -> Self {
        Self::new(transfers, transfers.membership.asking_order(), question)
    }

    /// Has peers that have replied asked once more, before all others.
    pub(crate) fn again(&mut self, peers: Vec<NodeId>) {
        for peer in peers {
            self.open.insert(peer, 0);
            self.waiting.push_front(peer);
        }
    }

    /// Whether somebody of a ring has yet to reply.
    pub(crate) fn awaits(&self, ring: Ring) -> bool {
        self.open.iter().any(|(peer, place)| ring.has(&self.transfers, peer, *place))
    }

    /// The next reply, of whomever; none once nobody of this ring is left to wait for. No reply is lost if the future
    /// is dropped.
    pub(crate) async fn next(&mut self, ring: Ring) -> Option<Reply> {
        while self.awaits(ring) {
            self.ask();
            match tokio::time::timeout(LOOK, self.asking.join_next()).await {
                Ok(Some(Ok(reply))) => {
                    self.open.remove(&reply.0);
                    return Some(reply);
                }
                // Their tasks were ended from outside.
                Ok(None) => self.open.clear(),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
        None
    }

    fn ask(&mut self) {
        while self.asking.len() < limits::PEERS_ASKED_AT_ONCE {
            let Some(peer) = self.waiting.pop_front() else { return };
            let (transfers, question) = (self.transfers.clone(), self.question.clone());
            self.asking.spawn(async move {
                let answer = transfers.net.question(peer, &question).await;
                if let Err(error) = &answer {
                    tracing::debug!(error = sustain_store::error_chain(error), "peer did not respond");
                }
                (peer, answer)
            });
        }
    }
}
