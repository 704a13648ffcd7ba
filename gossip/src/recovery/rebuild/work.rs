//! Logic: what is under way for packs that are rebuilt.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{Cut, NodeId, PackId, PackRef};

use super::lanes::{Holders, Lanes};

/// Another fragment is fetched, too, if that would take less than one part in so many of what a round still takes.
const TIMES_QUICKER: f64 = 2.0;
/// What asking takes besides, when that is weighed.
const ASKING_MS: f64 = 100.0;
/// Nothing came for so long: another fragment is fetched, too.
const STALLED_MS: u64 = 600;
/// What may have arrived in a round and is not told of yet.
const UNTOLD_BYTES: u64 = crate::limits::GROUPS_AT_ONCE as u64 * GROUP_BYTES;

/// A pack that is being made, and what is under way for it.
pub(crate) struct Work {
    pub(crate) pack_bytes: u64,
    /// Bytes of each fragment.
    pub(crate) fragment_bytes: u64,
    pub(crate) holders: Holders,
    pub(crate) needed: usize,
    /// Fragments that are here.
    pub(crate) done: BTreeSet<u8>,
    /// Fragments that are being fetched, and in which round.
    pub(crate) fetching: BTreeMap<u8, u64>,
    /// Those of them that take too long: as many others are fetched, too.
    pub(crate) late: BTreeSet<u8>,
    /// What peers failed at.
    pub(crate) failed: BTreeSet<(u8, NodeId)>,
    pub(crate) is_finishing: bool,
}

/// A round under way.
pub(crate) struct Placed {
    pub(crate) peer: NodeId,
    pub(crate) jobs: BTreeSet<(PackId, u8)>,
    pub(crate) bytes: u64,
    pub(crate) came: u64,
    pub(crate) begun_ms: u64,
    pub(crate) moved_ms: u64,
}

impl Work {
    pub(crate) fn new(pack: PackRef, cut: Cut, mut holders: Holders, done: BTreeSet<u8>) -> Self {
        // A peer may say that it has anything.
        holders.retain(|index, _| *index < cut.total);
        Self {
            pack_bytes: pack.bytes,
            fragment_bytes: cut.fragment_bytes(pack.bytes),
            needed: usize::from(cut.needed),
            holders,
            done,
            fetching: BTreeMap::new(),
            late: BTreeSet::new(),
            failed: BTreeSet::new(),
            is_finishing: false,
        }
    }

    /// Whether the pack can be made of what is here.
    pub(crate) fn is_enough(&self) -> bool {
        self.done.len() >= self.needed
    }

    /// How many fragments are neither here nor on their way in time.
    pub(crate) fn lacking(&self) -> usize {
        let coming = self.fetching.keys().filter(|index| !self.late.contains(*index)).count();
        if self.is_finishing { 0 } else { self.needed.saturating_sub(self.done.len() + coming) }
    }

    /// So many other fragments, and whom to ask for each, but for this peer.
    pub(crate) fn others(&self, lanes: &Lanes, count: usize, but: Option<NodeId>) -> Vec<(u8, NodeId)> {
        let without = |index| self.done.contains(&index) || self.fetching.contains_key(&index);
        let failed = |index, peer: &NodeId| Some(*peer) == but || self.failed.contains(&(index, *peer));
        lanes.choose(&self.holders, (count, self.fragment_bytes), without, failed)
    }

    /// How many different fragments are here or can be had.
    pub(crate) fn to_be_had(&self, lanes: &Lanes) -> usize {
        let failed = |index, peer: &NodeId| self.failed.contains(&(index, *peer));
        let all = lanes.choose(&self.holders, (usize::MAX, 0), |_| false, failed);
        let all: BTreeSet<u8> = all.into_iter().map(|(index, _)| index).collect();
        all.union(&self.done).count()
    }
}

impl Placed {
    /// Bytes a millisecond that have come.
    pub(crate) fn rate(&self, now_ms: u64) -> f64 {
        self.came as f64 / now_ms.saturating_sub(self.begun_ms).max(1) as f64
    }

    /// Whether it is surely much slower than this, in bytes a millisecond: all along, or since it stands still.
    pub(crate) fn is_behind(&self, rate: f64, now_ms: u64) -> bool {
        let untold = self.bytes.saturating_sub(self.came).min(UNTOLD_BYTES);
        let is_little = |bytes: u64, ms: u64| TIMES_QUICKER * (bytes as f64) < rate * ms as f64;
        let idle_ms = now_ms.saturating_sub(self.moved_ms);
        is_little(self.came + untold, now_ms.saturating_sub(self.begun_ms))
            || (idle_ms >= STALLED_MS && is_little(untold, idle_ms))
    }

    /// Whether a fragment of a pack that this round fetches is to be fetched from others, too.
    pub(crate) fn is_late_for(&self, work: &Work, lanes: &Lanes, now_ms: u64) -> bool {
        let others = work.others(lanes, 1, Some(self.peer));
        let Some((_, other)) = others.first() else { return false };
        let idle_ms = now_ms.saturating_sub(self.moved_ms);
        let took_ms = now_ms.saturating_sub(self.begun_ms) as f64;
        let left = self.bytes.saturating_sub(self.came) as f64;
        let takes_ms = if self.came == 0 { took_ms } else { left * took_ms / self.came as f64 };
        let needs_ms = lanes.done_ms(other, work.fragment_bytes);
        idle_ms >= STALLED_MS || takes_ms > TIMES_QUICKER * needs_ms + ASKING_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It was chosen, the store refused it, and that ended the gathering.
    #[test]
    fn a_fragment_that_the_code_does_not_have_is_asked_of_nobody() {
        let peer = NodeId::from_bytes([1; 32]);
        let holders = Holders::from([(3, [peer].into()), (4, [peer].into())]);
        let pack = PackRef { id: PackId::from_bytes([0; 32]), bytes: 1_000 };
        let work = Work::new(pack, Cut::in_groups(2, 4).unwrap(), holders, BTreeSet::new());
        assert_eq!(work.others(&Lanes::default(), 2, None), [(3, peer)]);
    }
}
