//! Logic: a congestion window that keeps the queue at the bottleneck short.
//!
//! Once per round trip, the window becomes the measured delivery rate times the sum of the base round-trip time and a
//! target delay. The rates of all connections through a link add up to its capacity, so together they queue the target
//! delay, however many they are. Traffic that queues more displaces them.
//!
//! The base is the least round-trip time of the last 40 s. A queue that never empties would become part of it, so all
//! connections shrink their windows briefly at the same moments of the wall clock.

/// The queueing delay that replication adds.
const TARGET_US: u64 = 30_000;

/// The interval at which the queue is drained.
const PERIOD_US: u64 = 5_000_000;

/// The periods that the base covers.
const PERIODS: usize = 8;

/// The least duration of a drain. It allows for clocks that differ.
const DRAIN_US_MIN: u64 = 200_000;

/// A packet. A window that exceeds its share by this much per round makes connections converge to equal rates.
const PACKET_BYTES: u64 = 1_400;

/// The additional growth per round while there is no queue.
const PROBING_BYTES: u64 = 8 << 10;

/// The window of a new or idle connection, as in RFC 9002, section 7.2.
const INITIAL_BYTES: u64 = 12_000;

/// The smallest window. With fewer than two packets in flight, every acknowledgement is delayed.
const WINDOW_BYTES_MIN: u64 = 3 * PACKET_BYTES;

/// The largest window, which is what a peer buffers for a bulk connection.
const WINDOW_BYTES_MAX: u64 = 16 << 20;

/// The bytes per second that a connection keeps against any competition, so that replication never stops.
const RATE_MIN: u64 = 16 << 10;

/// The window of one connection. Times are microseconds of the wall clock, and never decrease.
#[derive(Debug, Clone)]
pub struct DelayWindow {
    bytes: u64,
    /// The least round-trip time of each recent period, with the period's number.
    least_us: [(u64, u64); PERIODS],
    round: Round,
    active_us: u64,
    /// When the connection last sent through a drain.
    drained_us: Option<u64>,
}

/// The acknowledgements since a moment. The round ends with that of a packet sent after it.
#[derive(Debug, Clone, Copy)]
struct Round {
    start_us: u64,
    bytes: u64,
    least_us: u64,
    is_over: bool,
    is_drained: bool,
}

impl Round {
    const fn new(start_us: u64) -> Self {
        Self { start_us, bytes: 0, least_us: u64::MAX, is_over: false, is_drained: false }
    }
}

impl DelayWindow {
    /// The window of a connection that has sent nothing yet.
    pub const fn new(now_us: u64) -> Self {
        Self {
            bytes: INITIAL_BYTES,
            least_us: [(0, u64::MAX); PERIODS],
            round: Round::new(now_us),
            active_us: now_us,
            drained_us: None,
        }
    }

    fn base_us(&self) -> Option<u64> {
        self.least_us.iter().map(|(_, rtt_us)| *rtt_us).min().filter(|base_us| *base_us != u64::MAX)
    }

    fn is_draining(&self, base_us: u64) -> bool {
        self.active_us % PERIOD_US < (2 * (base_us + TARGET_US)).max(DRAIN_US_MIN)
    }

    /// The bytes that may be in flight.
    pub fn bytes(&self) -> u64 {
        match self.base_us().filter(|base_us| self.is_draining(*base_us)) {
            Some(base_us) => (self.bytes * base_us / (base_us + TARGET_US) * 3 / 4).max(WINDOW_BYTES_MIN),
            None => self.bytes,
        }
    }

    /// Records that the connection sends data.
    pub fn sent(&mut self, now_us: u64) {
        // Connections that had the link to themselves in turn must not all return with a full window.
        if self.base_us().is_some_and(|base_us| now_us > self.active_us + 2 * (base_us + TARGET_US)) {
            (self.bytes, self.round) = (self.bytes.min(INITIAL_BYTES), Round::new(now_us));
        }
        self.active_us = now_us;
    }

    /// Records the acknowledgement of `bytes` that were sent at `sent_us`.
    pub fn acknowledged(&mut self, now_us: u64, sent_us: u64, bytes: u64) {
        let (rtt_us, period) = (now_us.saturating_sub(sent_us), now_us / PERIOD_US);
        for (number, least_us) in &mut self.least_us {
            if period >= *number + PERIODS as u64 {
                *least_us = u64::MAX;
            }
        }
        let slot = &mut self.least_us[period as usize % PERIODS];
        *slot = (period, slot.1.min(rtt_us));
        self.active_us = now_us;
        self.round.bytes += bytes;
        self.round.least_us = self.round.least_us.min(rtt_us);
        self.round.is_over |= sent_us >= self.round.start_us;
    }

