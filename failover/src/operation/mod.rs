//! The course of an operator's command on the primary.
//!
//! ```text
//!                ┌─ stop ───── shut down or cut ──────────────┐
//!   announcing ──┼─ restart ── shut down or cut ── power on ──┼─▶ saving ──▶ confirming ──▶ done
//!                ├─ start ──────────────────────── power on ──┤
//!                ├─ rollback ─ freeze ── pinning ── restore ──┤
//!                ├─ reboot ─── pin ── shut down ── power on ──┤
//!                └─ update ─── pin ── trial ── commit ────────┘
//!                                       └───── undo ─────────────────────────▶ confirming
//! ```
//!
//! The primary itself orders a reboot, for a dead guest. An update first waits until the running state is durable.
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

/// How long a reboot waits after the guest's last write to its disk. By default, systemd waits 90 s for a unit that
/// hangs before it stops the next one.
const SHUTDOWN_LULL_MS: u64 = 100_000;

/// How long a reboot waits in all, because a guest that ignores the request may go on writing.
const SHUTDOWN_MS_MAX: u64 = 10 * 60_000;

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
pub enum Shutdown {
    /// It is asked to, and has this long.
    Clean { timeout_ms: u64 },
    /// Its power is cut.
    Force,
}

/// What the operator asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    Stop(Shutdown),
    Start,
    Restart(Shutdown),
    /// With `force`, it proceeds even if no other node has pinned the state that it leaves.
    RollBack {
        to: Held,
        force: bool,
        cold_boot: bool,
    },
    /// Pins the state of a dead guest and restarts it, by a power cut if it does not shut down.
    Reboot(Shutdown),
    Update(Update),
}

/// A new version that has been staged in the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub revision: u64,
    /// How long the version may take to become healthy.
    pub timeout_ms: u64,
    /// Whether the connections that the version opens pass before it is committed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_download: bool,
    /// Whether the version need not pass the service's probe, because it gives up the probed port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_probe: bool,
    /// Whether the guest's connections to NFS and SMB servers pass before the version is committed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_shares: bool,
}

/// The reason for which the primary pins a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    Reboot,
    Update,
}

/// The hardware with which a VM is powered on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootHardware {
    Configured,
    /// The configured one, or the former one if that fails.
    ConfiguredOrFormer,
    /// The former one, because no operator has ordered the boot.
    Former,
}

/// Work for the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    RequestShutdown,
    PowerOff,
    PowerOn(BootHardware),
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
    /// Take a snapshot of the running guest.
    Snapshot,
    /// Take a snapshot, pin it, and leave the guest paused.
    Pin(Occasion),
    /// Resume the paused guest without snapshots or checkpoints, so that any successor resumes the pinned state.
    BeginTrial,
    /// End the trial, and replicate its state.
    Commit,
    /// End the trial, if there is one, by restoring the pinned state.
    Undo,
}

/// The state of the service.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
pub struct Facts {
    pub is_off: bool,
    /// A snapshot of the VM as it is now, powered on or off, is in this node's store.
    pub is_saved: bool,
    /// Such a snapshot is durable.
    pub is_durable: bool,
    /// Enough peers are reachable for that.
    pub can_be_durable: bool,
    /// The reachable standbys know the state that this node reports.
    pub peers_agree: bool,
    /// This node has pinned the frozen state.
    pub is_pinned_here: bool,
    /// Enough other nodes have pinned it.
    pub is_pinned_elsewhere: bool,
    /// Why snapshots fail.
    pub snapshot_error: Option<String>,
}

/// The reason for a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Setback {
    /// The guest did not power off in this time.
    StillRunning {
        timeout_ms: u64,
    },
    /// Too few nodes pinned the state that a rollback would leave.
    NotPinned,
    /// An update did not become healthy, for this reason, and the previous state runs again.
    Undone(String),
    Failed(String),
}

/// What the driver must do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Do(Step),
    /// Run the update's program in the guest, and report its outcome like that of a step.
    Apply(Update),
    /// The command has ended. Success says whether its result is durable.
    Done(Result<bool, Setback>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Unsaved,
    Settling,
    Announcing,
    ShuttingDown { request_ms: u64 },
    PoweringOn,
    Freezing,
    Pinning,
    Restoring,
    BeginningTrial,
    Applying,
    Applied(Result<(), String>),
    Committing,
    Saving,
    Confirming(Result<bool, Setback>),
}

