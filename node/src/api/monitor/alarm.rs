//! Logic: decides which changes deserve a notification. These are those of a service:
//!
//! ```text
//!                 unprotected for LOST_MS
//!  quiet ────────────────────────────────────▶ protection-lost ◀──▶ down
//!    ▲                                                │              │
//!    └── protection-restored ◀── protected for RESTORED_MS ──────────┘
//! ```

use std::collections::BTreeMap;

use serde::Serialize;

use super::Safety;
use super::concern::{Concern, Impact};

/// How long a service is unprotected before that is reported: longer than a failover or a restart of a node.
const LOST_MS: u64 = 10_000;

/// The same while it boots or takes its first snapshot, or after this node has started. A guess.
const STARTING_MS: u64 = 300_000;

/// How long a return of protection, a conflict, or a change between being down and at risk must last.
const RESTORED_MS: u64 = 3_000;

/// The subject of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
pub(crate) enum Alarm {
    Failover,
    Reboot,
    Conflict,
    ProtectionLost,
    Down,
    ProtectionRestored,
    ArchiveStale,
    Alone,
    Reconnected,
}

impl From<Alarm> for &'static str {
    fn from(alarm: Alarm) -> Self {
        match alarm {
            Alarm::Failover => "failover",
            Alarm::Reboot => "reboot",
            Alarm::Conflict => "conflict",
            Alarm::ProtectionLost => "protection-lost",
            Alarm::Down => "down",
            Alarm::ProtectionRestored => "protection-restored",
            Alarm::ArchiveStale => "archive-stale",
            Alarm::Alone => "alone",
            Alarm::Reconnected => "reconnected",
        }
    }
}

/// A value, and since when it has been the same.
#[derive(Debug, Default)]
struct Steady<T>(Option<(T, u64)>);

impl<T: PartialEq> Steady<T> {
    /// Returns for how long it has had this value.
    fn update(&mut self, now_ms: u64, value: T) -> u64 {
        self.0.take_if(|(before, _)| *before != value);
        now_ms.saturating_sub(self.0.get_or_insert((value, now_ms)).1)
    }
}

/// A reason why a service is at risk. Each is reported, so that a container that stays sick hides no later fault.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Protection,
    Application(String),
}

/// The notifications of one service.
#[derive(Debug, Default)]
pub(super) struct Alarms {
    has_been_protected: bool,
    is_protected: Steady<bool>,
    /// Whether it is neither protected nor starting.
    is_troubled: Steady<bool>,
    is_at_risk: Steady<bool>,
    /// The loss that was reported and has not ended.
    raised: Option<Alarm>,
    /// The present causes, each with the time at which it began.
    causes: BTreeMap<Cause, u64>,
    /// The time of the last notification of a loss, which has named the causes until then.
    raised_ms: u64,
    conflicts: Steady<usize>,
    conflicts_reported: usize,
}

impl Alarms {
    pub(super) fn update(
        &mut self,
        now_ms: u64,
        safety: Safety,
        conflicts: usize,
        concerns: &[Concern],
    ) -> Vec<Alarm> {
        let is_pending = concerns.iter().any(|concern| concern.impact == Impact::Pending);
        let mut due = Vec::from_iter(self.protection(now_ms, safety, is_pending));
        let has_news = safety == Safety::AtRisk && self.has_new_cause(now_ms, concerns);
        if has_news && due.is_empty() && self.raised == Some(Alarm::ProtectionLost) {
            due.push(Alarm::ProtectionLost);
        }
        if !due.is_empty() {
            self.raised_ms = now_ms;
        }
        if self.conflicts.update(now_ms, conflicts) >= RESTORED_MS {
            due.extend((conflicts > self.conflicts_reported).then_some(Alarm::Conflict));
            self.conflicts_reported = conflicts;
        }
        due
    }

    /// Keeps the time until now from counting as unprotected.
    pub(super) fn postpone(&mut self) {
        self.is_protected = Steady::default();
    }

    /// Records the causes, and returns whether one has lasted that began after the last notification.
    fn has_new_cause(&mut self, now_ms: u64, concerns: &[Concern]) -> bool {
        let earlier = std::mem::take(&mut self.causes);
        for concern in concerns {
            let cause = match concern.impact {
                Impact::Risk => Cause::Protection,
                Impact::Impairment => Cause::Application(concern.words.what.clone()),
                _ => continue,
            };
            let since_ms = earlier.get(&cause).copied().unwrap_or(now_ms);
            self.causes.insert(cause, since_ms);
        }
        self.causes.values().any(|since_ms| *since_ms > self.raised_ms && now_ms >= since_ms + LOST_MS)
    }

