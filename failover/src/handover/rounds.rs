//! The handover of a service to another node, without data loss and with a short outage.
//!
//! ```text
//!   VM runs:     save ─▶ replicate ─┐
//!   VM paused:                      └─▶ save the last ─▶ replicate ─▶ step down ─▶ successor heard ─▶ done
//! ```
//! The first round leaves little data for the second, during which the guest is paused. For a synchronous service
//! the second round is the commit of a checkpoint, and a move also waits for its target in between.

/// The replication timeout, after which the primary steps down with whatever the others have. It is below the stop
/// timeout of service managers (90 s in systemd).
const REPLICATION_MS: u64 = 40_000;

/// The replication timeout of an urgent handover, during all of which clients wait.
const URGENT_MS: u64 = 15_000;

/// How long the guest keeps running while the target of a move loads its memory.
const TARGET_MS: u64 = 20_000;

/// Delay before retrying a failed snapshot.
const RETRY_MS: u64 = 250;

/// How long to wait for a successor, whose heartbeats start once it is elected.
const SUCCESSOR_MS: u64 = 5_000;

/// The next step of a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandOverStep {
    /// Take a snapshot.
    Save,
    /// Take a snapshot and leave the guest paused.
    SaveLast,
    /// Step down, so that the elected node continues.
    GiveUp,
    /// Keep the service, because its state could not be saved or replicated.
    Stay,
    /// The handover is over, and the node may exit.
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// A snapshot is due at this time.
    Due(u64),
    Saving,
    /// Replicating the snapshot with this number.
    Replicating(u64),
    /// The log has the guest's last state.
    Committed,
    /// Stepped down at this time.
    SteppedDown(u64),
    Done,
}

/// A handover in progress.
#[derive(Debug)]
pub struct HandOver {
    tolerance: u32,
    /// Whether the service may stay on this node.
    may_stay: bool,
    /// The deadline for replication.
    deadline_ms: u64,
    /// The last round does not begin before then.
    target_until_ms: u64,
    is_last: bool,
    stage: Stage,
    /// The number and durability level of the newest replicated snapshot.
    replicated: Option<(u64, u32)>,
}

impl HandOver {
    /// Starts a handover of a service whose durable snapshots survive `tolerance` losses. With `may_stay`, the
    /// service stays here if it cannot be saved.
    #[must_use]
    pub const fn new(now_ms: u64, tolerance: u32, may_stay: bool) -> Self {
        let deadline_ms = now_ms + REPLICATION_MS;
        Self {
            tolerance,
            may_stay,
            deadline_ms,
            target_until_ms: 0,
            is_last: false,
            stage: Stage::Due(now_ms),
            replicated: None,
        }
    }

    /// Skips the first round and shortens the deadline: the disk has space for one more snapshot at best.
    pub fn disk_filled(&mut self, now_ms: u64) {
        if !self.is_last {
            self.is_last = true;
            self.deadline_ms = self.deadline_ms.min(now_ms + URGENT_MS);
        }
    }

    /// Halves the time for replication, because a stopping node has used the rest to prepare its guest.
    pub fn hurry(&mut self, now_ms: u64) {
        self.deadline_ms = self.deadline_ms.min(now_ms + REPLICATION_MS / 2);
    }

    /// Delays the last round until [`HandOver::target_ready`], within a bound.
    pub(crate) const fn awaiting_target(self, now_ms: u64) -> Self {
        Self { target_until_ms: now_ms + TARGET_MS, ..self }
    }

    pub(crate) const fn awaits_target(&self, now_ms: u64) -> bool {
        !self.is_last && now_ms < self.target_until_ms
    }

    pub const fn target_ready(&mut self) {
        self.target_until_ms = 0;
    }

    /// Records that the target has loaded the memory of snapshot `seq`. It is ready if that is the first round's.
    pub(crate) fn target_loaded(&mut self, seq: u64) {
        if matches!(self.stage, Stage::Replicating(first) if first <= seq) {
            self.target_ready();
        }
    }

    /// Records that the guest's last state is committed in the log, in place of the last snapshot.
    pub fn committed(&mut self) {
        if self.is_last && self.stage == Stage::Saving {
            self.stage = Stage::Committed;
        }
    }

    /// Whether the last snapshot is being replicated, and there is time left for that.
    pub(crate) const fn is_replicating_last(&self, now_ms: u64) -> bool {
        self.is_last && matches!(self.stage, Stage::Replicating(_)) && now_ms < self.deadline_ms
    }

    /// Whether the handover is in its last round, in which the guest is paused.
    #[must_use]
    pub const fn is_last(&self) -> bool {
        self.is_last
    }

