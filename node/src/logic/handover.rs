//! How a server hands its service over before its node ends, so that nothing is lost and the outage is short.
//!
//! ```text
//!   serves on:      save ─▶ spread ─┐
//!   stands still:                   └─▶ save the last ─▶ spread ─▶ give up ─▶ a successor is heard ─▶ done
//! ```
//! The first round leaves little for the second, in which the guest stands still.

/// How long the others have to take what is saved: after it the service is given up with what they have then. Less than
/// what service managers wait for a program to end (90 s by systemd).
const SPREAD_MS: u64 = 40_000;

/// The same for an urgent handover, during all of which clients wait.
const URGENT_MS: u64 = 15_000;

/// Between two tries to save, where a snapshot can't be taken now.
const RETRY_MS: u64 = 250;

/// How long a successor is waited for. It is heard when it has been elected.
const SUCCESSOR_MS: u64 = 5_000;

/// What is to be done next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandOverStep {
    /// Take a snapshot.
    Save,
    /// Take one after which the guest stands still.
    SaveLast,
    /// Give the service up: whoever is elected goes on.
    GiveUp,
    /// Keep the service: what it did is not saved, or not with the others.
    Stay,
    /// The node may end.
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// To be saved from this time on.
    Due(u64),
    Saving,
    /// Saved as the snapshot of this number.
    Spreading(u64),
    /// Given up at this time.
    GivenUp(u64),
    Done,
}

/// A hand-over under way.
#[derive(Debug)]
pub struct HandOver {
    tolerance: u32,
    /// Whether the service may stay here as well.
    may_stay: bool,
    /// By then the others have what they are to have, or do without.
    spread_until_ms: u64,
    is_last: bool,
    stage: Stage,
    /// The newest snapshot that survives losses, and how many.
    spread: Option<(u64, u32)>,
}

impl HandOver {
    /// A hand-over that begins now, of a service whose durable snapshots survive so many losses. If it may stay, it
    /// does where it can't be saved.
    #[must_use]
    pub const fn new(now_ms: u64, tolerance: u32, may_stay: bool) -> Self {
        let spread_until_ms = now_ms + SPREAD_MS;
        Self { tolerance, may_stay, spread_until_ms, is_last: false, stage: Stage::Due(now_ms), spread: None }
    }

    /// Skips the first round and shortens the deadline: the disk has room for one more snapshot at best.
    pub(crate) const fn urgent(self, now_ms: u64) -> Self {
        Self { is_last: true, spread_until_ms: now_ms + URGENT_MS, ..self }
    }

    /// Whether the guest is to stand still from the next snapshot on, or does.
    #[must_use]
    pub const fn is_last(&self) -> bool {
        self.is_last
    }

    /// The service does not run here any more: there is nothing left to hand over.
    pub fn gone(&mut self, now_ms: u64) {
        if !matches!(self.stage, Stage::GivenUp(_) | Stage::Done) {
            self.stage = Stage::GivenUp(now_ms);
        }
    }

    /// A snapshot was taken as it was asked for, with this number; or could not be.
    pub fn saved(&mut self, now_ms: u64, seq: Option<u64>) {
        if self.stage == Stage::Saving {
            self.stage = seq.map_or(Stage::Due(now_ms + RETRY_MS), Stage::Spreading);
        }
    }

    /// A snapshot of this reign survives so many losses.
    pub fn spread(&mut self, seq: u64, level: Option<u32>) {
        if let Some(level) = level {
            self.spread = self.spread.max(Some((seq, level)));
        }
    }

