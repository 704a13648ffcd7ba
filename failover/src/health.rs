//! The health of a service, derived from its probe results.
//!
//! ```text
//!   started ── first success ──▶ well ◀── success ── in doubt ── too many consecutive failures ──▶ sick
//!      │                           └── failure ─────────▲                                           ▲
//!      └── start timeout ───────────────────────────────────────────────────────────────────────────┘
//! ```

/// The conclusion from a probe result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The first success since the service was booted or restored.
    First,
    /// A later success.
    Well,
    /// The probe failed, but the service may recover.
    InDoubt,
    /// The service has failed, and another node should take over.
    Sick,
}

/// The health of a service during one term.
#[derive(Debug, Clone, Copy)]
pub struct Health {
    since_ms: u64,
    timeout_ms: u64,
    failures_max: u32,
    /// Consecutive failures. `None` before the first success.
    failures: Option<u32>,
}

impl Health {
    /// Tracks a service that starts now and has `timeout_ms` until its first success. After that, it fails after
    /// `failures_max` consecutive failures.
    #[must_use]
    pub const fn new(now_ms: u64, timeout_ms: u64, failures_max: u32) -> Self {
        Self { since_ms: now_ms, timeout_ms, failures_max, failures: None }
    }

    /// Whether any probe has succeeded.
    #[must_use]
    pub const fn has_answered(&self) -> bool {
        self.failures.is_some()
    }

    /// Begins the time until the first success anew.
    pub const fn postpone(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    /// Records a probe result.
    pub fn probed(&mut self, now_ms: u64, is_good: bool) -> Verdict {
        match (&mut self.failures, is_good) {
            (None, true) => {
                self.failures = Some(0);
                Verdict::First
            }
            (Some(failures), true) => {
                *failures = 0;
                Verdict::Well
            }
            (None, false) if now_ms.saturating_sub(self.since_ms) < self.timeout_ms => Verdict::InDoubt,
            (None, false) => Verdict::Sick,
            (Some(failures), false) => {
                *failures = failures.saturating_add(1);
                if *failures < self.failures_max { Verdict::InDoubt } else { Verdict::Sick }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{First, InDoubt, Sick, Well};
    use super::*;

    #[test]
    fn consecutive_failures_count_only_after_startup() {
        let mut health = Health::new(1_000, 10_000, 3);
        assert_eq!([1_100, 5_000, 10_900].map(|now_ms| health.probed(now_ms, false)), [InDoubt; 3]);
        assert!(!health.has_answered());
        assert_eq!(health.probed(10_950, true), First);
        let answers = [false, false, true, false, false, false];
        assert_eq!(
            answers.map(|is_good| health.probed(20_000, is_good)),
            [InDoubt, InDoubt, Well, InDoubt, InDoubt, Sick]
        );
        assert_eq!(Health::new(1_000, 10_000, 3).probed(11_000, false), Sick, "it never answered");
    }
}