    /// Records that the service no longer runs here, so nothing is left to hand over.
    pub fn gone(&mut self, now_ms: u64) {
        if !matches!(self.stage, Stage::SteppedDown(_) | Stage::Done) {
            self.stage = Stage::SteppedDown(now_ms);
        }
    }

    /// Records the number of the requested snapshot, or `None` if it failed.
    pub fn saved(&mut self, now_ms: u64, seq: Option<u64>) {
        if self.stage == Stage::Saving {
            self.stage = seq.map_or(Stage::Due(now_ms + RETRY_MS), Stage::Replicating);
        }
    }

    /// Records that snapshot `seq` of this term survives `level` losses.
    pub fn spread(&mut self, seq: u64, level: Option<u32>) {
        if let Some(level) = level {
            self.replicated = self.replicated.max(Some((seq, level)));
        }
    }

    /// Returns the next step, if one is due. `others` is the number of reachable nodes, and `is_succeeded` whether
    /// a new primary is known.
    pub fn next(&mut self, now_ms: u64, others: usize, is_succeeded: bool) -> Option<HandOverStep> {
        let is_late = now_ms >= self.deadline_ms;
        match self.stage {
            Stage::Due(_) if is_late && self.may_stay => Some(self.stay()),
            Stage::Replicating(_) if is_late && self.may_stay && !self.is_last => Some(self.stay()),
            Stage::Due(_) if is_late && self.is_last => Some(self.step_down(now_ms)),
            Stage::Due(at_ms) if at_ms <= now_ms => {
                self.is_last |= is_late;
                self.stage = Stage::Saving;
                Some(if self.is_last { HandOverStep::SaveLast } else { HandOverStep::Save })
            }
            Stage::Committed => Some(self.step_down(now_ms)),
            Stage::Replicating(_) if self.awaits_target(now_ms) => None,
            Stage::Replicating(seq) if is_late || self.is_replicated(seq, others) => {
                if self.is_last {
                    return Some(self.step_down(now_ms));
                }
                self.is_last = true;
                self.stage = Stage::Saving;
                Some(HandOverStep::SaveLast)
            }
            Stage::SteppedDown(since_ms)
                if is_succeeded || others == 0 || now_ms >= since_ms + SUCCESSOR_MS =>
            {
                self.stage = Stage::Done;
                Some(HandOverStep::Done)
            }
            _ => None,
        }
    }

    fn stay(&mut self) -> HandOverStep {
        self.stage = Stage::Done;
        HandOverStep::Stay
    }

    fn step_down(&mut self, now_ms: u64) -> HandOverStep {
        self.stage = Stage::SteppedDown(now_ms);
        HandOverStep::GiveUp
    }

