//! Logic: the measured speed and reliability of one peer.

use sustain_proto::limits::GROUP_BYTES;

/// Target duration of an order. It is long enough that the next order arrives before this one ends, and short enough
/// that little is outstanding if the peer slows down.
const ORDER_MS: f64 = 300.0;

/// Groups per order while the peer's speed is unknown.
const FIRST_GROUPS: usize = 4;

/// Minimum bytes for a speed sample, unless they take at least [`MEASURED_MS`].
const MEASURED_BYTES: u64 = 256 << 10;

/// See [`MEASURED_BYTES`].
const MEASURED_MS: u64 = 50;

/// Delay after a first failure. It doubles with each consecutive failure.
const PAUSE_MS: u64 = 100;

/// Maximum delay after a failure.
const PAUSE_MS_MAX: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct PeerState {
    /// Orders in progress.
    pub(super) orders: usize,
    /// How many of those request lists.
    pub(super) lists: usize,
    /// Whether the peer has sent corrupt data.
    pub(super) lied: bool,
    /// Consecutive fruitless orders.
    pub(super) failures: u32,
    /// The earliest time for the next order.
    pub(super) pause_until_ms: u64,
    /// The estimated speed, in bytes per millisecond.
    pub(super) rate: Option<f64>,
    /// Accumulated bytes and time of orders that were too small for a sample.
    measured_bytes: u64,
    measured_ms: u64,
    /// The time at which the last order ended.
    ended_ms: u64,
}

impl PeerState {
    /// Records progress.
    pub(super) fn moved(&mut self) {
        self.failures = 0;
    }

    /// Records a fruitless order.
    pub(super) fn failed(&mut self, now_ms: u64) {
        let pause_ms = PAUSE_MS.saturating_mul(1 << self.failures.min(16)).min(PAUSE_MS_MAX);
        self.failures = self.failures.saturating_add(1);
        self.pause_until_ms = now_ms.saturating_add(pause_ms);
    }

    /// Updates the speed estimate when an order for groups ends.
    pub(super) fn measure(&mut self, begun_ms: u64, bytes: u64, now_ms: u64) {
        // Until then, the peer was busy with the previous order.
        let took_ms = now_ms.saturating_sub(begun_ms.max(self.ended_ms));
        self.ended_ms = now_ms;
        self.measured_bytes += bytes;
        self.measured_ms += took_ms;
        // Small transfers measure latency rather than speed.
        if self.measured_bytes >= MEASURED_BYTES
            || (self.measured_bytes > 0 && self.measured_ms >= MEASURED_MS)
        {
            let sample = self.measured_bytes as f64 / self.measured_ms.max(1) as f64;
            self.rate = Some(self.rate.map_or(sample, |rate| 0.6 * rate + 0.4 * sample));
            (self.measured_bytes, self.measured_ms) = (0, 0);
        }
    }

    /// The number of groups for the next order.
    pub(super) fn groups(&self, groups_max: usize) -> usize {
        let Some(rate) = self.rate else { return FIRST_GROUPS.min(groups_max) };
        ((rate * ORDER_MS) as u64 / GROUP_BYTES).clamp(1, groups_max as u64) as usize
    }

    /// The allowed number of concurrent orders: one until the speed is known.
    pub(super) fn orders(&self, orders_max: usize) -> usize {
        if self.rate.is_some() { orders_max } else { 1 }
    }

    /// The estimated time for `bytes`, if the speed is known.
    pub(super) fn needs_ms(&self, bytes: u64) -> Option<f64> {
        self.rate.map(|rate| bytes as f64 / rate.max(0.001))
    }
}
