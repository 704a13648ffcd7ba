//! Logic: measures what a service's log has cost its clients, its guest and the uplink in the last minute.

use std::collections::VecDeque;
use std::fmt;

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_proto::human::Size;

use crate::clock::duration;
use crate::service::LogStatus;

const WINDOW_MS: u64 = 60_000;

/// A shorter measurement mostly shows a boot or a takeover, and gives no advice.
const ADVISED_WINDOW_MS_MIN: u64 = 20_000;

/// The costs from which disk mode is suggested: a delay that people notice, a quarter of the guest's time, and half of
/// an uplink of 20 Mbit/s.
const DELAY_MS_HIGH: u64 = 100;
const HELD_PERCENT_HIGH: u64 = 25;
const BYTES_PER_MS_HIGH: u64 = 1_250;

/// A mean of fewer waits may be due to one slow commit.
const ADVISED_WAITS_MIN: u64 = 5;

/// The recent cost of a service's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cost {
    /// The duration of the measurement, which ends now.
    pub window_ms: u64,
    /// The mean time for which output has waited for a commit; none if no output has waited.
    pub added_delay_ms: Option<u64>,
    /// The share of the time for which the guest was paused or suspended.
    pub held_percent: u64,
    /// The bytes that the primary has sent to other nodes, for all services and with all headers.
    pub node_sent_bytes: u64,
    /// The cheaper mode and what it gives up, if the cost is high.
    pub advice: Option<String>,
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.added_delay_ms {
            Some(delay_ms) => write!(f, "replies waited {delay_ms} ms")?,
            None => f.write_str("no reply waited")?,
        }
        write!(f, ", the guest was held {} % of the time", self.held_percent)?;
        write!(
            f,
            ", and this node sent {} in the last {}",
            Size(self.node_sent_bytes),
            duration(self.window_ms)
        )
    }
}

/// The counters of a log.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LogTotals {
    waits: u64,
    wait_ms: u64,
    held_ms: u64,
    pub(super) checkpoint_bytes: u64,
}

impl From<&LogStatus> for LogTotals {
    fn from(log: &LogStatus) -> Self {
        Self {
            waits: log.output_waits,
            wait_ms: log.output_wait_ms,
            held_ms: log.guest_held_ms,
            checkpoint_bytes: log.checkpoint_bytes,
        }
    }
}

#[derive(Debug)]
struct Reading {
    time_ms: u64,
    node_sent_bytes: u64,
    log: LogTotals,
    is_starting: bool,
}

/// The readings of the last minute, oldest first.
#[derive(Debug, Default)]
pub(super) struct CostMeter(VecDeque<Reading>);

impl CostMeter {
    /// Adds a reading. Without a log that this node leads, the measurement begins anew. What the service costs while it
    /// `is_starting` gives no advice.
    pub(super) fn advance(
        &mut self,
        now_ms: u64,
        node_sent_bytes: u64,
        log: Option<LogTotals>,
        is_starting: bool,
    ) {
        let Some(log) = log else { return self.0.clear() };
        self.0.retain(|reading| reading.time_ms + WINDOW_MS >= now_ms);
        self.0.push_back(Reading { time_ms: now_ms, node_sent_bytes, log, is_starting });
    }

    /// The cost, once there are two readings. It has advice only if the service `may_use_disk_mode` instead.
    pub(super) fn cost(&self, service: &ServiceName, may_use_disk_mode: bool) -> Option<Cost> {
        let first = self.0.front()?;
        let last = self.0.back()?;
        let growth = |counter: fn(&Reading) -> u64| counter(last).saturating_sub(counter(first));
        let window_ms = growth(|it| it.time_ms);
        let held_percent = (100 * growth(|it| it.log.held_ms)).checked_div(window_ms)?.min(100);
        let waits = growth(|it| it.log.waits);
        let added_delay_ms = growth(|it| it.log.wait_ms).checked_div(waits);
        // The node's bytes may be those of another service, so the log's own decide.
        let is_high = (waits >= ADVISED_WAITS_MIN && added_delay_ms >= Some(DELAY_MS_HIGH))
            || held_percent >= HELD_PERCENT_HIGH
            || growth(|it| it.log.checkpoint_bytes) / window_ms >= BYTES_PER_MS_HIGH;
        let is_typical =
            window_ms >= ADVISED_WINDOW_MS_MIN && !self.0.iter().any(|reading| reading.is_starting);
        let advice = (is_high && may_use_disk_mode && is_typical).then(|| {
            format!(
                "Synchronous mode is expensive here. Disk mode replicates no memory, but a failover then reboots \
                 the guest, ends its connections and loses what it had not synced. To switch, run \
                 `snapctl service set {service} --durability disk`."
            )
        });
        Some(Cost {
            window_ms,
            added_delay_ms,
            held_percent,
            node_sent_bytes: growth(|it| it.node_sent_bytes),
            advice,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_high_cost_names_disk_mode_until_it_is_a_minute_old() {
        let name = ServiceName::new("db").unwrap();
        let low = LogTotals { waits: 10, wait_ms: 130, held_ms: 3_000, checkpoint_bytes: 1 << 20 };
        let measured = |log| {
            let mut meter = CostMeter::default();
            meter.advance(0, 0, Some(LogTotals::default()), false);
            assert_eq!(meter.cost(&name, true), None);
            meter.advance(30_000, 1 << 30, Some(log), false);
            meter
        };
        let cost = measured(low).cost(&name, true).unwrap();
        let text = "replies waited 13 ms, the guest was held 10 % of the time, and this node sent 1.0 GiB \
                    in the last 30 s";
        assert_eq!((cost.to_string().as_str(), cost.advice), (text, None));
        for high in [
            LogTotals { wait_ms: 1_000, ..low },
            LogTotals { held_ms: 9_000, ..low },
            LogTotals { checkpoint_bytes: 40 << 20, ..low },
        ] {
            let mut meter = measured(high);
            assert!(meter.cost(&name, true).unwrap().advice.unwrap().contains("set db --durability disk"));
            assert_eq!(meter.cost(&name, false).unwrap().advice, None);
            meter.advance(70_000, 1 << 30, Some(high), false);
            assert_eq!(meter.cost(&name, true).unwrap().advice, None);
        }
    }
}
