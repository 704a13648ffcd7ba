//! Logic: decides when the generation of a running VM's snapshots ends in a rebase.

use sustain_proto::SnapshotId;
use sustain_proto::limits::DELTA_CHUNKS_MAX;
use sustain_store::{Growth, RebaseEstimate, RebasePolicy, SnapshotInfo};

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
    /// The number of deltas from which their number is a reason for a rebase, whatever the policy.
    rested_at: u32,
    /// The snapshots since the running rebase began.
    rebasing_for: u32,
    /// What its snapshots have cost only because it is old, and the number of deltas that this covers.
    overhead: (u64, u32),
    /// When it is measured next.
    look_ms: u64,
}

/// The number of deltas that follow the base of a snapshot.
pub(super) fn deltas_of(snapshot: Option<SnapshotId>, list: &[SnapshotInfo]) -> usize {
    let found = list.iter().find(|info| Some(info.id) == snapshot);
    let base = found.map(|info| info.base.unwrap_or(info.id));
    // Snapshots that a rebase has retained are older than the base.
    let number = list.iter().find(|info| Some(info.id) == base).map_or(0, |info| info.seq);
    list.iter().filter(|info| info.base.is_some() && info.base == base && info.seq > number).count()
}

impl Generation {
    /// Counts the deltas of earlier primaries too, or frequent failovers would keep a generation from ever ending.
    pub(super) fn of(parent: Option<SnapshotId>, list: &[SnapshotInfo], policy: RebasePolicy) -> Self {
        let deltas = u32::try_from(deltas_of(parent, list)).unwrap_or(u32::MAX);
        Self {
            deltas,
            policy,
            delta_bytes_begun: 0,
            rebase_at: 0,
            full: false,
            rested_at: 0,
            rebasing_for: 0,
            overhead: (0, deltas),
            look_ms: 0,
        }
    }

    pub(super) const fn set_policy(&mut self, policy: RebasePolicy) {
        // An operator who lowers the threshold expects a rebase.
        if policy.deltas < self.policy.deltas {
            self.rested_at = 0;
        }
        (self.policy, self.look_ms) = (policy, 0);
    }

    pub(super) fn taken(&mut self) {
        self.deltas = self.deltas.saturating_add(1);
        self.rebasing_for = self.rebasing_for.saturating_add(1);
    }

    /// Whether to ask the store for the generation's growth now.
    pub(super) const fn looks(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.look_ms;
        if is_due {
            // Less than the period, so that jitter does not skip every other snapshot at that interval.
            self.look_ms = now_ms + limits::REBASE_LOOK_MS * 3 / 4;
        }
        is_due
    }

    /// Whether the generation's age has by now cost as much as a rebase would. Rebasing then costs at most twice as
    /// much as the best choice in hindsight, however long the service goes on like this.
    pub(super) fn pays(&mut self, overhead_bytes: u64, write_bytes: u64) -> bool {
        let (bytes, counted) = self.overhead;
        let more_bytes = overhead_bytes.saturating_mul(self.deltas.saturating_sub(counted).into());
        self.overhead = (bytes.saturating_add(more_bytes), self.deltas);
        self.overhead.0 >= write_bytes.saturating_add(limits::REBASE_FIXED_BYTES)
            && self.deltas >= self.rested_at
    }

    /// Whether a rebase may be tried: the last attempt has not just failed.
    pub(super) const fn may_rebase(&self) -> bool {
        self.deltas >= self.rebase_at
    }

    /// The store refused a delta because the generation has too many packs.
    pub(super) fn refused(&mut self) {
        self.full = true;
        // It counts as a delta, or a failed rebase would be retried at once.
        self.taken();
    }

    /// Whether a rebase is due, given the growth that the store reports.
    pub(super) fn is_due(&self, growth: Option<&Growth>) -> bool {
        let policy = RebasePolicy { deltas: self.policy.deltas.max(self.rested_at), ..self.policy };
        let grown = |growth: &Growth| {
            let delta_bytes = growth.delta_bytes.saturating_sub(self.delta_bytes_begun);
            policy.due(&Growth { deltas: self.deltas, delta_bytes, ..*growth }).is_some()
        };
        (self.full || self.deltas >= policy.deltas || growth.is_some_and(grown)) && self.may_rebase()
    }

