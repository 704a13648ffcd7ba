//! Logic: which packs are rebuilt at once, which fragments are asked of whom, and when spare ones are fetched.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{Cut, NodeId, PackId, PackRef};

use super::lanes::Lanes;
use super::work::{Placed, Work};
use crate::limits;

/// How often to look for slow peers.
pub(crate) const LOOK_MS: u64 = 50;
/// All that may be under way.
const FULL: u64 = 1_000;

/// What a peer is to be asked for in one round.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) round: u64,
    pub(crate) peer: NodeId,
    pub(crate) fragments: Vec<(PackId, u8)>,
}

/// A pack of which too few different fragments can be had.
#[derive(Debug)]
pub(crate) struct Short {
    pub(crate) pack: PackId,
    pub(crate) found: usize,
    pub(crate) needed: usize,
}

/// What is under way in one rebuilding.
#[derive(Default)]
pub(crate) struct Schedule {
    pub(crate) lanes: Lanes,
    /// The packs that are begun and not made.
    pub(crate) works: BTreeMap<PackId, Work>,
    rounds: BTreeMap<u64, Placed>,
    rounds_ever: u64,
    /// Whether a fragment was fetched only to see whether another peer is quicker.
    has_tried_another: bool,
}

impl Schedule {
    /// How much is under way, with so many files and bytes more, of [`FULL`].
    fn fullness(&self, files: usize, bytes: u64) -> u64 {
        let files = files + self.works.values().map(|work| work.needed + 1).sum::<usize>();
        let bytes = bytes + self.works.values().map(|work| work.pack_bytes).sum::<u64>();
        let by_files = (files as u64).saturating_mul(FULL) / limits::REBUILT_FILES_MAX as u64;
        by_files.max(bytes.saturating_mul(FULL) / limits::REBUILT_BYTES_MAX)
    }

    /// Whether to begin packs now. Many at a time: what is asked of a peer for each of them goes in one request.
    pub(crate) fn wants_packs(&self) -> bool {
        2 * self.fullness(0, 0) <= FULL
    }

    /// Whether this pack may be begun beside the others.
    pub(crate) fn has_room(&self, pack: PackRef, cut: Cut) -> bool {
        self.works.is_empty() || self.fullness(usize::from(cut.needed) + 1, pack.bytes) <= FULL
    }

    /// Orders for what is lacking.
    pub(crate) fn place(&mut self, now_ms: u64) -> Result<Vec<Order>, Short> {
        let mut of_peer: BTreeMap<NodeId, Vec<(PackId, u8)>> = BTreeMap::new();
        for (pack, work) in &self.works {
            let count = work.lacking();
            if count == 0 {
                continue;
            }
            let chosen = work.others(&self.lanes, count, None);
            if chosen.len() < count && work.fetching.is_empty() {
                return Err(Short { pack: *pack, found: work.to_be_had(&self.lanes), needed: work.needed });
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

    /// So many bytes came. From whom, unless the round was abandoned.
    pub(crate) fn came(&mut self, round: u64, bytes: u64, now_ms: u64) -> Option<NodeId> {
        let placed = self.rounds.get_mut(&round)?;
        placed.came += bytes;
        placed.moved_ms = now_ms;
        self.lanes.came(placed.peer, bytes);
        Some(placed.peer)
    }

    /// A fragment is here whole; so many bytes of it were here before.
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

    /// A round's peer does not give a fragment, or has sent something else.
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

    /// A fragment is no longer fetched in a round.
    fn end_job(&mut self, round: u64, pack: PackId, index: u8) {
        if let Some(placed) = self.rounds.get_mut(&round) {
            placed.jobs.remove(&(pack, index));
        }
        if let Some(work) = self.works.get_mut(&pack) {
            if work.fetching.get(&index) == Some(&round) {
                work.fetching.remove(&index);
                work.late.remove(&index);
            }
        }
    }

    /// A round is over, and what has not come of it is asked of others. Its peer, unless it was abandoned.
    pub(crate) fn ended(&mut self, round: u64, now_ms: u64) -> Option<NodeId> {
        for fragment in self.rounds.get(&round)?.jobs.clone() {
            self.unfit(round, fragment, false);
        }
        let Placed { peer, bytes, came, begun_ms, .. } = self.rounds.remove(&round)?;
        self.lanes.measured(peer, came, now_ms.saturating_sub(begun_ms));
        self.lanes.released(peer, bytes.saturating_sub(came));
        Some(peer)
    }

    /// Ends the rounds of which nothing is needed any more, and names them.
    pub(crate) fn abandon_unneeded(&mut self, now_ms: u64) -> BTreeSet<u64> {
        let is_needed = |placed: &Placed| placed.jobs.iter().any(|(pack, _)| self.works.contains_key(pack));
        let unneeded = self.rounds.iter().filter(|(_, placed)| !is_needed(placed));
        let unneeded: BTreeSet<u64> = unneeded.map(|(round, _)| *round).collect();
        for round in &unneeded {
            self.ended(*round, now_ms);
        }
        unneeded
    }

    /// Has others' fragments fetched, too, where a round is slow or stands still, and other peers have done better.
    /// Where all are equally slow it may be this node's own line, on which more fragments would only be in the way:
    /// one more is fetched, once, which tells.
    pub(crate) fn doubt(&mut self, now_ms: u64) {
        let mut peers: BTreeMap<NodeId, (f64, f64)> = BTreeMap::new();
        for placed in self.rounds.values() {
            let (rate, rounds) = peers.entry(placed.peer).or_default();
            *rate += placed.rate(now_ms);
            *rounds += 1.0;
        }
        let quickest = peers.values().map(|(rate, _)| *rate).chain(self.lanes.quickest()).fold(0.0, f64::max);
        // A peer's rounds share what it sends.
        let share =
            |placed: &Placed| peers.get(&placed.peer).map_or(quickest, |(_, rounds)| quickest / rounds);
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