    /// A start `is_pending` if it only waits for the guest or a health check, which fail after a time of their own.
    fn protection(&mut self, now_ms: u64, safety: Safety, is_pending: bool) -> Option<Alarm> {
        let for_ms = self.is_protected.update(now_ms, safety.is_protected());
        let is_starting = safety == Safety::Starting || !self.has_been_protected;
        let troubled_ms = self.is_troubled.update(now_ms, !safety.is_protected() && !is_starting);
        let same_ms = self.is_at_risk.update(now_ms, safety == Safety::AtRisk);
        if safety.is_protected() {
            self.has_been_protected = true;
            return self.raised.take_if(|_| for_ms >= RESTORED_MS).map(|_| Alarm::ProtectionRestored);
        }
        if safety == Safety::Starting && (is_pending || self.raised.is_some()) {
            return None;
        }
        let alarm = if safety == Safety::AtRisk { Alarm::ProtectionLost } else { Alarm::Down };
        // A state that keeps changing is reported too, but later.
        let is_steady = same_ms >= RESTORED_MS || (self.raised.is_none() && for_ms >= 2 * LOST_MS);
        let is_due = is_steady && (for_ms >= STARTING_MS || !is_starting && troubled_ms >= LOST_MS);
        (is_due && self.raised.replace(alarm) != Some(alarm)).then_some(alarm)
    }
}

/// The notifications of a node that has no service to report on, such as a witness.
#[derive(Debug, Default)]
pub(super) struct Isolation {
    has_been_connected: bool,
    is_alone: Steady<bool>,
    is_raised: bool,
}

impl Isolation {
    /// A node `is_alone` if it reaches none of the nodes that can run services.
    pub(super) fn update(&mut self, now_ms: u64, is_alone: bool) -> Option<Alarm> {
        let for_ms = self.is_alone.update(now_ms, is_alone);
        self.has_been_connected |= !is_alone;
        let (alarm, delay_ms) = if !is_alone {
            (Alarm::Reconnected, RESTORED_MS)
        } else if self.has_been_connected {
            (Alarm::Alone, LOST_MS)
        } else {
            (Alarm::Alone, STARTING_MS)
        };
        if self.is_raised == is_alone || for_ms < delay_ms {
            return None;
        }
        self.is_raised = is_alone;
        Some(alarm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Safety::{AtRisk, Down, FailingOver, Safe, Starting, Stopped};

    /// The alarms, with their times in seconds, for states that each last some seconds.
    fn alarms(states: &[(Safety, u64)]) -> Vec<(u64, Alarm)> {
        let mut alarms = Alarms::default();
        let seconds = states.iter().flat_map(|(safety, seconds)| (0..*seconds).map(|_| *safety)).zip(0..);
        seconds
            .flat_map(|(safety, at)| {
                alarms.update(at * 1_000, safety, 0, &[]).into_iter().map(move |one| (at, one))
            })
            .collect()
    }

    #[test]
    fn a_clean_start_a_blip_and_a_planned_stop_are_silent() {
        assert_eq!(alarms(&[(Starting, 15), (Down, 60), (AtRisk, 120), (Safe, 60)]), []);
        assert_eq!(alarms(&[(Safe, 5), (FailingOver, 4), (AtRisk, 5), (Safe, 60)]), []);
        assert_eq!(
            alarms(&[(Safe, 5), (Starting, 90), (Stopped, 900), (Starting, 90), (AtRisk, 5), (Safe, 9)]),
            []
        );
    }

    #[test]
    fn a_service_that_never_becomes_protected_is_reported() {
        assert_eq!(alarms(&[(AtRisk, 900)]), [(300, Alarm::ProtectionLost)]);
        assert_eq!(alarms(&[(AtRisk, 900), (Starting, 60), (AtRisk, 60)]).len(), 1, "a restart is no outage");
    }

    #[test]
    fn each_lasting_change_is_reported_once() {
        let states = [(Safe, 10), (AtRisk, 30), (Safe, 2), (AtRisk, 18), (Down, 40), (AtRisk, 1), (Safe, 60)];
        assert_eq!(
            alarms(&states),
            [(20, Alarm::ProtectionLost), (63, Alarm::Down), (104, Alarm::ProtectionRestored)]
        );
    }

    #[test]
    fn a_node_that_stays_alone_says_so_once_and_later_after_its_own_start() {
        let mut isolation = Isolation::default();
        let states = [(true, 400), (false, 20), (true, 9), (false, 11), (true, 60), (false, 2), (true, 60)];
        let seconds = states.into_iter().flat_map(|(is_alone, seconds)| vec![is_alone; seconds]).zip(0..);
        let due: Vec<_> = seconds
            .filter_map(|(is_alone, at)| Some((at, isolation.update(at * 1_000, is_alone)?)))
            .collect();
        assert_eq!(due, [(300, Alarm::Alone), (403, Alarm::Reconnected), (450, Alarm::Alone)]);
    }

    #[test]
    fn a_crash_loop_is_reported_once() {
        let states = [&[(Safe, 10)][..], &[(FailingOver, 2), (AtRisk, 1)].repeat(50)].concat();
        assert_eq!(alarms(&states).len(), 1);
    }

    #[test]
    fn each_lasting_conflict_is_reported_once() {
        let mut alarms = Alarms::default();
        let counts = [0, 1, 0, 1, 1, 1, 1, 1, 0, 1, 1, 1, 1, 2, 2, 2, 2, 0, 0, 0, 0, 1, 1, 1, 1];
        let is_due =
            |(at, count): &(u64, usize)| alarms.update(at * 1_000, Safe, *count, &[]) == [Alarm::Conflict];
        let times: Vec<u64> = (0..).zip(counts).filter(is_due).map(|(at, _)| at).collect();
        assert_eq!(times, [6, 16, 24]);
    }
}
