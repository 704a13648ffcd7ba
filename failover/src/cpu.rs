//! Judges how much processor time a guest wants, whether its host provides that, and whether a host has time to spare.

use sustain_proto::CpuTimes;

/// The least time between two measurements of a guest. It spans three periods of a control group's quota.
const DEMAND_WINDOW_MS: u64 = 300;

/// A guest is busy if it wants a processor for this share of the time outside its pauses.
const BUSY_PERCENT: u64 = 80;

/// A busy guest is starved if it waits for a processor this many times as long as it runs.
const STARVED_FACTOR: u64 = 3;

/// A host has time to spare if its processors together are idle for this share of the time of one.
const SPARE_PERCENT: u64 = 75;

/// The looks, half a second apart, for which a guest must be starved before it leaves its host.
const STARVED_LOOKS: u32 = 6;

/// A guest leaves one host at most once in this time, because all hosts may have the same quota.
const LEAVE_INTERVAL_MS: u64 = 3_600_000;

/// A guest's demand for processor time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Demand {
    /// The guest is idle for part of the time.
    #[default]
    Light,
    /// The guest always has work, from which each checkpoint takes time.
    Busy,
    /// The guest always has work, and its host rarely runs it.
    Starved,
}

#[derive(Debug, Default)]
pub struct DemandMeter {
    measured_ms: u64,
    times: CpuTimes,
    demand: Demand,
}

impl DemandMeter {
    pub const fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.measured_ms + DEMAND_WINDOW_MS
    }

    /// Judges the time since the previous call.
    pub fn measure(&mut self, now_ms: u64, times: CpuTimes) {
        let running_ms = times.running_ms.saturating_sub(self.times.running_ms);
        let waiting_ms = times.waiting_ms.saturating_sub(self.times.waiting_ms);
        let paused_ms = times.paused_ms.saturating_sub(self.times.paused_ms);
        let available_ms = now_ms.saturating_sub(self.measured_ms + paused_ms);
        let throttled_ms = times.throttled_ms.saturating_sub(self.times.throttled_ms);
        let is_little = |wanted_ms: u64| 100 * wanted_ms <= BUSY_PERCENT * available_ms;
        // A guest is throttled because it has work, but that time says nothing about its host.
        self.demand = if is_little(running_ms + waiting_ms + throttled_ms) {
            Demand::Light
        } else if waiting_ms < STARVED_FACTOR * running_ms || is_little(running_ms + waiting_ms) {
            Demand::Busy
        } else {
            Demand::Starved
        };
        self.measured_ms = now_ms;
        self.times = times;
    }

    pub const fn demand(&self) -> Demand {
        self.demand
    }
}

/// What a node knows about its host's processors.
#[derive(Debug, Default)]
pub struct CpuHealth {
    /// The time of the last look, and the idle time of the host's processors until then.
    idle: Option<(u64, u64)>,
    has_spare_time: bool,
    /// The recent looks at which the guest would have fared better on another host, less the other ones.
    starved_looks: u32,
    stays_until_ms: u64,
}

impl CpuHealth {
    /// Records the total idle time of the host's processors.
    pub fn note_idle_time(&mut self, now_ms: u64, idle_ms: u64) {
        self.has_spare_time = self.idle.replace((now_ms, idle_ms)).is_some_and(|(then_ms, before_ms)| {
            100 * idle_ms.saturating_sub(before_ms) > SPARE_PERCENT * now_ms.saturating_sub(then_ms)
        });
    }

    pub const fn has_spare_time(&self) -> bool {
        self.has_spare_time
    }

    /// Decides whether the guest leaves this host. Call this twice a second.
    pub fn must_leave(&mut self, now_ms: u64, demand: Demand, has_idle_successor: bool) -> bool {
        if demand == Demand::Starved && has_idle_successor && now_ms >= self.stays_until_ms {
            self.starved_looks += 1;
        } else {
            self.starved_looks = self.starved_looks.saturating_sub(1);
        }
        if self.starved_looks < STARVED_LOOKS {
            return false;
        }
        self.starved_looks = 0;
        self.stays_until_ms = now_ms + LEAVE_INTERVAL_MS;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_throttled_guest_is_busy_and_not_starved() {
        let mut meter = DemandMeter::default();
        meter.measure(300, CpuTimes { running_ms: 5, waiting_ms: 20, paused_ms: 30, throttled_ms: 240 });
        assert_eq!(meter.demand(), Demand::Busy);
    }

    #[test]
    fn demand_is_relative_to_the_time_outside_pauses() {
        let demand = |running_ms, waiting_ms, paused_ms| {
            let mut meter = DemandMeter::default();
            meter.measure(1_000, CpuTimes { running_ms, waiting_ms, paused_ms, throttled_ms: 0 });
            meter.demand()
        };
        assert_eq!(demand(300, 0, 0), Demand::Light);
        assert_eq!(demand(300, 0, 700), Demand::Busy);
        assert_eq!(demand(400, 600, 0), Demand::Busy);
        assert_eq!(demand(200, 800, 0), Demand::Starved);
        assert_eq!(demand(20, 80, 0), Demand::Light);
        assert_eq!(demand(0, 0, 1_000), Demand::Light, "the kernel counts no times");
    }

    #[test]
    fn a_starved_guest_leaves_only_for_an_idle_host_and_only_once() {
        let departures = |demands: &[Demand], has_idle_successor| {
            let mut health = CpuHealth::default();
            let looks = (0..100).map(|look| look * 500).zip(demands.iter().cycle());
            let leaving =
                looks.filter(|(at_ms, demand)| health.must_leave(*at_ms, **demand, has_idle_successor));
            Vec::from_iter(leaving.map(|(at_ms, _)| at_ms))
        };
        assert_eq!(departures(&[Demand::Starved], true), [2_500]);
        assert!(departures(&[Demand::Starved], false).is_empty());
        assert!(departures(&[Demand::Starved, Demand::Busy], true).is_empty());
    }

    #[test]
    fn only_recent_idle_time_is_spare() {
        let mut health = CpuHealth::default();
        let spare = [(500, 90_000), (1_000, 90_400), (1_500, 90_500)].map(|(now_ms, idle_ms)| {
            health.note_idle_time(now_ms, idle_ms);
            health.has_spare_time()
        });
        assert_eq!(spare, [false, true, false]);
    }
}
