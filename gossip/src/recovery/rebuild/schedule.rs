//! Logic: decides which packs are rebuilt at once, which fragments to request from which peer, and when to fetch
//! spare fragments.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{Cut, NodeId, PackId, PackRef};

use super::lanes::Lanes;
use super::work::{Placed, Work};
use crate::limits;

/// Interval between checks for slow peers.
pub(crate) const LOOK_MS: u64 = 50;
/// The value of `fullness` at which no more packs may start.
const FULL: u64 = 1_000;

/// The fragments to request from one peer in one round.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) round: u64,
    pub(crate) peer: NodeId,
    pub(crate) fragments: Vec<(PackId, u8)>,
}

/// A pack with too few distinct fragments available.
#[derive(Debug)]
pub(crate) struct Short {
    pub(crate) pack: PackId,
    pub(crate) found: usize,
    pub(crate) needed: usize,
}

/// The state of one rebuild.
#[derive(Default)]
pub(crate) struct Schedule {
    pub(crate) lanes: Lanes,
    /// The packs that are started but not finished.
    pub(crate) works: BTreeMap<PackId, Work>,
    rounds: BTreeMap<u64, Placed>,
    rounds_ever: u64,
    /// Whether a spare fragment was fetched only to test if another peer is faster.
    has_tried_another: bool,
}

impl Schedule {
    /// The load, on a scale up to [`FULL`], after adding `files` and `bytes`.
    fn fullness(&self, files: usize, bytes: u64) -> u64 {
        let files = files + self.works.values().map(|work| work.needed + 1).sum::<usize>();
        let bytes = bytes + self.works.values().map(|work| work.pack_bytes).sum::<u64>();
        let by_files = (files as u64).saturating_mul(FULL) / limits::REBUILT_FILES_MAX as u64;
        by_files.max(bytes.saturating_mul(FULL) / limits::REBUILT_BYTES_MAX)
    }

    /// Whether to start more packs now. Packs start in batches, so that each peer gets one request for many of them.
    pub(crate) fn wants_packs(&self) -> bool {
        2 * self.fullness(0, 0) <= FULL
    }

    /// Whether this pack may start alongside the others.
    pub(crate) fn has_room(&self, pack: PackRef, cut: Cut) -> bool {
        self.works.is_empty() || self.fullness(usize::from(cut.needed) + 1, pack.bytes) <= FULL
    }

    /// Returns orders for the missing fragments.
    pub(crate) fn place(&mut self, now_ms: u64) -> Result<Vec<Order>, Short> {
        let mut of_peer: BTreeMap<NodeId, Vec<(PackId, u8)>> = BTreeMap::new();
        for (pack, work) in &self.works {
            let count = work.lacking();
            if count == 0 {
                continue;
            }
            let chosen = work.others(&self.lanes, count, None);
            if chosen.len() < count && work.fetching.is_empty() {
                return Err(Short { pack: *pack, found: work.available(&self.lanes), needed: work.needed });
            }
            for (index, peer) in chosen {
                self.lanes.asked(peer, work.fragment_bytes);
                of_peer.entry(peer).or_default().push((*pack, index));
            }
        }
        let mut orders = Vec::new();
        for (peer, fragments) in of_peer {
            let rounds = fragments.chunks(limits::FRAGMENTS_PER_ROUND);
            orders.extend(rounds.map(|fragments| self.order(peer, fragments, now_ms)));
        }
        Ok(orders)
    }

    fn order(&mut self, peer: NodeId, fragments: &[(PackId, u8)], now_ms: u64) -> Order {
        self.rounds_ever += 1;
        let (round, mut bytes) = (self.rounds_ever, 0);
        for (pack, index) in fragments {
            if let Some(work) = self.works.get_mut(pack) {
                work.fetching.insert(*index, round);
                work.late.remove(index);
                bytes += work.fragment_bytes;
            }
        }
        let jobs = fragments.iter().copied().collect();
        self.rounds.insert(round, Placed { peer, jobs, bytes, came: 0, begun_ms: now_ms, moved_ms: now_ms });
        Order { round, peer, fragments: fragments.to_vec() }
    }

