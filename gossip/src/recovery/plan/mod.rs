//! Logic: schedules the download of complete packs. Decides which groups to request from which peer, and when to give
//! up.
//!
//! ```text
//! waiting ─▶ listing ─▶ opening ─▶ open ─▶ complete ─▶ stored
//!    └─ single group ──────▲
//! ```
//! An *order* is one request to one peer. Each peer has a few orders in progress, each sized to take it a fraction of
//! a second. When nothing else is left to request, the outstanding groups of slow peers are also requested from fast
//! peers, and the slower request is cancelled.

mod choice;
mod ending;
mod peer;
#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use sustain_proto::{NodeId, Piece, group_count};

pub(crate) use crate::transfer::download::OrderId;
use peer::PeerState;

/// Limits on concurrent work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanLimits {
    /// Orders per peer.
    pub(crate) orders: usize,
    /// Pieces that are started but not yet stored.
    pub(crate) pieces: usize,
    /// Groups per order.
    pub(crate) groups: usize,
    /// Ranges per order.
    pub(crate) ranges: usize,
    /// Groups covered by one order for lists.
    pub(crate) listed_groups: usize,
    /// Pieces per order for lists.
    pub(crate) listed_pieces: usize,
    /// After this many fruitless orders for a piece, a peer is no longer asked for it. After twice as many in a row,
    /// it is no longer asked for anything.
    pub(crate) tries: u32,
}

/// Consecutive groups of one piece.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) piece: Piece,
    pub(crate) groups: Range<usize>,
}

/// A request to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Order {
    /// The group lists of these pieces.
    Lists(Vec<Piece>),
    /// These groups, in this order.
    Groups(Vec<Run>),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Open this piece, which needs no list, and report which groups are present.
    Open(Piece),
    /// Send an order to a peer.
    Ask(OrderId, NodeId, Order),
    /// Cancel an order whose remaining data is no longer needed.
    Cancel(OrderId),
}

/// The overall state of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Work is in progress, or can start.
    InProgress,
    /// Every piece is stored.
    Finished,
    /// Nothing more can be fetched from the peers known so far.
    Stuck(Stuck),
}

/// The pieces that are unavailable, by cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stuck {
    /// Pieces that no peer has.
    pub(crate) missing: Vec<Piece>,
    /// Pieces whose holders failed too often.
    pub(crate) unreachable: Vec<Piece>,
    /// Pieces for which every holder sends corrupt data or reports its copy as damaged.
    pub(crate) damaged: Vec<Piece>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Waiting,
    Listing,
    Opening,
    Open,
    Complete,
    Stored,
}

/// The history of requests to one peer for one piece.
#[derive(Debug, Clone, Copy, Default)]
struct Holder {
    tries: u32,
    /// The peer sent corrupt data, or no longer has the piece.
    unfit: bool,
}

#[derive(Debug, Default)]
struct PieceState {
    bytes: u64,
    stage: Stage,
    holders: BTreeMap<NodeId, Holder>,
    /// Whether each group is present.
    here: Vec<bool>,
    /// The number of orders that include each group.
    asked: Vec<u8>,
    /// Groups that are neither present nor requested, in ascending order.
    free: VecDeque<Range<usize>>,
    left: usize,
}

impl PieceState {
    fn groups(&self) -> usize {
        group_count(self.bytes)
    }
}

/// An order in progress.
#[derive(Debug)]
struct Placed {
    peer: NodeId,
    begun_ms: u64,
    /// The time of the order's last progress, or of its start.
    moved_ms: u64,
    bytes: u64,
    /// Whether the peer has responded at all.
    answered: bool,
    kind: PlacedKind,
}

#[derive(Debug)]
enum PlacedKind {
    Lists(Vec<Piece>),
    /// The outstanding groups, in order of arrival.
    Groups(VecDeque<(Piece, usize)>),
}

/// The download plan of one gather.
#[derive(Debug)]
pub(crate) struct Plan {
    limits: PlanLimits,
    pieces: BTreeMap<Piece, PieceState>,
    /// Pieces not yet started: rarest first, then smallest.
    waiting: VecDeque<Piece>,
    /// Pieces that are started but not yet stored, in start order.
    begun: Vec<Piece>,
    /// The number of pieces not yet stored.
    unfinished: usize,
    received_bytes: u64,
    peers: BTreeMap<NodeId, PeerState>,
    orders: BTreeMap<OrderId, Placed>,
    orders_ever: OrderId,
    steps: VecDeque<Step>,
}

