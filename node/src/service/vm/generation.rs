//! Decides when the generation of a running VM's snapshots ends in a rebase.

use sustain_proto::SnapshotId;
use sustain_store::{Growth, RebasePolicy, SnapshotInfo};

use crate::limits;

/// How far the generation of a running VM has grown.
#[derive(Debug)]
pub(super) struct Generation {
    deltas: u32,
    policy: RebasePolicy,
    /// The size of the deltas with which it began: those of the snapshots that followed its new base.
    delta_bytes_begun: u64,
    /// After a failed rebase, the number of deltas at which the next is attempted.
    rebase_at: u32,
    /// The store accepts no more deltas.
    full: bool,
}

impl Generation {
    /// Counts the deltas of earlier primaries too, or frequent failovers would keep a generation from ever ending.
    pub(super) fn of(parent: Option<SnapshotId>, list: &[SnapshotInfo], policy: RebasePolicy) -> Self {
        let begun = list.iter().find(|info| Some(info.id) == parent);
        let base = begun.map(|info| info.base.unwrap_or(info.id));
        // Snapshots that a rebase has retained are older than the base.
        let number = list.iter().find(|info| Some(info.id) == base).map_or(0, |info| info.seq);
        let is_delta = |info: &&SnapshotInfo| info.base.is_some() && info.base == base && info.seq > number;
        let deltas = u32::try_from(list.iter().filter(is_delta).count()).unwrap_or(u32::MAX);
        Self { deltas, policy, delta_bytes_begun: 0, rebase_at: 0, full: false }
    }

    pub(super) const fn set_policy(&mut self, policy: RebasePolicy) {
        self.policy = policy;
    }

    pub(super) fn taken(&mut self) {
        self.deltas = self.deltas.saturating_add(1);
    }

    /// The store refused a delta because the generation has too many packs.
    pub(super) fn refused(&mut self) {
        self.full = true;
        // It counts as a delta, or a failed rebase would be retried at once.
        self.taken();
    }

    /// Whether a rebase is due, given the growth that the store reports.
    pub(super) fn is_due(&self, growth: Option<&Growth>) -> bool {
        let grown = |growth: &Growth| {
            let delta_bytes = growth.delta_bytes.saturating_sub(self.delta_bytes_begun);
            self.policy.due(&Growth { deltas: self.deltas, delta_bytes, ..*growth }).is_some()
        };
        let is_due = self.full || self.deltas >= self.policy.deltas || growth.is_some_and(grown);
        is_due && self.deltas >= self.rebase_at
    }

    /// Whether a rebase can wait for a durable snapshot, which avoids dropping the snapshots that the peers hold.
    pub(super) fn can_wait(&self) -> bool {
        !self.full && self.deltas < limits::REBASE_POSTPONED_MAX
    }

    /// A rebase was committed, and these deltas follow the new base.
    pub(super) fn rebased(&mut self, deltas: usize, delta_bytes: u64) {
        self.deltas = u32::try_from(deltas).unwrap_or(u32::MAX);
        self.delta_bytes_begun = delta_bytes;
        self.rebase_at = 0;
        self.full = false;
    }

    /// A rebase failed. It is retried only after some more snapshots, because each attempt reads a complete one.
    pub(super) fn rebase_failed(&mut self) {
        let more = (self.policy.deltas / limits::REBASE_RETRY_SHARE).saturating_add(1);
        self.rebase_at = self.deltas.saturating_add(more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn policy(deltas: u32) -> RebasePolicy {
        RebasePolicy { deltas, ..RebasePolicy::default() }
    }

    /// A rebase rewrites the snapshots that follow its base. If they counted as growth, the generation of a busy
    /// guest would always be due again at once.
    #[test]
    fn only_delta_bytes_added_since_the_rebase_end_a_generation() {
        let mut generation = Generation::of(None, &[], policy(1_000));
        generation.taken();
        let base_bytes = 50 * MIB;
        let grown = |delta_bytes| Growth { deltas: 1, base_bytes, delta_bytes, ..Growth::default() };
        assert!(!generation.is_due(Some(&grown(50 * MIB))));
        assert!(generation.is_due(Some(&grown(51 * MIB))));
        generation.rebased(1, 40 * MIB);
        generation.taken();
        assert!(!generation.is_due(Some(&grown(90 * MIB))));
        assert!(generation.is_due(Some(&grown(91 * MIB))));
        generation.rebase_failed();
        assert!(!generation.is_due(Some(&grown(91 * MIB))));
    }

    /// A push that the store refused for its number of packs was once refused forever.
    #[test]
    fn a_full_generation_ends_at_once_without_waiting_for_durability() {
        let mut generation = Generation::of(None, &[], policy(1_000));
        generation.taken();
        assert!(!generation.is_due(None) && generation.can_wait());
        generation.refused();
        assert!(generation.is_due(None) && !generation.can_wait());
        generation.rebase_failed();
        for _ in 0..250 {
            assert!(!generation.is_due(None));
            generation.refused();
        }
        generation.refused();
        assert!(generation.is_due(None), "it is tried again, but not each time");
        generation.rebased(1, 0);
        assert!(!generation.is_due(None) && generation.can_wait());
    }
}
