//! Fan-out queries: one request to many peers, with bounded concurrency.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sustain_mesh::error::RequestError;
use sustain_proto::NodeId;
use sustain_proto::wire::{Request, Response};
use tokio::task::JoinSet;

use crate::limits;
use crate::transfer::Transfers;

/// Interval between checks whether the awaited peers have become unreachable.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The peers whose responses are awaited. The others are queried too, and their responses count if they arrive in
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The reachable peers that are queried first. They include the neighbours, which together hold all data.
    Near,
    /// All reachable peers.
    Reachable,
    /// All peers. Each unreachable one costs a dial timeout.
    All,
}

impl Scope {
    /// Whether the scope includes the peer at position `place` in the query order.
    fn has(self, transfers: &Transfers, peer: &NodeId, place: usize) -> bool {
        match self {
            Self::Near => {
                place < limits::near_peers(transfers.net.tuning.neighbours)
                    && transfers.net.reachability.reachable(peer)
            }
            Self::Reachable => transfers.net.reachability.reachable(peer),
            Self::All => true,
        }
    }
}

/// One attempt to locate data, which may span several queries.
#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) scope: Scope,
    /// Whether some response was not awaited, so that the missing data may still exist.
    pub(crate) is_partial: bool,
}

impl Search {
    pub(crate) fn new(scope: Scope) -> Self {
        Self { scope, is_partial: false }
    }

    /// Records that no more responses to this query will be read.
    pub(crate) fn close(&mut self, query: &FanOut) {
        self.is_partial |= query.awaits(Scope::All);
    }
}

/// A peer and the result of its request.
pub(crate) type Reply = (NodeId, Result<Response, RequestError>);

/// A query in progress. Dropping it cancels all requests.
pub(crate) struct FanOut {
    transfers: Arc<Transfers>,
    request: Arc<Request>,
    waiting: VecDeque<NodeId>,
    asking: JoinSet<Reply>,
    /// The peers that have not responded, each with its position in the query order.
    open: BTreeMap<NodeId, usize>,
    /// Whether this is the last attempt, which waits for bans that are about to end.
    is_last: bool,
}

impl FanOut {
    /// Queries these peers, in this order.
    pub(crate) fn new(transfers: &Arc<Transfers>, peers: Vec<NodeId>, request: Request) -> Self {
        let open = peers.iter().copied().zip(0..).collect();
        let (transfers, request) = (transfers.clone(), Arc::new(request));
        Self { transfers, request, waiting: peers.into(), asking: JoinSet::new(), open, is_last: false }
    }

    /// Queries all peers: neighbours first, unreachable peers last.
    pub(crate) fn of_all(transfers: &Arc<Transfers>, request: Request) -> Self {
        Self::new(transfers, transfers.membership.request_order(), request)
    }

    /// Queries these peers again, ahead of all others.
    pub(crate) fn again(&mut self, peers: Vec<NodeId>) {
        self.is_last = true;
        for peer in peers {
            self.open.insert(peer, 0);
            self.waiting.push_front(peer);
        }
    }

    /// Whether any peer in the scope has yet to respond.
    pub(crate) fn awaits(&self, scope: Scope) -> bool {
        self.open.iter().any(|(peer, place)| scope.has(&self.transfers, peer, *place))
    }

    /// Returns the next response from any peer, or `None` once no peer in the scope is outstanding. Cancel-safe.
    pub(crate) async fn next(&mut self, scope: Scope) -> Option<Reply> {
        while self.awaits(scope) {
            self.ask();
            match tokio::time::timeout(POLL_INTERVAL, self.asking.join_next()).await {
                Ok(Some(Ok(reply))) => {
                    self.open.remove(&reply.0);
                    return Some(reply);
                }
                // The tasks were cancelled externally.
                Ok(None) => self.open.clear(),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
        None
    }

    fn ask(&mut self) {
        while self.asking.len() < limits::PEERS_ASKED_AT_ONCE {
            let Some(peer) = self.waiting.pop_front() else { return };
            let (transfers, request) = (self.transfers.clone(), self.request.clone());
            let is_last = self.is_last;
            self.asking.spawn(async move {
                if is_last {
                    transfers
                        .net
                        .links
                        .outlast_ban(peer, request.lane(), transfers.net.request_timeout())
                        .await;
                }
                let answer = transfers.net.query(peer, &request).await;
                if let Err(error) = &answer {
                    tracing::debug!(error = sustain_base::error_chain(error), "peer did not respond");
                }
                (peer, answer)
            });
        }
    }
}