/// A command in progress.
#[derive(Debug)]
pub struct Operation {
    goal: Goal,
    phase: Phase,
    /// When the phase began.
    since_ms: u64,
    /// The VM has not finished the last step.
    is_waiting: bool,
    /// The guest's counter of written bytes at the last request to shut down, and when that counter last changed.
    written_bytes: Option<u64>,
    written_ms: Option<u64>,
}

impl Operation {
    pub const fn new(goal: Goal, now_ms: u64) -> Self {
        let phase = if matches!(goal, Goal::Update(_)) { Phase::Unsaved } else { Phase::Announcing };
        Self { goal, phase, since_ms: now_ms, is_waiting: false, written_bytes: None, written_ms: None }
    }

    pub const fn goal(&self) -> Goal {
        self.goal
    }

    /// The state to report, until the result is known.
    pub const fn power(&self) -> Option<PowerState> {
        match (&self.phase, self.goal) {
            (Phase::Unsaved | Phase::Settling | Phase::Confirming(_), _) => None,
            (_, Goal::Stop(_)) => Some(PowerState::Stopping),
            (_, Goal::Start) => Some(PowerState::Starting),
            (_, Goal::Restart(_) | Goal::Reboot(_) | Goal::Update(_)) => Some(PowerState::Restarting),
            (_, Goal::RollBack { .. }) => Some(PowerState::RollingBack),
        }
    }

    /// Whether clients must wait, because what they do would be discarded.
    pub const fn holds_clients(&self) -> bool {
        match self.phase {
            Phase::Freezing | Phase::Pinning | Phase::Restoring => true,
            Phase::BeginningTrial | Phase::Applying | Phase::Applied(_) | Phase::Committing => true,
            Phase::ShuttingDown { .. } => matches!(self.goal, Goal::Reboot(_)),
            _ => false,
        }
    }

    /// The update whose version is being started.
    pub const fn applied_update(&self) -> Option<Update> {
        match (&self.phase, self.goal) {
            (Phase::Applying, Goal::Update(update)) => Some(update),
            _ => None,
        }
    }

    /// Whether the guest is paused, or about to be, and only [`Step::Thaw`] resumes it.
    pub const fn is_frozen(&self) -> bool {
        matches!(self.phase, Phase::Freezing | Phase::Pinning)
    }

    /// Whether the VM is in its final state, and only durability is outstanding.
    pub const fn is_saving(&self) -> bool {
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
    pub fn stepped(&mut self, now_ms: u64, outcome: Result<(), String>) {
        self.is_waiting = false;
        match (&self.phase, outcome) {
            (Phase::Confirming(Err(Setback::Undone(_))), Err(why)) => {
                self.end(now_ms, Err(Setback::Failed(why)), None)
            }
            (Phase::Confirming(_), _) => None,
            (Phase::Applying, outcome) => self.enter(now_ms, Phase::Applied(outcome), None),
            (_, Err(why)) => self.end(now_ms, Err(Setback::Failed(why)), None),
            (Phase::Freezing, Ok(())) => self.enter(now_ms, Phase::Pinning, None),
            (Phase::PoweringOn | Phase::Restoring | Phase::Committing, Ok(())) => {
                self.enter(now_ms, Phase::Saving, None)
            }
            _ => None,
        };
    }

    /// Fails the command if it has booted a guest that never passed its probe. `step` is what happens to that guest.
    pub fn unhealthy(&mut self, now_ms: u64, why: String, step: Option<Step>) -> Option<Next> {
        let has_booted = self.is_saving() && matches!(self.goal, Goal::Start | Goal::Restart(_));
        has_booted.then(|| self.end(now_ms, Err(Setback::Failed(why)), step))?
    }

    /// Calls off the reboot of a silent guest that has answered a client before its shutdown began.
    pub fn client_answered(&mut self, now_ms: u64) {
        if self.phase == Phase::Announcing && matches!(self.goal, Goal::Reboot(Shutdown::Clean { .. })) {
            self.end(now_ms, Err(Setback::Failed("the guest answers again".to_owned())), None);
        }
    }

    /// Records how many bytes a guest that was asked to shut down has written to its disk so far.
    pub fn disk_written(&mut self, now_ms: u64, bytes: u64) {
        if self.written_bytes.replace(bytes).is_some_and(|before| before != bytes) {
            self.written_ms = Some(now_ms);
        }
    }

    pub fn next(&mut self, now_ms: u64, facts: &Facts) -> Option<Next> {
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
            (Phase::Announcing, Goal::Reboot(_)) => {
                self.enter(now_ms, Phase::Freezing, Some(Step::Pin(Occasion::Reboot)))
            }
            (Phase::Announcing, Goal::Update(_)) => {
                self.enter(now_ms, Phase::Freezing, Some(Step::Pin(Occasion::Update)))
            }
            (Phase::Pinning, Goal::Reboot(_)) => {
                self.enter(now_ms, Phase::ShuttingDown { request_ms: now_ms }, Some(Step::Thaw))
            }
            (Phase::Announcing, Goal::Start) => {
                self.enter(now_ms, Phase::PoweringOn, Some(Step::PowerOn(BootHardware::Configured)))
            }
            (Phase::Announcing, _) => self.enter(now_ms, Phase::ShuttingDown { request_ms: now_ms }, None),
            (Phase::ShuttingDown { .. }, Goal::Restart(_)) if facts.is_off => {
                self.enter(now_ms, Phase::PoweringOn, Some(Step::PowerOn(BootHardware::ConfiguredOrFormer)))
            }
            (Phase::ShuttingDown { .. }, Goal::Reboot(_)) if facts.is_off => {
                self.enter(now_ms, Phase::PoweringOn, Some(Step::PowerOn(BootHardware::Former)))
            }
            (Phase::ShuttingDown { .. }, _) if facts.is_off => self.enter(now_ms, Phase::Saving, None),
            (
                &Phase::ShuttingDown { request_ms },
                Goal::Stop(how) | Goal::Restart(how) | Goal::Reboot(how),
            ) => self.shut_down(now_ms, how, request_ms),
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
            (_, Goal::Update(update)) => self.next_of_update(now_ms, update, facts),
            _ => None,
        }
    }

