//! Logic: measures how much data a primary produces for its standbys in a day.

use std::collections::VecDeque;
use std::fmt;

use serde::{Deserialize, Serialize};
use sustain_proto::human::Size;

use crate::clock::duration;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A shorter measurement is not scaled to a day, because an idle service may take no snapshot during it.
const SCALED_WINDOW_MS_MIN: u64 = 60_000;

/// The data that a service's primary has recently produced for replication. Each byte counts once, however many
/// standbys receive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The duration of the measurement, which ends now and lasts at most a day.
    pub window_ms: u64,
    /// The size of the snapshots that were taken in that time.
    pub snapshot_bytes: u64,
    /// The size of the checkpoints that were taken in that time.
    pub checkpoint_bytes: u64,
}

impl Traffic {
    /// Describes the amounts that the measured rate yields in the given time.
    fn amounts(&self, time_ms: u64) -> String {
        let scale = |bytes: u64| {
            let scaled = u128::from(bytes) * u128::from(time_ms) / u128::from(self.window_ms.max(1));
            Size(u64::try_from(scaled).unwrap_or(u64::MAX))
        };
        let mut text = format!("{} of snapshots", scale(self.snapshot_bytes));
        if self.checkpoint_bytes > 0 {
            text += &format!(" and {} of checkpoints", scale(self.checkpoint_bytes));
        }
        text
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let window = duration(self.window_ms);
        if self.window_ms < SCALED_WINDOW_MS_MIN {
            write!(f, "{} in the first {window}", self.amounts(self.window_ms))
        } else {
            write!(f, "{} a day, at the rate of the last {window}", self.amounts(DAY_MS))
        }
    }
}

/// The totals of a meter at one time.
#[derive(Debug, Clone, Copy)]
struct Reading {
    time_ms: u64,
    snapshot_bytes: u64,
    checkpoint_bytes: u64,
}

/// Measures the [`Traffic`] of one service while this node is its primary.
#[derive(Debug)]
pub(super) struct TrafficMeter {
    current: Reading,
    /// One reading for each hour of the last day, oldest first.
    hourly: VecDeque<Reading>,
    /// The log's last count of checkpoint bytes, which includes those from before this meter started.
    logged_bytes: Option<u64>,
}

impl TrafficMeter {
    pub(super) fn start(now_ms: u64) -> Self {
        let current = Reading { time_ms: now_ms, snapshot_bytes: 0, checkpoint_bytes: 0 };
        Self { current, hourly: VecDeque::from([current]), logged_bytes: None }
    }

    pub(super) fn add_snapshot(&mut self, bytes: u64) {
        self.current.snapshot_bytes = self.current.snapshot_bytes.saturating_add(bytes);
    }

    /// Advances the time. `logged_bytes` is the log's count of checkpoint bytes, if the service has a log.
    pub(super) fn advance(&mut self, now_ms: u64, logged_bytes: Option<u64>) {
        if let Some(total) = logged_bytes {
            let added = total.saturating_sub(self.logged_bytes.unwrap_or(total));
            self.current.checkpoint_bytes = self.current.checkpoint_bytes.saturating_add(added);
            self.logged_bytes = Some(total);
        }
        self.current.time_ms = now_ms;
        let age_ms = |reading: &Reading| now_ms.saturating_sub(reading.time_ms);
        self.hourly.retain(|reading| age_ms(reading) <= DAY_MS);
        if self.hourly.back().is_none_or(|newest| age_ms(newest) >= HOUR_MS) {
            self.hourly.push_back(self.current);
        }
    }

    pub(super) fn traffic(&self) -> Traffic {
        let oldest = self.hourly.front().unwrap_or(&self.current);
        Traffic {
            window_ms: self.current.time_ms.saturating_sub(oldest.time_ms),
            snapshot_bytes: self.current.snapshot_bytes - oldest.snapshot_bytes,
            checkpoint_bytes: self.current.checkpoint_bytes - oldest.checkpoint_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn traffic_is_scaled_to_a_day_and_leaves_out_earlier_checkpoints() {
        let mut meter = TrafficMeter::start(1_000);
        meter.add_snapshot(MIB);
        meter.advance(21_000, Some(500 * MIB));
        assert_eq!(meter.traffic().to_string(), "1.0 MiB of snapshots in the first 20 s");
        meter.advance(1_000 + 6 * HOUR_MS, Some(502 * MIB));
        assert_eq!(
            meter.traffic().to_string(),
            "4.0 MiB of snapshots and 8.0 MiB of checkpoints a day, at the rate of the last 6 h"
        );
    }

    #[test]
    fn a_burst_is_forgotten_after_a_day_and_memory_is_bounded() {
        let mut meter = TrafficMeter::start(0);
        meter.add_snapshot(1_000 * MIB);
        for minute in 1..=3 * 24 * 60 {
            meter.add_snapshot(1);
            meter.advance(minute * 60_000, None);
        }
        assert_eq!(
            meter.traffic(),
            Traffic { window_ms: DAY_MS, snapshot_bytes: 24 * 60, checkpoint_bytes: 0 }
        );
        assert_eq!(meter.hourly.len(), 25);
    }
}
