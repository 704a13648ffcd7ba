//! Decides whether this node is the hot standby, and which snapshot it follows.

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, SnapshotId};

use crate::{ElectionRule, Machine, Role, Stand, StaticPriority};

/// What a node does with the guest memory that it may hold for a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HotMemory {
    /// The node keeps what it has, because the primary is changing.
    Keep,
    Load(SnapshotId),
    Release,
}

impl Machine {
    /// This node's priority, if it could win an election now.
    pub(crate) fn candidate_priority(&self, now_ms: u64) -> Option<u32> {
        self.eligible(now_ms).then_some(if self.declines() { 0 } else { self.priority() })
    }

    /// Whether this node would succeed the primary. That is unknown during a change of primary.
    fn is_successor(&self, now_ms: u64) -> Option<bool> {
        let own = self.config.node;
        let primary = self.live_primary(now_ms)?.node;
        if !self.last_view(&primary)?.lifecycle.is_primary {
            return None;
        }
        let peers = self.views(now_ms).map(|(node, view)| (node, view.readiness.priority));
        let stands: Vec<Stand> = peers
            .chain([(own, self.candidate_priority(now_ms))])
            .filter(|(node, _)| *node != primary)
            .filter_map(|(node, priority)| Some(Stand { priority: priority?, node, held_seq: 0 }))
            .collect();
        // Among standbys that are up to date, every election rule chooses by priority.
        Some(StaticPriority.pick(&stands) == Some(own))
    }

    /// The newest complete snapshot of the running branch among the `stored` ones.
    pub fn snapshot_to_follow(&self, stored: &[SnapshotSummary]) -> Option<SnapshotSummary> {
        let tip = Held { term: self.following()?, seq: u64::MAX };
        let complete = stored.iter().filter(|one| one.whole);
        let on_branch = complete.filter(|one| self.includes(tip, Held { term: one.term, seq: one.seq }));
        on_branch.max_by_key(|one| one.seq).copied()
    }

    /// Decides which of the `stored` snapshots this node holds in memory.
    pub fn hot_memory(&self, now_ms: u64, stored: &[SnapshotSummary]) -> HotMemory {
        if !self.is_logging() || self.role() == Role::Server {
            return HotMemory::Release;
        }
        match self.is_successor(now_ms) {
            None => HotMemory::Keep,
            Some(true) => {
                self.snapshot_to_follow(stored).map_or(HotMemory::Release, |one| HotMemory::Load(one.id))
            }
            Some(false) => HotMemory::Release,
        }
    }
}