    /// What to do now, if anything. `others` is the number of nodes that can be reached, and `is_succeeded` whether one
    /// of them is heard as the server.
    pub fn next(&mut self, now_ms: u64, others: usize, is_succeeded: bool) -> Option<HandOverStep> {
        let is_late = now_ms >= self.spread_until_ms;
        match self.stage {
            Stage::Due(_) if is_late && self.may_stay => Some(self.stay()),
            Stage::Spreading(_) if is_late && self.may_stay && !self.is_last => Some(self.stay()),
            Stage::Due(_) if is_late && self.is_last => Some(self.give_up(now_ms)),
            Stage::Due(at_ms) if at_ms <= now_ms => {
                self.is_last |= is_late;
                self.stage = Stage::Saving;
                Some(if self.is_last { HandOverStep::SaveLast } else { HandOverStep::Save })
            }
            Stage::Spreading(seq) if is_late || self.is_spread(seq, others) => {
                if self.is_last {
                    return Some(self.give_up(now_ms));
                }
                self.is_last = true;
                self.stage = Stage::Saving;
                Some(HandOverStep::SaveLast)
            }
            Stage::GivenUp(since_ms) if is_succeeded || others == 0 || now_ms >= since_ms + SUCCESSOR_MS => {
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

    fn give_up(&mut self, now_ms: u64) -> HandOverStep {
        self.stage = Stage::GivenUp(now_ms);
        HandOverStep::GiveUp
    }

    /// Whether the others have as many copies as they are to have, or as they can.
    fn is_spread(&self, seq: u64, others: usize) -> bool {
        let Some(most) = u32::try_from(others).unwrap_or(u32::MAX).checked_sub(1) else { return true };
        self.spread.is_some_and(|(newest, level)| newest >= seq && level >= self.tolerance.min(most))
    }
}

#[cfg(test)]
mod tests {
    use super::HandOverStep::{Done, GiveUp, Save, SaveLast, Stay};
    use super::*;

    #[test]
    fn it_saves_twice_and_ends_when_another_serves() {
        let mut hand_over = HandOver::new(1_000, 1, false);
        assert_eq!(hand_over.next(1_000, 3, false), Some(Save));
        assert_eq!(hand_over.next(1_001, 3, false), None);
        hand_over.saved(1_050, Some(7));
        hand_over.spread(6, Some(2));
        hand_over.spread(7, Some(0));
        assert_eq!(hand_over.next(1_060, 3, false), None, "one other node has it, and two are to");
        hand_over.spread(7, Some(1));
        assert!(!hand_over.is_last());
        assert_eq!(hand_over.next(1_070, 3, false), Some(SaveLast));
        hand_over.saved(1_080, Some(8));
        assert_eq!(hand_over.next(1_090, 3, false), None);
        hand_over.spread(8, Some(1));
        assert_eq!(hand_over.next(1_100, 3, false), Some(GiveUp));
        assert_eq!(hand_over.next(1_110, 3, false), None);
        assert_eq!(hand_over.next(1_120, 3, true), Some(Done));
        assert_eq!(hand_over.next(9_999, 3, true), None);
    }

    #[test]
    fn a_snapshot_that_can_not_be_taken_is_tried_again() {
        let mut hand_over = HandOver::new(0, 1, false);
        assert_eq!(hand_over.next(0, 3, false), Some(Save));
        hand_over.saved(10, None);
        assert_eq!(hand_over.next(11, 3, false), None);
        assert_eq!(hand_over.next(10 + RETRY_MS, 3, false), Some(Save));
    }

    /// All nodes of a cluster are stopped at once: nobody is there to wait for.
    #[test]
    fn what_nobody_can_take_is_saved_here_and_not_waited_for() {
        let mut hand_over = HandOver::new(0, 1, false);
        assert_eq!(hand_over.next(0, 1, false), Some(Save));
        hand_over.saved(10, Some(1));
        assert_eq!(hand_over.next(20, 1, false), None);
        assert_eq!(hand_over.next(30, 0, false), Some(SaveLast));
        hand_over.saved(40, Some(2));
        assert_eq!(hand_over.next(50, 0, false), Some(GiveUp));
        assert_eq!(hand_over.next(60, 0, false), Some(Done));
    }

    /// The disk of its machine was full, so it was to run on another one. It was given up, and went on from an old
    /// state.
    #[test]
    fn a_service_that_need_not_go_stays_where_it_can_not_be_saved() {
        let steps = |is_saved: bool, may_stay: bool| {
            let mut hand_over = HandOver::new(0, 1, may_stay);
            let mut steps = Vec::new();
            for now_ms in (0..100_000).step_by(50) {
                let step = hand_over.next(now_ms, 3, false);
                if let Some(Save | SaveLast) = step {
                    hand_over.saved(now_ms, is_saved.then_some(7));
                }
                steps.extend(step.filter(|step| steps.last() != Some(step)));
            }
            steps
        };
        assert_eq!(steps(false, true), [Save, Stay]);
        assert_eq!(steps(true, true), [Save, Stay], "nobody takes it");
        assert_eq!(steps(true, false), [Save, SaveLast, GiveUp, Done]);
    }

    #[test]
    fn it_ends_in_time_whatever_does_not_work() {
        // No snapshot can be taken.
        let mut hand_over = HandOver::new(0, 1, false);
        let mut steps = Vec::new();
        for now_ms in (0..100_000).step_by(50) {
            let step = hand_over.next(now_ms, 3, false);
            if let Some(Save | SaveLast) = step {
                hand_over.saved(now_ms, None);
            }
            steps.extend(step.filter(|step| steps.last() != Some(step)));
        }
        assert_eq!(steps, [Save, SaveLast, GiveUp, Done]);
        // Nobody takes what is saved.
        let mut hand_over = HandOver::new(0, 1, false);
        assert_eq!(hand_over.next(0, 3, false), Some(Save));
        hand_over.saved(10, Some(1));
        assert_eq!(hand_over.next(SPREAD_MS - 1, 3, false), None);
        assert_eq!(hand_over.next(SPREAD_MS, 3, false), Some(SaveLast));
        hand_over.saved(SPREAD_MS + 10, Some(2));
        assert_eq!(hand_over.next(SPREAD_MS + 20, 3, false), Some(GiveUp));
        assert_eq!(hand_over.next(SPREAD_MS + 20 + SUCCESSOR_MS, 3, false), Some(Done));
    }
}