    /// Call this after each batch of acknowledgements.
    pub fn adapt(&mut self, now_us: u64) {
        let Some(base_us) = self.base_us() else { return };
        self.round.is_drained |= self.is_draining(base_us);
        if !self.round.is_over {
            return;
        }
        let round = std::mem::replace(&mut self.round, Round::new(now_us));
        if round.is_drained {
            self.drained_us = Some(now_us);
            return;
        }
        // Until a drain, the base may include the queue of other connections, and their targets would add up.
        let is_exact = self.drained_us.is_some_and(|at_us| now_us < at_us + PERIODS as u64 * PERIOD_US);
        let target_us = if is_exact { TARGET_US } else { TARGET_US / 2 };
        let delay_us = round.least_us.saturating_sub(base_us);
        let growth = if delay_us < target_us / 2 { PROBING_BYTES } else { PACKET_BYTES };
        let time_us = now_us.saturating_sub(round.start_us).max(1);
        let wanted = round.bytes.saturating_mul(base_us + target_us) / time_us + growth;
        // Below the target, a low rate means that the sender had little to send.
        let least = match delay_us > target_us {
            true => self.bytes / 2,
            false => (self.bytes * 7 / 8).max(self.bytes.min(INITIAL_BYTES)),
        };
        let floor = (RATE_MIN * round.least_us / 1_000_000).max(WINDOW_BYTES_MIN);
        let most = WINDOW_BYTES_MAX;
        self.bytes = wanted.clamp(least, 2 * self.bytes).max(floor).min(most);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends through one link with an unlimited queue. Flow n starts after n seconds. Returns the greatest queueing
    /// delay in milliseconds, and the percentage of the link that is used from the fifth second on.
    fn simulate(megabits: u64, rtt_ms: u64, flows: u64, seconds: u64) -> (u64, u64) {
        let (start_us, packet_us) = (1_000_000_500_000, PACKET_BYTES * 8 / megabits);
        let mut flows: Vec<_> = (0..flows).map(|_| (DelayWindow::new(start_us), VecDeque::new())).collect();
        let (mut free_us, mut delay_us_max, mut used_us) = (0, 0, 0);
        for now_us in (start_us..start_us + seconds * 1_000_000).step_by(1_000) {
            let started = (now_us - start_us) as usize / 1_000_000 + 1;
            for (window, in_flight) in flows.iter_mut().take(started) {
                while let Some((sent_us, _)) =
                    in_flight.front().copied().filter(|(_, acked_us)| *acked_us <= now_us)
                {
                    in_flight.pop_front();
                    window.acknowledged(now_us, sent_us, PACKET_BYTES);
                    used_us += packet_us * u64::from(now_us >= start_us + 5_000_000);
                }
                window.adapt(now_us);
                // Pacing spreads a window over the round trip.
                for _ in 0..(2_000 / packet_us).max(2) {
                    if (in_flight.len() as u64 + 1) * PACKET_BYTES <= window.bytes() {
                        window.sent(now_us);
                        free_us = free_us.max(now_us) + packet_us;
                        delay_us_max = delay_us_max.max(free_us - now_us);
                        in_flight.push_back((now_us, free_us + rtt_ms * 1_000));
                    }
                }
            }
        }
        (delay_us_max / 1_000, used_us / ((seconds - 5) * 10_000))
    }

    #[test]
    fn the_link_is_used_and_its_queue_stays_short() {
        for (megabits, rtt_ms, flows) in
            [(10, 40, 1), (10, 40, 3), (10, 2, 4), (10, 200, 2), (50, 20, 2), (2, 40, 1)]
        {
            // Long enough for a base that includes the queue to show.
            let (delay_ms, used) = simulate(megabits, rtt_ms, flows, 100);
            assert!(
                delay_ms < 100 && used >= 90,
                "{megabits} Mbit/s, {rtt_ms} ms, {flows}: {delay_ms} ms, {used} %"
            );
        }
    }

    #[test]
    fn a_foreign_queue_leaves_the_least_rate() {
        let mut window = DelayWindow::new(1_000_000);
        window.acknowledged(1_040_000, 1_000_000, PACKET_BYTES);
        for sent_us in (2..12).map(|second| second * 1_000_000 + 500_000) {
            window.acknowledged(sent_us + 1_000_000, sent_us, window.bytes());
            window.adapt(sent_us + 1_000_000);
        }
        assert_eq!(window.bytes(), RATE_MIN);
    }
}
