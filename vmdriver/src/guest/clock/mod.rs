//! Keeps the guest's wall clock close to the host's.
//!
//! A guest's clock stops during every pause. The VM's thread reports pauses here, and a background thread corrects
//! the clock when they add up. The state is never locked during I/O, so a slow guest cannot delay a snapshot.

mod correction;
mod history;

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::agent::{Agent, AgentError};
use crate::error::GuestError;
use crate::limits::{
    CLOCK_AGENT_GRACE, CLOCK_ATTEMPTS_MAX, CLOCK_CHECK_INTERVAL, CLOCK_CHECK_INTERVAL_MIN,
    CLOCK_FAILURES_MAX, CLOCK_FREQUENT_PAUSES, CLOCK_LAG_MS, CLOCK_REST_FACTOR, CLOCK_RETRY_INTERVAL,
    CLOCK_THROTTLED_REST_MAX, CLOCK_TOLERANCE_MS,
};

use correction::ClockError;
pub(crate) use history::ClockHistory;
use sustain_base::error_chain;
use sustain_proto::ThrottleSetting;

/// One guest's clock, shared by the VM's thread and the thread that runs [`Clock::maintain`].
#[derive(Debug, Default)]
pub(crate) struct Clock {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    history: ClockHistory,
    /// The lag as last measured, plus the pauses since then.
    lag_ms: i64,
    paused_at: Option<Instant>,
    /// The pauses since the last check.
    pauses: u32,
    /// The guest has been throttled since the last correction.
    was_throttled: bool,
    /// The guest pauses for each reply, so that even a few clients would keep it busy with corrections.
    is_synchronous: bool,
    has_agent: bool,
    /// When the guest began to boot, moved on by its pauses, until its agent appears.
    booted_at: Option<Instant>,
    /// Consecutive failed checks, and the reason for the last one.
    failures: u32,
    reason: String,
    closed: bool,
}

/// Whether pauses come as often as only the checkpoints of a synchronous service do.
fn is_frequent(pauses: u32, time: Duration) -> bool {
    f64::from(pauses) > f64::from(CLOCK_FREQUENT_PAUSES) * time.as_secs_f64().max(0.5)
}

