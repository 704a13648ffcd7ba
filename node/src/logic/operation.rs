//! The course of an operator's command on the primary.
//!
//! ```text
//!                ┌─ stop ───── shut down or cut ──────────────┐
//!   announcing ──┼─ restart ── shut down or cut ── power on ──┼─▶ saving ──▶ confirming ──▶ done
//!                ├─ start ──────────────────────── power on ──┤
//!                └─ rollback ─ freeze ── pinning ── restore ──┘
//! ```
//!
//! The standbys learn of the command before it begins and of its result before it returns, so that each node treats
//! clients accordingly by then. A failure skips to confirming.

use serde::{Deserialize, Serialize};
use sustain_proto::Held;
use sustain_proto::wire::PowerState;

/// How long the standbys may take to notice a change. They ask for it once a second.
const AGREEMENT_MS: u64 = 3_000;

/// Between two requests to shut down. A guest that is still booting misses them.
const SHUTDOWN_REPEAT_MS: u64 = 3_000;

/// How long a rollback holds the clients while other nodes pin the state that it leaves.
const PINNING_MS: u64 = 60_000;

/// How long a result may take to become durable. A guess, for a large rollback over a slow link.
const SAVING_MS: u64 = 15 * 60_000;

/// How long snapshots may fail before a command does.
const SNAPSHOT_FAILING_MS: u64 = 10_000;

/// How long a result is given to reach the peers when there are too few of them for it to become durable.
const SPREADING_MS: u64 = 1_000;

/// How a guest is powered off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Shutdown {
    /// It is asked to, and has this long.
    Clean { timeout_ms: u64 },
    /// Its power is cut.
    Force,
}

/// What the operator asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Goal {
    Stop(Shutdown),
    Start,
    Restart(Shutdown),
    /// With `force`, it proceeds even if no other node has pinned the state that it leaves.
    RollBack {
        to: Held,
        force: bool,
        cold_boot: bool,
    },
}

/// Work for the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    RequestShutdown,
    PowerOff,
    /// With `fall_back`, the previous hardware is used if the configured one fails.
    PowerOn {
        fall_back: bool,
    },
    /// Check that `to` is stored, take a snapshot, and leave the guest paused.
    Freeze {
        to: Held,
    },
    /// Undo the freeze.
    Thaw,
    /// Replace the frozen VM by that of `to`, and save it as the next snapshot.
    Restore {
        to: Held,
        cold_boot: bool,
    },
}

/// The state of the service.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
pub(crate) struct Facts {
    pub(crate) is_off: bool,
    /// A snapshot of the VM as it is now, powered on or off, is in this node's store.
    pub(crate) is_saved: bool,
    /// Such a snapshot is durable.
    pub(crate) is_durable: bool,
    /// Enough peers are reachable for that.
    pub(crate) can_be_durable: bool,
    /// The reachable standbys know the state that this node reports.
    pub(crate) peers_agree: bool,
    /// This node has pinned the frozen state.
    pub(crate) is_pinned_here: bool,
    /// Enough other nodes have pinned it.
    pub(crate) is_pinned_elsewhere: bool,
    /// Why snapshots fail.
    pub(crate) snapshot_error: Option<String>,
}

/// The reason for a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Setback {
    /// The guest did not power off in this time.
    StillRunning {
        timeout_ms: u64,
    },
    /// Too few nodes pinned the state that a rollback would leave.
    NotPinned,
    Failed(String),
}

/// What the driver must do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Next {
    Do(Step),
    /// The command has ended. Success says whether its result is durable.
    Done(Result<bool, Setback>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Announcing,
    ShuttingDown { request_ms: u64 },
    PoweringOn,
    Freezing,
    Pinning,
    Restoring,
    Saving,
    Confirming(Result<bool, Setback>),
}

/// A command in progress.
#[derive(Debug)]
pub(crate) struct Operation {
    goal: Goal,
    phase: Phase,
    /// When the phase began.
    since_ms: u64,
    /// The VM has not finished the last step.
    is_waiting: bool,
}

impl Operation {
    pub(crate) const fn new(goal: Goal, now_ms: u64) -> Self {
        Self { goal, phase: Phase::Announcing, since_ms: now_ms, is_waiting: false }
    }

    pub(crate) const fn goal(&self) -> Goal {
        self.goal
    }

    /// The state to report, until the result is known.
    pub(crate) const fn power(&self) -> Option<PowerState> {
        match (&self.phase, self.goal) {
            (Phase::Confirming(_), _) => None,
            (_, Goal::Stop(_)) => Some(PowerState::Stopping),
            (_, Goal::Start) => Some(PowerState::Starting),
            (_, Goal::Restart(_)) => Some(PowerState::Restarting),
            (_, Goal::RollBack { .. }) => Some(PowerState::RollingBack),
        }
    }

    /// Whether clients must wait, because what they do would be discarded.
    pub(crate) const fn holds_clients(&self) -> bool {
        matches!(self.phase, Phase::Freezing | Phase::Pinning | Phase::Restoring)
    }

