//! Intervals and timeouts.

use serde::{Deserialize, Serialize};
use sustain_proto::wire::Versions;

use crate::error::TuningError;
use crate::limits;

/// Intervals and timeouts. Those of dials, requests and transfers grow with the measured round-trip time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Tuning {
    /// Interval between probes of a peer.
    pub probe_interval_ms: u64,
    /// A peer that answers no probe for this long is unreachable.
    pub probe_timeout_ms: u64,
    /// Interval between keep-alive packets on an idle connection.
    pub keep_alive_ms: u64,
    /// A connection is dropped after this long without a packet from the peer.
    pub idle_timeout_ms: u64,
    /// The round-trip time assumed before one is measured. A low value costs a few retransmissions; a high value
    /// slows recovery from a lost first packet, and closing a connection to a dead peer.
    pub rtt_guess_ms: u64,
    /// Timeout for one connection attempt.
    pub dial_timeout_ms: u64,
    /// Delay after the first failed attempt. It doubles after each further failure.
    pub retry_ms_min: u64,
    /// Maximum delay between attempts. Attempts never stop, so that the end of a partition is noticed.
    pub retry_ms_max: u64,
    /// A transfer that receives nothing for this long continues with another peer.
    pub stall_timeout_ms: u64,
    /// Timeout for a bulk request that needs no disk writes.
    pub request_timeout_ms: u64,
    /// Number of overlay neighbours.
    pub neighbours: usize,
    /// How long a node must be dead before it leaves the overlay.
    pub hold_off_ms: u64,
    /// The wire versions that this node supports. Only tests change it.
    #[serde(skip)]
    pub versions: Versions,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            probe_interval_ms: 250,
            probe_timeout_ms: 1_500,
            keep_alive_ms: 1_000,
            idle_timeout_ms: 5_000,
            rtt_guess_ms: 50,
            dial_timeout_ms: 1_500,
            retry_ms_min: 50,
            retry_ms_max: 1_000,
            stall_timeout_ms: 3_000,
            request_timeout_ms: 5_000,
            neighbours: limits::NEIGHBOURS_DEFAULT,
            hold_off_ms: 60_000,
            versions: Versions::default(),
        }
    }
}

impl Tuning {
    /// The longest time, in milliseconds, until a failed peer is marked unreachable. It allows for a last-moment
    /// reply and for late timers.
    #[must_use]
    pub const fn noticed_ms(&self) -> u64 {
        self.probe_timeout_ms + 2 * self.probe_interval_ms
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), TuningError> {
        let positive = [
            ("probe-interval-ms", self.probe_interval_ms),
            ("keep-alive-ms", self.keep_alive_ms),
            ("rtt-guess-ms", self.rtt_guess_ms),
            ("dial-timeout-ms", self.dial_timeout_ms),
            ("retry-ms-min", self.retry_ms_min),
            ("stall-timeout-ms", self.stall_timeout_ms),
            ("request-timeout-ms", self.request_timeout_ms),
        ];
        for (setting, found) in positive {
            ensure(setting, found, found > 0, "it must be above 0")?;
        }
        let rule = "it must be above probe-interval-ms";
        ensure(
            "probe-timeout-ms",
            self.probe_timeout_ms,
            self.probe_timeout_ms > self.probe_interval_ms,
            rule,
        )?;
        let rule = "it must be above keep-alive-ms and at most an hour";
        let fits = self.idle_timeout_ms > self.keep_alive_ms && self.idle_timeout_ms <= 3_600_000;
        ensure("idle-timeout-ms", self.idle_timeout_ms, fits, rule)?;
        let rule = "it must be at least retry-ms-min";
        ensure("retry-ms-max", self.retry_ms_max, self.retry_ms_max >= self.retry_ms_min, rule)?;
        let rule = "it must be at least 2 to keep the overlay connected";
        ensure("neighbours", self.neighbours as u64, self.neighbours >= 2, rule)
    }
}

fn ensure(setting: &'static str, found: u64, holds: bool, rule: &'static str) -> Result<(), TuningError> {
    if holds { Ok(()) } else { Err(TuningError { setting, found, rule }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_invalid_settings_are_named() {
        assert_eq!(Tuning::default().check(), Ok(()));
        let late = Tuning { probe_timeout_ms: 100, ..Tuning::default() };
        assert_eq!(late.check().unwrap_err().setting, "probe-timeout-ms");
        let deaf = Tuning { idle_timeout_ms: 500, ..Tuning::default() };
        assert_eq!(deaf.check().unwrap_err().setting, "idle-timeout-ms");
        let lonely = Tuning { neighbours: 1, ..Tuning::default() };
        assert_eq!(lonely.check().unwrap_err().setting, "neighbours");
    }
}
