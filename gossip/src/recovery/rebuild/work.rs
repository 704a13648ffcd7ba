//! Logic: the progress of one pack that is being rebuilt, and of one round of requests.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{Cut, NodeId, PackId, PackRef};

use super::lanes::{Holders, Lanes};

/// A spare fragment is fetched if it would arrive at least this many times sooner than the round ends.
const SPEEDUP_MIN: f64 = 2.0;
/// The assumed overhead of a request, in that comparison.
const REQUEST_OVERHEAD_MS: f64 = 100.0;
/// A spare fragment is fetched after this long without progress.
const STALLED_MS: u64 = 600;
/// Bytes that a round may have received without reporting them yet.
const UNREPORTED_BYTES: u64 = crate::limits::GROUPS_AT_ONCE as u64 * GROUP_BYTES;

/// A pack that is being rebuilt.
pub(crate) struct Work {
    pub(crate) pack_bytes: u64,
    /// The size of each fragment.
    pub(crate) fragment_bytes: u64,
    pub(crate) holders: Holders,
    pub(crate) needed: usize,
    /// The fragments that are complete.
    pub(crate) done: BTreeSet<u8>,
    /// The fragments that are being fetched, each with its round.
    pub(crate) fetching: BTreeMap<u8, u64>,
    /// The fragments that are overdue. One spare is fetched for each.
    pub(crate) late: BTreeSet<u8>,
    /// The fragments that specific peers failed to supply.
    pub(crate) failed: BTreeSet<(u8, NodeId)>,
    pub(crate) is_finishing: bool,
}

/// A round in progress.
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
        // The indices come from peers and are untrusted.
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

    /// Whether enough fragments are complete to rebuild the pack.
    pub(crate) fn is_enough(&self) -> bool {
        self.done.len() >= self.needed
    }

    /// The number of needed fragments that are neither complete nor arriving on time.
    pub(crate) fn lacking(&self) -> usize {
        let coming = self.fetching.keys().filter(|index| !self.late.contains(*index)).count();
        if self.is_finishing { 0 } else { self.needed.saturating_sub(self.done.len() + coming) }
    }

    /// Chooses up to `count` further fragments, each with a peer other than `but`.
    pub(crate) fn others(&self, lanes: &Lanes, count: usize, but: Option<NodeId>) -> Vec<(u8, NodeId)> {
        let without = |index| self.done.contains(&index) || self.fetching.contains_key(&index);
        let failed = |index, peer: &NodeId| Some(*peer) == but || self.failed.contains(&(index, *peer));
        lanes.choose(&self.holders, (count, self.fragment_bytes), without, failed)
    }

    /// The number of distinct fragments that are complete or available.
    pub(crate) fn available(&self, lanes: &Lanes) -> usize {
        let failed = |index, peer: &NodeId| self.failed.contains(&(index, *peer));
        let all = lanes.choose(&self.holders, (usize::MAX, 0), |_| false, failed);
        let all: BTreeSet<u8> = all.into_iter().map(|(index, _)| index).collect();
        all.union(&self.done).count()
    }
}

impl Placed {
    /// The average speed so far, in bytes per millisecond.
    pub(crate) fn rate(&self, now_ms: u64) -> f64 {
        self.came as f64 / now_ms.saturating_sub(self.begun_ms).max(1) as f64
    }

    /// Whether the round is certainly much slower than `rate` (bytes per millisecond), overall or since it stalled.
    pub(crate) fn is_behind(&self, rate: f64, now_ms: u64) -> bool {
        let unreported = self.bytes.saturating_sub(self.came).min(UNREPORTED_BYTES);
        let is_little = |bytes: u64, ms: u64| SPEEDUP_MIN * (bytes as f64) < rate * ms as f64;
        let idle_ms = now_ms.saturating_sub(self.moved_ms);
        is_little(self.came + unreported, now_ms.saturating_sub(self.begun_ms))
            || (idle_ms >= STALLED_MS && is_little(unreported, idle_ms))
    }

    /// Whether a spare should be fetched for this round's fragment of a pack.
    pub(crate) fn is_late_for(&self, work: &Work, lanes: &Lanes, now_ms: u64) -> bool {
        let others = work.others(lanes, 1, Some(self.peer));
        let Some((_, other)) = others.first() else { return false };
        let idle_ms = now_ms.saturating_sub(self.moved_ms);
        let took_ms = now_ms.saturating_sub(self.begun_ms) as f64;
        let left = self.bytes.saturating_sub(self.came) as f64;
        let takes_ms = if self.came == 0 { took_ms } else { left * took_ms / self.came as f64 };
        let needs_ms = lanes.done_ms(other, work.fragment_bytes);
        idle_ms >= STALLED_MS || takes_ms > SPEEDUP_MIN * needs_ms + REQUEST_OVERHEAD_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: such a fragment was chosen, the store refused it, and the gather failed.
    #[test]
    fn an_index_outside_the_code_is_never_requested() {
        let peer = NodeId::from_bytes([1; 32]);
        let holders = Holders::from([(3, [peer].into()), (4, [peer].into())]);
        let pack = PackRef { id: PackId::from_bytes([0; 32]), bytes: 1_000 };
        let work = Work::new(pack, Cut::in_groups(2, 4).unwrap(), holders, BTreeSet::new());
        assert_eq!(work.others(&Lanes::default(), 2, None), [(3, peer)]);
    }
}