    /// Whether a rebase may wait for a busy guest.
    ///
    /// A delta must not fill up, so its rebase stops waiting when it is half full. The exception is one that rewrites
    /// the chunks of scattered writes while the guest has turned to bulk data, which it would slow down the most.
    pub(super) fn may_yield(&self, estimate: &RebaseEstimate, is_costly: bool, is_bulk: bool) -> bool {
        let chunks_max = if is_bulk && is_costly { DELTA_CHUNKS_MAX / 4 * 3 } else { DELTA_CHUNKS_MAX / 2 };
        let deltas_max = self.policy.deltas.min(limits::REBASE_AFTER_CREATED);
        !estimate.is_urgent && !self.full && self.deltas < deltas_max && estimate.chunks <= chunks_max
    }

    /// Whether a rebase can wait for a durable snapshot, which avoids dropping the snapshots that the peers hold.
    pub(super) fn can_wait(&self) -> bool {
        !self.full && self.deltas < limits::REBASE_POSTPONED_MAX
    }

    /// Whether the generation still has most of its room for the snapshots that are taken during a rebase.
    pub(super) const fn is_young(&self) -> bool {
        !self.full && self.deltas < limits::REBASE_POSTPONED_MAX / 4
    }

    /// Makes the next measurement of the generation due at once.
    pub(super) const fn look_again(&mut self) {
        self.look_ms = 0;
    }

    /// Whether the generation has room for the few snapshots of a synchronous service that waits for its peers.
    pub(super) const fn can_stage(&self) -> bool {
        !self.full && self.deltas < limits::REBASE_STAGED_DELTAS_MAX
    }

    /// The number of deltas beyond those at which a rebase no longer waits for a durable snapshot.
    pub(super) const fn excess_deltas(&self) -> u32 {
        self.deltas.saturating_sub(limits::REBASE_POSTPONED_MAX)
    }

    pub(super) const fn rebase_begun(&mut self) {
        self.rebasing_for = 0;
    }

    /// A rebase was committed, and these deltas follow the new base.
    pub(super) fn rebased(&mut self, deltas: usize, delta_bytes: u64) {
        self.deltas = u32::try_from(deltas).unwrap_or(u32::MAX);
        self.delta_bytes_begun = delta_bytes;
        self.rebase_at = 0;
        self.full = false;
        self.overhead = (0, self.deltas);
        let slow = if self.rebasing_for < limits::REBASE_SLOW_SNAPSHOTS { 0 } else { self.rebasing_for };
        let rest = slow.saturating_mul(limits::REBASE_SLOW_SHARE - 1);
        self.rested_at = rest.saturating_add(self.deltas.min(slow)).min(limits::REBASE_AFTER_CREATED);
    }

    /// A rebase failed. It is retried only after some more snapshots, because each attempt is costly.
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

    #[test]
    fn a_rebase_yields_only_while_the_delta_and_the_disk_have_room() {
        let generation = Generation::of(None, &[], policy(1_000));
        let estimate =
            |eighths| RebaseEstimate { chunks: DELTA_CHUNKS_MAX / 8 * eighths, ..RebaseEstimate::default() };
        assert!(generation.may_yield(&estimate(4), true, false));
        assert!(!generation.may_yield(&RebaseEstimate { is_urgent: true, ..estimate(1) }, true, true));
        assert!(!generation.may_yield(&estimate(6), true, false));
        assert!(generation.may_yield(&estimate(6), true, true), "bulk data follows scattered writes");
        assert!(!generation.may_yield(&estimate(6), false, true), "a rebase of bulk data is cheap");
        assert!(!generation.may_yield(&estimate(7), true, true));
    }

    #[test]
    fn a_rebase_pays_once_the_overhead_adds_up_to_its_cost() {
        let deltas = |write_bytes, step| {
            let mut generation = Generation::of(None, &[], policy(1_000));
            generation.rebased(0, 0);
            (1..1_000_u64).find(|deltas| {
                generation.taken();
                deltas % step == 0 && generation.pays(1_024 * deltas, write_bytes)
            })
        };
        assert_eq!(
            [deltas(MIB, 1), deltas(16 * MIB, 1), deltas(1_024 * MIB, 1)],
            [Some(51), Some(182), None]
        );
        assert_eq!(deltas(MIB, 10), Some(50), "it is measured only now and then");
    }

    /// At ten snapshots a second, the next rebase was due as soon as the last one had ended.
    #[test]
    fn slow_rebases_leave_time_between_them() {
        for (lasted, next) in [(3, 57), (30, 90), (150, 50)] {
            let mut generation = Generation::of(None, &[], policy(60));
            generation.rebase_begun();
            (0..lasted).for_each(|_| generation.taken());
            generation.rebased(lasted, 0);
            let due = (1..).find(|_| {
                generation.taken();
                generation.is_due(None)
            });
            assert_eq!(due, Some(next));
            generation.rebased(lasted, 0);
            generation.set_policy(policy(3));
            assert!(generation.is_due(None), "a lower threshold applies at once");
        }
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