    /// Whether the other nodes have the required number of copies, or as many as possible.
    fn is_replicated(&self, seq: u64, others: usize) -> bool {
        let Some(most) = u32::try_from(others).unwrap_or(u32::MAX).checked_sub(1) else { return true };
        self.replicated.is_some_and(|(newest, level)| newest >= seq && level >= self.tolerance.min(most))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HandOverStep::{Done, GiveUp, Save, SaveLast, Stay};

    #[test]
    fn a_move_pauses_the_guest_only_after_its_target_has_loaded_the_first_snapshot() {
        let mut handover = HandOver::new(0, 1, true).awaiting_target(0);
        assert_eq!(handover.next(0, 2, false), Some(Save));
        handover.target_loaded(6);
        handover.saved(10, Some(7));
        handover.spread(7, Some(1));
        handover.target_loaded(6);
        assert_eq!(handover.next(20, 2, false), None);
        handover.target_loaded(7);
        assert_eq!(handover.next(30, 2, false), Some(SaveLast));
    }

    #[test]
    fn a_handover_saves_twice_and_ends_with_a_successor() {
        let mut handover = HandOver::new(1_000, 1, false);
        assert_eq!(handover.next(1_000, 3, false), Some(Save));
        assert_eq!(handover.next(1_001, 3, false), None);
        handover.saved(1_050, Some(7));
        handover.spread(6, Some(2));
        handover.spread(7, Some(0));
        assert_eq!(handover.next(1_060, 3, false), None, "one other node has it, but two are required");
        handover.spread(7, Some(1));
        assert!(!handover.is_last());
        assert_eq!(handover.next(1_070, 3, false), Some(SaveLast));
        handover.saved(1_080, Some(8));
        assert_eq!(handover.next(1_090, 3, false), None);
        handover.spread(8, Some(1));
        assert_eq!(handover.next(1_100, 3, false), Some(GiveUp));
        assert_eq!(handover.next(1_110, 3, false), None);
        assert_eq!(handover.next(1_120, 3, true), Some(Done));
        assert_eq!(handover.next(9_999, 3, true), None);
    }

    #[test]
    fn a_synchronous_move_waits_for_its_target_and_then_for_the_commit() {
        for (is_ready, now_ms) in [(true, 30), (false, TARGET_MS)] {
            let mut handover = HandOver::new(0, 1, true).awaiting_target(0);
            assert_eq!(handover.next(0, 2, false), Some(Save));
            handover.saved(10, Some(7));
            handover.spread(7, Some(1));
            assert_eq!(handover.next(now_ms - 1, 2, false), None);
            if is_ready {
                handover.target_ready();
            }
            assert_eq!(handover.next(now_ms, 2, false), Some(SaveLast));
            assert_eq!(handover.next(REPLICATION_MS, 2, false), None);
            handover.committed();
            assert_eq!(handover.next(REPLICATION_MS, 2, false), Some(GiveUp));
        }
    }

    #[test]
    fn a_failed_snapshot_is_retried() {
        let mut handover = HandOver::new(0, 1, false);
        assert_eq!(handover.next(0, 3, false), Some(Save));
        handover.saved(10, None);
        assert_eq!(handover.next(11, 3, false), None);
        assert_eq!(handover.next(10 + RETRY_MS, 3, false), Some(Save));
    }

    /// Regression: the disk filled up during the first round, whose snapshot was retried for 40 s while writes waited.
    #[test]
    fn a_disk_that_fills_up_ends_the_first_round() {
        let mut handover = HandOver::new(0, 0, true);
        assert_eq!(handover.next(0, 2, false), Some(Save));
        handover.saved(10, None);
        handover.disk_filled(10);
        assert_eq!(handover.next(10 + RETRY_MS, 2, false), Some(SaveLast));
        handover.saved(URGENT_MS, None);
        handover.disk_filled(URGENT_MS);
        assert_eq!(handover.next(10 + URGENT_MS, 2, false), Some(Stay));
    }

    /// All nodes of the cluster stop at once, so there is no node to wait for.
    #[test]
    fn without_peers_the_state_is_saved_locally_without_waiting() {
        let mut handover = HandOver::new(0, 1, false);
        assert_eq!(handover.next(0, 1, false), Some(Save));
        handover.saved(10, Some(1));
        assert_eq!(handover.next(20, 1, false), None);
        assert_eq!(handover.next(30, 0, false), Some(SaveLast));
        handover.saved(40, Some(2));
        assert_eq!(handover.next(50, 0, false), Some(GiveUp));
        assert_eq!(handover.next(60, 0, false), Some(Done));
    }

    /// Regression: a service was to be moved off a full disk. The primary stepped down without a snapshot, and the
    /// service resumed from an old one.
    #[test]
    fn an_optional_handover_is_cancelled_if_the_state_cannot_be_saved() {
        let steps = |is_saved: bool, may_stay: bool| {
            let mut handover = HandOver::new(0, 1, may_stay);
            let mut steps = Vec::new();
            for now_ms in (0..100_000).step_by(50) {
                let step = handover.next(now_ms, 3, false);
                if let Some(Save | SaveLast) = step {
                    handover.saved(now_ms, is_saved.then_some(7));
                }
                steps.extend(step.filter(|step| steps.last() != Some(step)));
            }
            steps
        };
        assert_eq!(steps(false, true), [Save, Stay]);
        assert_eq!(steps(true, true), [Save, Stay], "replication fails");
        assert_eq!(steps(true, false), [Save, SaveLast, GiveUp, Done]);
    }

    #[test]
    fn a_handover_ends_in_time_despite_failures() {
        // No snapshot can be taken.
        let mut handover = HandOver::new(0, 1, false);
        let mut steps = Vec::new();
        for now_ms in (0..100_000).step_by(50) {
            let step = handover.next(now_ms, 3, false);
            if let Some(Save | SaveLast) = step {
                handover.saved(now_ms, None);
            }
            steps.extend(step.filter(|step| steps.last() != Some(step)));
        }
        assert_eq!(steps, [Save, SaveLast, GiveUp, Done]);
        // No node accepts the snapshot.
        let mut handover = HandOver::new(0, 1, false);
        assert_eq!(handover.next(0, 3, false), Some(Save));
        handover.saved(10, Some(1));
        assert_eq!(handover.next(REPLICATION_MS - 1, 3, false), None);
        assert_eq!(handover.next(REPLICATION_MS, 3, false), Some(SaveLast));
        handover.saved(REPLICATION_MS + 10, Some(2));
        assert_eq!(handover.next(REPLICATION_MS + 20, 3, false), Some(GiveUp));
        assert_eq!(handover.next(REPLICATION_MS + 20 + SUCCESSOR_MS, 3, false), Some(Done));
    }
}