    /// Whether the guest is paused, or about to be, and only [`Step::Thaw`] resumes it.
    pub(crate) const fn is_frozen(&self) -> bool {
        matches!(self.phase, Phase::Freezing | Phase::Pinning)
    }

    /// Whether the VM is in its final state, and only durability is outstanding.
    pub(crate) const fn is_saving(&self) -> bool {
        matches!(self.phase, Phase::Saving)
    }

    fn enter(&mut self, now_ms: u64, phase: Phase, step: Option<Step>) -> Option<Next> {
        (self.phase, self.since_ms, self.is_waiting) = (phase, now_ms, step.is_some());
        step.map(Next::Do)
    }

    fn end(&mut self, now_ms: u64, result: Result<bool, Setback>, step: Option<Step>) -> Option<Next> {
        self.enter(now_ms, Phase::Confirming(result), step)
    }

    /// The VM has finished a step.
    pub(crate) fn stepped(&mut self, now_ms: u64, outcome: Result<(), String>) {
        self.is_waiting = false;
        match (&self.phase, outcome) {
            (Phase::Confirming(_), _) => None,
            (_, Err(why)) => self.end(now_ms, Err(Setback::Failed(why)), None),
            (Phase::Freezing, Ok(())) => self.enter(now_ms, Phase::Pinning, None),
            (Phase::PoweringOn | Phase::Restoring, Ok(())) => self.enter(now_ms, Phase::Saving, None),
            _ => None,
        };
    }

    /// A guest that the command has booted never passed its probe. It is powered off again.
    pub(crate) fn unhealthy(&mut self, now_ms: u64, why: String) -> Option<Next> {
        let has_booted = self.is_saving() && matches!(self.goal, Goal::Start | Goal::Restart(_));
        has_booted.then(|| self.end(now_ms, Err(Setback::Failed(why)), Some(Step::PowerOff)))?
    }

    pub(crate) fn next(&mut self, now_ms: u64, facts: &Facts) -> Option<Next> {
        if self.is_waiting {
            return None;
        }
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        let agreed = facts.peers_agree || elapsed_ms >= AGREEMENT_MS;
        match (&self.phase, self.goal) {
            (Phase::Announcing, _) if !agreed => None,
            (Phase::Announcing, Goal::RollBack { to, .. }) => {
                self.enter(now_ms, Phase::Freezing, Some(Step::Freeze { to }))
            }
            (Phase::Announcing, Goal::Start) => {
                self.enter(now_ms, Phase::PoweringOn, Some(Step::PowerOn { fall_back: false }))
            }
            (Phase::Announcing, _) => self.enter(now_ms, Phase::ShuttingDown { request_ms: now_ms }, None),
            (Phase::ShuttingDown { .. }, Goal::Restart(_)) if facts.is_off => {
                self.enter(now_ms, Phase::PoweringOn, Some(Step::PowerOn { fall_back: true }))
            }
            (Phase::ShuttingDown { .. }, _) if facts.is_off => self.enter(now_ms, Phase::Saving, None),
            (&Phase::ShuttingDown { request_ms }, Goal::Stop(how) | Goal::Restart(how)) => {
                self.shut_down(now_ms, how, request_ms)
            }
            (Phase::Pinning, Goal::RollBack { to, force, cold_boot }) => {
                if facts.is_pinned_here
                    && (facts.is_pinned_elsewhere || (force && elapsed_ms >= AGREEMENT_MS))
                {
                    self.enter(now_ms, Phase::Restoring, Some(Step::Restore { to, cold_boot }))
                } else if elapsed_ms >= PINNING_MS {
                    self.end(now_ms, Err(Setback::NotPinned), Some(Step::Thaw))
                } else {
                    None
                }
            }
            (Phase::Saving, _) => {
                let result = self.saved(elapsed_ms, facts)?;
                self.end(now_ms, result, None)
            }
            (Phase::Confirming(result), _) => agreed.then(|| Next::Done(result.clone())),
            _ => None,
        }
    }

    fn shut_down(&mut self, now_ms: u64, how: Shutdown, request_ms: u64) -> Option<Next> {
        let step = match how {
            Shutdown::Force => Step::PowerOff,
            // The guest is asked at least once, however short the timeout.
            Shutdown::Clean { timeout_ms }
                if request_ms > self.since_ms && now_ms.saturating_sub(self.since_ms) >= timeout_ms =>
            {
                return self.end(now_ms, Err(Setback::StillRunning { timeout_ms }), None);
            }
            Shutdown::Clean { .. } if now_ms < request_ms => return None,
            Shutdown::Clean { .. } => Step::RequestShutdown,
        };
        (self.phase, self.is_waiting) =
            (Phase::ShuttingDown { request_ms: now_ms + SHUTDOWN_REPEAT_MS }, true);
        Some(Next::Do(step))
    }

