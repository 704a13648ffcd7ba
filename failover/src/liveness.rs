//! Decides whether a guest that fails its probe is dead. Any answer to the probe or to a client proves that it is not.

use super::{Health, Verdict};

/// How long a guest counts as alive after it has served a client while its probe kept failing. The probe says nothing
/// about such a guest, and clients may be rare. A guess.
const CLIENT_PROOF_MS: u64 = 5 * 60_000;

/// How a VM has begun to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beginning {
    /// The service has no state yet. If it only ever answers wrongly, its probe is mistaken and its creation must fail.
    FirstBoot,
    Boot,
    Restore,
}

/// What a probe has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    Good,
    Wrong,
    Missing,
}

/// The conclusion from a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestHealth {
    /// The guest answers its probe, rightly or wrongly, or its clients.
    Alive,
    /// The guest answers, but its time to pass a first probe has just run out.
    Unready,
    /// The guest is booting, or has not been silent for long.
    InDoubt,
    Dead,
}

impl GuestHealth {
    pub const fn is_alive(self) -> bool {
        matches!(self, Self::Alive | Self::Unready)
    }
}

/// The signs of life of one VM.
#[derive(Debug, Clone, Copy)]
pub struct Liveness {
    health: Health,
    beginning: Beginning,
    /// The probes that have failed in a row.
    failures: u32,
    /// A client has had an answer since the last probe.
    has_served: bool,
    /// The guest has answered at some time, so the one probe at the end of its boot's time must not condemn it.
    has_lived: bool,
    /// Answers to clients keep the guest alive until then.
    proven_until_ms: u64,
}

impl Liveness {
    /// Tracks a VM that has `timeout_ms` to pass its first probe, and may then miss `failures_max` in a row.
    pub const fn new(now_ms: u64, timeout_ms: u64, failures_max: u32, beginning: Beginning) -> Self {
        let health = Health::new(now_ms, timeout_ms, failures_max);
        Self { health, beginning, failures: 0, has_served: false, has_lived: false, proven_until_ms: 0 }
    }

    /// Whether the wait for the first good probe has ended with a living guest, whose state is worth saving.
    pub const fn has_started(&self) -> bool {
        self.health.has_answered()
    }

    /// Begins the time until the first good probe anew.
    pub const fn postpone(&mut self, now_ms: u64) {
        self.health.postpone(now_ms);
    }

    pub const fn client_answered(&mut self, now_ms: u64) {
        self.has_served = true;
        // A guest that has just died can still have answers on their way after one failure.
        if self.failures > 1 {
            self.proven_until_ms = now_ms + CLIENT_PROOF_MS;
        }
    }

    pub fn probed(&mut self, now_ms: u64, reply: Reply) -> GuestHealth {
        let serves = std::mem::take(&mut self.has_served) || now_ms < self.proven_until_ms;
        if reply == Reply::Good {
            self.failures = 0;
            self.proven_until_ms = 0;
            self.health.probed(now_ms, true);
            return GuestHealth::Alive;
        }
        self.failures = self.failures.saturating_add(1);
        let is_booting = !self.has_started() && self.beginning != Beginning::Restore;
        let is_unborn = is_booting && self.beginning == Beginning::FirstBoot;
        let answers = serves || (reply == Reply::Wrong && !is_unborn);
        self.has_lived |= answers;
        match self.health.probed(now_ms, answers && !is_booting) {
            Verdict::First | Verdict::Well => GuestHealth::Alive,
            Verdict::InDoubt if serves => GuestHealth::Alive,
            Verdict::InDoubt => GuestHealth::InDoubt,
            Verdict::Sick if is_booting && self.has_lived => {
                self.health.probed(now_ms, true);
                GuestHealth::Unready
            }
            Verdict::Sick => GuestHealth::Dead,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes every 5 s for an hour, and returns the second in which the guest is found dead.
    fn death(beginning: Beginning, reply: fn(u64) -> Reply, has_client: fn(u64) -> bool) -> Option<u64> {
        let mut liveness = Liveness::new(0, 60_000, 3, beginning);
        (0..3_600).step_by(5).find(|second| {
            if has_client(*second) {
                liveness.client_answered(second * 1_000);
            }
            liveness.probed(second * 1_000, reply(*second)) == GuestHealth::Dead
        })
    }

    fn falls_silent(second: u64) -> Reply {
        if second <= 100 { Reply::Good } else { Reply::Missing }
    }

    #[test]
    fn an_error_status_is_an_answer_except_at_the_first_boot() {
        assert_eq!(death(Beginning::Restore, |_| Reply::Wrong, |_| false), None);
        assert_eq!(death(Beginning::Boot, |_| Reply::Wrong, |_| false), None);
        assert_eq!(death(Beginning::FirstBoot, |_| Reply::Wrong, |_| false), Some(60));
    }

    #[test]
    fn one_missed_probe_at_the_end_of_a_boot_is_no_death() {
        let reply = |second| if second == 60 { Reply::Missing } else { Reply::Wrong };
        assert_eq!(death(Beginning::Boot, reply, |_| false), None);
    }

    #[test]
    fn a_guest_that_serves_clients_lives_without_its_probe() {
        for beginning in [Beginning::FirstBoot, Beginning::Boot, Beginning::Restore] {
            assert_eq!(death(beginning, |_| Reply::Missing, |_| true), None);
            assert_eq!(death(beginning, falls_silent, |second| second % 115 == 0), None);
        }
    }

    #[test]
    fn a_guest_that_answers_nobody_is_dead() {
        assert_eq!(death(Beginning::Boot, |_| Reply::Missing, |_| false), Some(60));
        assert_eq!(death(Beginning::Boot, falls_silent, |second| second <= 100), Some(115));
        assert_eq!(death(Beginning::Boot, falls_silent, |second| second <= 200), Some(510));
    }

    #[test]
    fn a_restored_guest_with_a_maintenance_page_is_saved_at_once() {
        let mut liveness = Liveness::new(0, 15_000, 3, Beginning::Restore);
        assert_eq!(liveness.probed(0, Reply::Wrong), GuestHealth::Alive);
        assert!(liveness.has_started());
    }
}
