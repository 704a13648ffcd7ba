//! Logic: how far the guest's clock was from the host's in the past, to translate host times into guest times.
//!
//! The current offset is not enough: the clock may have been corrected since the time in question, and every restore
//! corrects it. The history is therefore saved with each snapshot.

use serde::{Deserialize, Serialize};

use crate::limits::{CLOCK_SPAN_SPREAD_MS, CLOCK_SPANS_MAX};

/// The guest's clock showed `guest_ms` no later than `host_ms`. Both count from 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reading {
    pub(super) host_ms: i64,
    pub(super) guest_ms: i64,
}

impl Reading {
    /// How far the guest was behind, at most.
    pub(super) fn lag_ms(self) -> i64 {
        self.host_ms.saturating_sub(self.guest_ms)
    }
}

/// A period of host time with a similar lag. It starts where the previous one ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    until_ms: i64,
    lag_min_ms: i64,
    lag_max_ms: i64,
    /// The guest's clock showed at least this throughout. It bounds the error across a long pause.
    floor_ms: i64,
}

impl Span {
    fn joined(self, next: Self) -> Self {
        Self {
            until_ms: self.until_ms.max(next.until_ms),
            lag_min_ms: self.lag_min_ms.min(next.lag_min_ms),
            lag_max_ms: self.lag_max_ms.max(next.lag_max_ms),
            floor_ms: self.floor_ms.min(next.floor_ms),
        }
    }

    fn spread_ms(self) -> i64 {
        self.lag_max_ms.saturating_sub(self.lag_min_ms)
    }
}

/// A bounded summary of all readings of a guest's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockHistory {
    spans: Vec<Span>,
    last: Option<Reading>,
}

impl ClockHistory {
    /// Adds a reading. There must be one before every correction.
    pub(super) fn record(&mut self, reading: Reading) {
        let previous = self.last.replace(reading);
        let lag_ms = reading.lag_ms().max(previous.unwrap_or(reading).lag_ms());
        // There is no floor if the guest has set its own clock back.
        let floor_ms = previous.map(|it| it.guest_ms).filter(|ms| *ms <= reading.guest_ms).unwrap_or(0);
        let span = Span { until_ms: reading.host_ms, lag_min_ms: lag_ms, lag_max_ms: lag_ms, floor_ms };
        match self.spans.last_mut() {
            Some(last) if last.joined(span).spread_ms() <= CLOCK_SPAN_SPREAD_MS => *last = last.joined(span),
            _ => self.spans.push(span),
        }
        while self.spans.len() > CLOCK_SPANS_MAX {
            let oldest = self.spans.remove(0);
            self.spans[0] = oldest.joined(self.spans[0]);
        }
    }

    /// A lower bound on what the guest's clock showed from `host_ms` until the last reading; 0 without readings.
    pub(super) fn earliest_since(&self, host_ms: i64) -> i64 {
        let mut earliest_ms = self.last.map_or(0, |last| last.guest_ms);
        let mut from_ms = host_ms;
        for span in self.spans.iter().filter(|span| span.until_ms >= host_ms) {
            earliest_ms = earliest_ms.min(from_ms.saturating_sub(span.lag_max_ms).max(span.floor_ms));
            from_ms = span.until_ms;
        }
        earliest_ms
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::DEVICE_HEADER_BYTES_MAX;

    /// Translates a host time, given readings as (host, guest). All in seconds.
    fn translate(readings: &[(i64, i64)], host: i64) -> i64 {
        let mut history = ClockHistory::default();
        for (host, guest) in readings {
            history.record(Reading { host_ms: host * 1_000, guest_ms: guest * 1_000 });
        }
        history.earliest_since(host * 1_000) / 1_000
    }

    #[test]
    fn a_later_correction_does_not_hide_the_lag_at_the_fork() {
        let readings = [(1_000, 400), (1_100, 500), (1_101, 1_101), (1_200, 1_200)];
        assert_eq!(translate(&readings, 1_050), 450);
        assert_eq!(translate(&readings, 1_150), 1_150);
    }

    #[test]
    fn the_age_of_a_restored_snapshot_is_not_subtracted() {
        let readings = [(1_000, 1_000), (1_100, 1_100), (9_000, 1_103), (9_001, 9_001)];
        assert_eq!(translate(&readings, 1_050), 1_050);
        assert_eq!(translate(&readings, 1_102), 1_100);
    }

    #[test]
    fn clocks_that_are_ahead_set_back_or_unknown_are_translated() {
        assert_eq!(translate(&[(1_000, 1_600), (1_100, 1_700)], 1_050), 1_650);
        assert_eq!(translate(&[(1_000, 1_000), (1_100, 1_100), (1_105, 505), (1_106, 1_106)], 1_050), 500);
        assert_eq!(translate(&[(2_000, 1_400)], 1_050), 450);
        assert_eq!(translate(&[], 1_050), 0);
    }

    proptest! {
        #[test]
        fn no_write_is_stamped_before_the_translated_time(
            periods in prop::collection::vec(
                (0..5_000_i64, prop_oneof![0..50_i64, 0..900_000_i64], any::<bool>()),
                1..300,
            ),
        ) {
            let mut history = ClockHistory::default();
            let mut now = Reading { host_ms: 1 << 40, guest_ms: 1 << 40 };
            let mut writes = Vec::new();
            for (run_ms, pause_ms, corrected) in periods {
                writes.push(now);
                now.host_ms += pause_ms;
                writes.push(now);
                now = Reading { host_ms: now.host_ms + run_ms, guest_ms: now.guest_ms + run_ms };
                history.record(now);
                if corrected {
                    now.guest_ms = now.host_ms;
                    history.record(now);
                }
            }
            for write in writes {
                prop_assert!(history.earliest_since(write.host_ms) <= write.guest_ms);
            }
            prop_assert!(serde_json::to_vec(&history).unwrap().len() < DEVICE_HEADER_BYTES_MAX / 4);
        }
    }
}