    fn saved(&self, elapsed_ms: u64, facts: &Facts) -> Option<Result<bool, Setback>> {
        let failed = |why: String| Some(Err(Setback::Failed(why)));
        if facts.is_off && matches!(self.goal, Goal::Start | Goal::Restart(_)) {
            return failed("the guest powered off again while it booted".to_owned());
        }
        if facts.is_durable {
            return Some(Ok(true));
        }
        match facts.snapshot_error.as_ref().filter(|_| !facts.is_saved) {
            Some(why) if elapsed_ms >= SNAPSHOT_FAILING_MS => {
                failed(format!("the result is not saved: {why}"))
            }
            _ if facts.is_saved && !facts.can_be_durable && elapsed_ms >= SPREADING_MS => Some(Ok(false)),
            _ => (elapsed_ms >= SAVING_MS).then_some(Ok(false)),
        }
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, Term};

    use super::*;

    const TO: Held = Held { term: Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 }, seq: 4 };

    fn agreed() -> Facts {
        Facts { peers_agree: true, can_be_durable: true, ..Facts::default() }
    }

    /// Runs a command with constant facts until it ends or the time is up. Every step succeeds at once.
    fn run(operation: &mut Operation, times_ms: std::ops::Range<u64>, facts: &Facts) -> Vec<Next> {
        let mut all = Vec::new();
        for now_ms in times_ms.step_by(100) {
            all.extend(operation.next(now_ms, facts));
            match all.last() {
                Some(Next::Done(_)) => break,
                _ if operation.is_waiting => operation.stepped(now_ms, Ok(())),
                _ => {}
            }
        }
        all
    }

    #[test]
    fn a_guest_that_ignores_the_request_is_asked_again_and_never_cut_off() {
        let mut stop = Operation::new(Goal::Stop(Shutdown::Clean { timeout_ms: 7_000 }), 0);
        let mut expected = vec![Next::Do(Step::RequestShutdown); 3];
        expected.push(Next::Done(Err(Setback::StillRunning { timeout_ms: 7_000 })));
        assert_eq!(run(&mut stop, 0..60_000, &agreed()), expected);
    }

    #[test]
    fn a_stop_returns_only_when_it_is_durable_and_the_standbys_know() {
        let mut stop = Operation::new(Goal::Stop(Shutdown::Force), 0);
        assert_eq!(run(&mut stop, 0..200, &agreed()), [Next::Do(Step::PowerOff)]);
        let saved = Facts { is_off: true, is_saved: true, ..agreed() };
        assert_eq!(run(&mut stop, 200..60_000, &saved), []);
        let durable = Facts { is_durable: true, ..saved };
        assert_eq!(run(&mut stop, 60_000..61_000, &Facts { peers_agree: false, ..durable.clone() }), []);
        assert_eq!(stop.power(), None);
        assert_eq!(run(&mut stop, 61_000..61_100, &durable), [Next::Done(Ok(true))]);
    }

    #[test]
    fn a_command_does_not_wait_for_peers_that_do_not_exist() {
        let facts = Facts { is_saved: true, can_be_durable: false, ..agreed() };
        let steps = run(&mut Operation::new(Goal::Start, 0), 0..2_000, &facts);
        assert_eq!(steps, [Next::Do(Step::PowerOn { fall_back: false }), Next::Done(Ok(false))]);
    }

    #[test]
    fn a_rollback_restores_only_once_the_state_that_it_leaves_is_pinned() {
        let goal = |force| Goal::RollBack { to: TO, force, cold_boot: false };
        let (freeze, restore) =
            (Next::Do(Step::Freeze { to: TO }), Next::Do(Step::Restore { to: TO, cold_boot: false }));
        let refused = [freeze.clone(), Next::Do(Step::Thaw), Next::Done(Err(Setback::NotPinned))];
        let only_here = Facts { is_pinned_here: true, ..agreed() };
        assert_eq!(run(&mut Operation::new(goal(false), 0), 0..99_000, &only_here), refused);
        assert_eq!(run(&mut Operation::new(goal(true), 0), 0..99_000, &agreed()), refused);
        let proceeds = [freeze, restore];
        assert_eq!(run(&mut Operation::new(goal(true), 0), 0..9_000, &only_here), proceeds);
        let pinned = Facts { is_pinned_elsewhere: true, ..only_here };
        assert_eq!(run(&mut Operation::new(goal(false), 0), 0..300, &pinned), proceeds);
    }

    #[test]
    fn a_boot_that_never_passes_its_probe_is_powered_off() {
        let mut start = Operation::new(Goal::Start, 0);
        assert_eq!(start.unhealthy(0, "refused".to_owned()), None);
        run(&mut start, 0..500, &agreed());
        assert_eq!(start.unhealthy(500, "refused".to_owned()), Some(Next::Do(Step::PowerOff)));
        start.stepped(600, Ok(()));
        assert_eq!(start.next(700, &agreed()), Some(Next::Done(Err(Setback::Failed("refused".to_owned())))));
    }
}