    /// Decides in the phases that only an update has, or treats differently.
    fn next_of_update(&mut self, now_ms: u64, update: Update, facts: &Facts) -> Option<Next> {
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        let has_spread = facts.is_durable || (!facts.can_be_durable && elapsed_ms >= SPREADING_MS);
        match self.phase.clone() {
            Phase::Unsaved => self.enter(now_ms, Phase::Settling, Some(Step::Snapshot)),
            Phase::Settling if has_spread => self.enter(now_ms, Phase::Announcing, None),
            Phase::Settling if elapsed_ms >= SAVING_MS => self.end(now_ms, Err(Setback::NotPinned), None),
            Phase::Pinning if has_spread => self.enter(now_ms, Phase::BeginningTrial, Some(Step::BeginTrial)),
            Phase::Pinning if elapsed_ms >= PINNING_MS => {
                self.end(now_ms, Err(Setback::NotPinned), Some(Step::Thaw))
            }
            Phase::BeginningTrial => {
                self.phase = Phase::Applying;
                self.is_waiting = true;
                Some(Next::Apply(update))
            }
            Phase::Applied(Ok(())) => self.enter(now_ms, Phase::Committing, Some(Step::Commit)),
            Phase::Applied(Err(why)) => self.end(now_ms, Err(Setback::Undone(why)), Some(Step::Undo)),
            _ => None,
        }
    }

    fn shut_down(&mut self, now_ms: u64, how: Shutdown, request_ms: u64) -> Option<Next> {
        let gets_more_time = matches!(self.goal, Goal::Reboot(_))
            && self.written_ms.is_some_and(|written_ms| now_ms < written_ms + SHUTDOWN_LULL_MS)
            && now_ms < self.since_ms + SHUTDOWN_MS_MAX;
        let step = match how {
            Shutdown::Force => Step::PowerOff,
            // The guest is asked at least once, however short the timeout.
            Shutdown::Clean { timeout_ms }
                if request_ms > self.since_ms
                    && now_ms.saturating_sub(self.since_ms) >= timeout_ms
                    && !gets_more_time =>
            {
                if !matches!(self.goal, Goal::Reboot(_)) {
                    return self.end(now_ms, Err(Setback::StillRunning { timeout_ms }), None);
                }
                Step::PowerOff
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
        if facts.is_off && matches!(self.goal, Goal::Start | Goal::Restart(_) | Goal::Reboot(_)) {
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
mod tests;