impl Clock {
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_one();
    }

    pub(super) fn booted(&self, now: Instant) {
        self.state.lock().booted_at = Some(now);
    }

    pub(super) fn restored(&self, history: ClockHistory) {
        self.state.lock().history = history;
    }

    pub(crate) fn history(&self) -> ClockHistory {
        self.state.lock().history.clone()
    }

    pub(super) fn has_agent(&self) -> bool {
        self.state.lock().has_agent
    }

    pub(super) fn set_has_agent(&self, has_agent: bool) {
        self.change(|state| {
            state.has_agent = has_agent;
            state.booted_at.take_if(|_| has_agent);
        });
    }

    /// Reports whether the guest is paused. Repeating the current state has no effect.
    pub(crate) fn set_paused(&self, paused: bool) {
        let mut state = self.state.lock();
        if paused {
            state.paused_at.get_or_insert_with(Instant::now);
        } else if let Some(since) = state.paused_at.take() {
            state.lag_ms += i64::try_from(since.elapsed().as_micros().div_ceil(1_000)).unwrap_or_default();
            state.pauses = state.pauses.saturating_add(1);
            state.booted_at = state.booted_at.map(|at| at + since.elapsed());
            self.changed.notify_one();
        }
    }

    /// Makes [`Clock::maintain`] return.
    pub(super) fn close(&self) {
        self.change(|state| state.closed = true);
    }

    /// Records that [`Clock::maintain`] will never run.
    pub(super) fn abandon(&self, reason: String) {
        self.change(|state| (state.failures, state.reason) = (CLOCK_FAILURES_MAX, reason));
    }

    pub(crate) fn warning(&self, now: Instant) -> Option<String> {
        let state = self.state.lock();
        let reason = if state.has_agent {
            (state.failures >= CLOCK_FAILURES_MAX).then_some(state.reason.as_str())?
        } else if state.booted_at.is_some_and(|at| state.paused_at.unwrap_or(now) < at + CLOCK_AGENT_GRACE) {
            return None;
        } else {
            "no guest agent is running, so it loses time with every snapshot; install qemu-guest-agent in the guest"
        };
        Some(format!("the guest's clock is not synchronized: {reason}"))
    }

    /// See [`Vm::guest_time_ms`](crate::Vm::guest_time_ms).
    pub(super) fn guest_time_ms(&self, agent: &Agent, host_ms: u64) -> Result<u64, GuestError> {
        // A new reading extends the history to the present.
        match self.measure(&mut agent.lock()) {
            Ok(_) => {}
            Err(AgentError::Refused { .. }) => return Ok(0),
            Err(error) => {
                return Err(GuestError::Failed { doing: "reading the clock", source: error.into() });
            }
        }
        let guest_ms = self.state.lock().history.earliest_since(i64::try_from(host_ms).unwrap_or(i64::MAX));
        Ok(u64::try_from(guest_ms).unwrap_or(0))
    }

    /// Limits the corrections of a guest that has a throttle setting, as every synchronous one does.
    pub(crate) fn note_setting(&self, setting: ThrottleSetting) {
        let mut state = self.state.lock();
        state.was_throttled |= setting.is_tight;
        state.is_synchronous = setting != ThrottleSetting::default();
    }

    /// Checks and corrects the clock until the VM ends.
    pub(super) fn maintain(&self, agent: &Agent) {
        let (mut check_at, mut correct_at) = (Instant::now(), Instant::now());
        let mut checked_at = Instant::now();
        while self.wait(check_at, correct_at) {
            let pauses = std::mem::take(&mut self.state.lock().pauses);
            let mut was_frequent =
                is_frequent(pauses, std::mem::replace(&mut checked_at, Instant::now()).elapsed());
            let mut connection = agent.lock();
            let measured = self.measure(&mut connection);
            check_at = Instant::now() + CLOCK_CHECK_INTERVAL;
            // Between retries, readings only extend the history and detect recovery.
            if Instant::now() < correct_at && !measured.as_ref().is_ok_and(|lag| lag.min_ms < CLOCK_LAG_MS) {
                continue;
            }
            let mut corrected = measured.map_err(ClockError::from);
            for _ in 0..CLOCK_ATTEMPTS_MAX {
                corrected = corrected.and_then(|lag| self.correct(&mut connection, lag, 1));
                // The pauses of a load that has just begun are few on average since the previous check.
                was_frequent |= is_frequent(self.state.lock().pauses, checked_at.elapsed());
                was_frequent |= self.state.lock().is_synchronous;
                if was_frequent {
                    break;
                }
            }
            drop(connection);
            let mut state = self.state.lock();
            // Frequent pauses would keep the guest busy with corrections, and add to the lag during each.
            let took = if was_frequent { checked_at.elapsed() } else { Duration::ZERO };
            let was_throttled = std::mem::take(&mut state.was_throttled);
            let rest_max = if was_throttled { CLOCK_THROTTLED_REST_MAX } else { CLOCK_CHECK_INTERVAL };
            correct_at = Instant::now() + (took * CLOCK_REST_FACTOR).min(rest_max);
            let tolerance_ms =
                CLOCK_TOLERANCE_MS.saturating_add(took.as_millis().try_into().unwrap_or(i64::MAX));
            match corrected.and_then(|lag| lag.within(tolerance_ms)) {
                Ok(()) => state.failures = 0,
                Err(error) => {
                    (state.failures, state.reason) = (state.failures.saturating_add(1), error_chain(&error));
                    let denied = matches!(
                        error,
                        ClockError::Denied { .. } | ClockError::Agent(AgentError::Refused { .. })
                    );
                    if denied && state.failures >= CLOCK_FAILURES_MAX {
                        correct_at += CLOCK_RETRY_INTERVAL;
                    }
                }
            }
            drop(state);
            std::thread::sleep(CLOCK_CHECK_INTERVAL_MIN);
        }
    }

    /// Waits until the agent can answer and a check or a correction is due. Returns false when the VM has ended.
    fn wait(&self, check_at: Instant, correct_at: Instant) -> bool {
        let mut state = self.state.lock();
        while !state.closed {
            let now = Instant::now();
            let can_answer = state.has_agent && state.paused_at.is_none();
            if can_answer && (now >= check_at || (state.lag_ms >= CLOCK_LAG_MS && now >= correct_at)) {
                return true;
            }
            let due_at = if state.lag_ms >= CLOCK_LAG_MS { check_at.min(correct_at) } else { check_at };
            let timeout = if can_answer { due_at - now } else { CLOCK_CHECK_INTERVAL };
            self.changed.wait_for(&mut state, timeout);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_agent_is_reported_once_the_guest_has_had_time_to_boot() {
        let (clock, now) = (Clock::default(), Instant::now());
        clock.booted(now);
        assert_eq!(clock.warning(now + CLOCK_AGENT_GRACE / 2), None);
        assert!(clock.warning(now + CLOCK_AGENT_GRACE).unwrap().contains("install qemu-guest-agent"));
        clock.set_has_agent(true);
        assert_eq!(clock.warning(now + CLOCK_AGENT_GRACE), None);
    }
}