    /// Records that `bytes` arrived. Returns the peer, unless the round was abandoned.
    pub(crate) fn received(&mut self, round: u64, bytes: u64, now_ms: u64) -> Option<NodeId> {
        let placed = self.rounds.get_mut(&round)?;
        placed.came += bytes;
        placed.moved_ms = now_ms;
        self.lanes.received(placed.peer, bytes);
        Some(placed.peer)
    }

    /// Records that a fragment is complete. `resumed` bytes of it were already present.
    pub(crate) fn done(&mut self, round: u64, (pack, index): (PackId, u8), resumed: u64, now_ms: u64) {
        if let Some(placed) = self.rounds.get_mut(&round) {
            placed.moved_ms = now_ms;
            self.lanes.released(placed.peer, resumed);
        }
        self.end_job(round, pack, index);
        if let Some(work) = self.works.get_mut(&pack) {
            work.done.insert(index);
        }
    }

    /// Records that the round's peer lacks a fragment or sent corrupt data.
    pub(crate) fn unfit(&mut self, round: u64, (pack, index): (PackId, u8), lied: bool) {
        let Some(peer) = self.rounds.get(&round).map(|placed| placed.peer) else { return };
        if lied {
            self.lanes.lied(peer);
        }
        self.end_job(round, pack, index);
        if let Some(work) = self.works.get_mut(&pack) {
            work.failed.insert((index, peer));
        }
    }

    /// Removes a fragment from a round.
    fn end_job(&mut self, round: u64, pack: PackId, index: u8) {
        if let Some(placed) = self.rounds.get_mut(&round) {
            placed.jobs.remove(&(pack, index));
        }
        if let Some(work) = self.works.get_mut(&pack)
            && work.fetching.get(&index) == Some(&round)
        {
            work.fetching.remove(&index);
            work.late.remove(&index);
        }
    }

    /// Ends a round. Its outstanding fragments will be requested from other peers. Returns the peer, unless the round
    /// was abandoned.
    pub(crate) fn ended(&mut self, round: u64, now_ms: u64) -> Option<NodeId> {
        for fragment in self.rounds.get(&round)?.jobs.clone() {
            self.unfit(round, fragment, false);
        }
        let Placed { peer, bytes, came, begun_ms, .. } = self.rounds.remove(&round)?;
        self.lanes.measured(peer, came, now_ms.saturating_sub(begun_ms));
        self.lanes.released(peer, bytes.saturating_sub(came));
        Some(peer)
    }

    /// Ends and returns the rounds that are no longer needed.
    pub(crate) fn abandon_unneeded(&mut self, now_ms: u64) -> BTreeSet<u64> {
        let is_needed = |placed: &Placed| placed.jobs.iter().any(|(pack, _)| self.works.contains_key(pack));
        let unneeded = self.rounds.iter().filter(|(_, placed)| !is_needed(placed));
        let unneeded: BTreeSet<u64> = unneeded.map(|(round, _)| *round).collect();
        for round in &unneeded {
            self.ended(*round, now_ms);
        }
        unneeded
    }

    /// Marks the fragments of slow or stalled rounds as late, so that spares are fetched from faster peers.
    ///
    /// If all peers are equally slow, this node's own link may be the bottleneck, and spares would only add load. In
    /// that case a single spare is fetched, once, to find out.
    pub(crate) fn doubt(&mut self, now_ms: u64) {
        let mut peers: BTreeMap<NodeId, (f64, f64)> = BTreeMap::new();
        for placed in self.rounds.values() {
            let (rate, rounds) = peers.entry(placed.peer).or_default();
            *rate += placed.rate(now_ms);
            *rounds += 1.0;
        }
        let fastest = peers.values().map(|(rate, _)| *rate).chain(self.lanes.fastest()).fold(0.0, f64::max);
        // A peer's rounds share its bandwidth.
        let share = |placed: &Placed| peers.get(&placed.peer).map_or(fastest, |(_, rounds)| fastest / rounds);
        for placed in self.rounds.values() {
            let is_behind = placed.is_behind(share(placed), now_ms);
            for (pack, index) in &placed.jobs {
                let Some(work) = self.works.get_mut(pack) else { continue };
                let may = is_behind || !self.has_tried_another;
                if may && !work.late.contains(index) && placed.is_late_for(work, &self.lanes, now_ms) {
                    work.late.insert(*index);
                    self.has_tried_another |= !is_behind;
                }
            }
        }
    }
}