impl Plan {
    /// A plan for pieces of these sizes.
    pub(crate) fn new(limits: PlanLimits, pieces: impl IntoIterator<Item = (Piece, u64)>) -> Self {
        let waiting = |(piece, bytes)| (piece, PieceState { bytes, ..PieceState::default() });
        let pieces: BTreeMap<_, _> = pieces.into_iter().map(waiting).collect();
        Self {
            limits,
            waiting: pieces.keys().copied().collect(),
            unfinished: pieces.len(),
            received_bytes: 0,
            pieces,
            begun: Vec::new(),
            peers: BTreeMap::new(),
            orders: BTreeMap::new(),
            orders_ever: 0,
            steps: VecDeque::new(),
        }
    }

    /// Records that a peer has these pieces. Unwanted pieces are ignored.
    pub(crate) fn holds(&mut self, peer: NodeId, pieces: impl IntoIterator<Item = Piece>) {
        self.peers.entry(peer).or_default();
        for piece in pieces {
            if let Some(state) = self.pieces.get_mut(&piece) {
                state.holders.entry(peer).or_default();
            }
        }
        // Among equally rare pieces, prefer the smallest. A snapshot's indexes are in its last pack, which is seldom
        // full, and they allow reading data as it arrives.
        let key = |piece: &Piece| self.pieces.get(piece).map(|state| (state.holders.len(), state.bytes));
        self.waiting.make_contiguous().sort_by_key(|piece| (key(piece), *piece));
    }

    /// Records which groups of a piece are already present. Returns true if the piece is complete.
    pub(crate) fn opened(&mut self, piece: Piece, here: Vec<bool>) -> bool {
        let Some(state) = self.pieces.get_mut(&piece) else { return false };
        state.left = here.iter().filter(|here| !**here).count();
        state.asked = vec![0; here.len()];
        let lacking = (0..here.len()).filter(|group| !here[*group]);
        for group in lacking {
            match state.free.back_mut() {
                Some(run) if run.end == group => run.end += 1,
                _ => state.free.push_back(group..group + 1),
            }
        }
        state.here = here;
        state.stage = if state.left == 0 { Stage::Complete } else { Stage::Open };
        state.left == 0
    }

    /// Records that the next group of an order arrived and was verified. Returns its piece if that is now complete.
    pub(crate) fn received(&mut self, id: OrderId, bytes: u64, now_ms: u64) -> Option<Piece> {
        let placed = self.orders.get_mut(&id)?;
        placed.moved_ms = now_ms;
        placed.bytes += bytes;
        placed.answered = true;
        let PlacedKind::Groups(left) = &mut placed.kind else { return None };
        let (piece, group) = left.pop_front()?;
        if let Some(peer) = self.peers.get_mut(&placed.peer) {
            peer.moved();
        }
        let state = self.pieces.get_mut(&piece)?;
        state.asked[group] = state.asked[group].saturating_sub(1);
        if std::mem::replace(&mut state.here[group], true) {
            return None;
        }
        state.left -= 1;
        self.received_bytes += bytes;
        let complete = state.left == 0;
        if complete {
            state.stage = Stage::Complete;
        }
        if state.asked[group] > 0 {
            self.cancel_unneeded();
        }
        complete.then_some(piece)
    }

    /// Total bytes of the received groups, without duplicates.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Records that a complete piece is durably stored.
    pub(crate) fn kept(&mut self, piece: Piece) {
        if let Some(state) = self.pieces.get_mut(&piece)
            && state.stage != Stage::Stored
        {
            state.stage = Stage::Stored;
            self.unfinished -= 1;
        }
        self.begun.retain(|begun| *begun != piece);
    }

    /// The overall state. `Stuck` is final only once no more peers will report their holdings.
    pub(crate) fn verdict(&self) -> Verdict {
        if self.unfinished == 0 {
            return Verdict::Finished;
        }
        let mut stuck = Stuck::default();
        for (piece, state) in &self.pieces {
            match state.stage {
                Stage::Stored => continue,
                Stage::Opening | Stage::Complete => return Verdict::InProgress,
                _ if !self.orders.is_empty() || self.has_source(state) => return Verdict::InProgress,
                _ if state.holders.is_empty() => stuck.missing.push(*piece),
                _ if state.holders.values().all(|holder| holder.unfit) => stuck.damaged.push(*piece),
                _ => stuck.unreachable.push(*piece),
            }
        }
        Verdict::Stuck(stuck)
    }

    /// The peers that sent corrupt data.
    pub(crate) fn liars(&self) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.lied).map(|(id, _)| *id).collect()
    }

    /// Whether some peer can still be asked for the piece, now or later.
    fn has_source(&self, state: &PieceState) -> bool {
        state.holders.iter().any(|(peer, holder)| self.is_fit(peer, holder))
    }

    fn is_fit(&self, peer: &NodeId, holder: &Holder) -> bool {
        let gone = self.peers.get(peer).is_none_or(|peer| peer.failures >= 2 * self.limits.tries);
        !holder.unfit && holder.tries < self.limits.tries && !gone
    }
}
