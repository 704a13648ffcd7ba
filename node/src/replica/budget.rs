//! Logic: divides a node's memory for logs among the services that write much.
//!
//! The bounds of a log, its overlay and its replay are those of the whole node. While several services are busy, each
//! gets an equal part of them, and takes its snapshots that much sooner. Every voter sees all of those logs, so a
//! primary also makes room for the services of other primaries, which the same standby may have to take over.

use std::collections::BTreeMap;

use sustain_proto::ServiceName;

use crate::limits::{
    BUSY_LOG_BYTES, BUSY_LOG_KEPT_MS, BUSY_LOG_PERIOD_MS, MEMORY_SHARERS_MAX, RAPID_LOG_BYTES,
};

#[derive(Debug, Default)]
struct Activity {
    /// The start of the present period, and the entries since.
    since_ms: u64,
    bytes: u64,
    busy_until_ms: u64,
    rapid_until_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct MemoryBudget {
    logs: BTreeMap<ServiceName, Activity>,
}

impl MemoryBudget {
    /// Records entries that a service's log has taken.
    pub(super) fn appended(&mut self, now_ms: u64, service: &ServiceName, bytes: u64) {
        let activity = self.logs.entry(service.clone()).or_default();
        if now_ms >= activity.since_ms + BUSY_LOG_PERIOD_MS {
            activity.since_ms = now_ms;
            activity.bytes = 0;
        }
        activity.bytes += bytes;
        if activity.bytes >= BUSY_LOG_BYTES {
            activity.busy_until_ms = now_ms + BUSY_LOG_KEPT_MS;
        }
        if activity.bytes >= RAPID_LOG_BYTES {
            activity.rapid_until_ms = now_ms + 2 * BUSY_LOG_PERIOD_MS;
        }
    }

    /// Whether a service's log has just grown faster than a household's uplink allows.
    pub(super) fn is_rapid(&self, now_ms: u64, service: &ServiceName) -> bool {
        self.logs.get(service).is_some_and(|activity| now_ms < activity.rapid_until_ms)
    }

    pub(super) fn forget(&mut self, service: &ServiceName) {
        self.logs.remove(service);
    }

    /// The number by which a service divides its bounds. One that is not busy keeps its caches.
    pub(super) fn sharers(&self, now_ms: u64, service: &ServiceName) -> usize {
        let is_busy = |activity: &&Activity| now_ms < activity.busy_until_ms;
        if self.logs.get(service).filter(is_busy).is_none() {
            return 1;
        }
        self.logs.values().filter(is_busy).count().min(MEMORY_SHARERS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples of a link of 20 Mbit/s took a seventh of it from a bulk writer.
    #[test]
    fn a_log_that_fills_a_slow_link_is_not_rapid() {
        let photos = ServiceName::new("photos").unwrap();
        for (bytes_per_ms, is_rapid) in [(2_500, false), (8_000, true)] {
            let mut budget = MemoryBudget::default();
            (0..10_000).for_each(|now_ms| budget.appended(now_ms, &photos, bytes_per_ms));
            assert_eq!(budget.is_rapid(10_000, &photos), is_rapid);
            assert!(!budget.is_rapid(20_000, &photos));
        }
    }

    #[test]
    fn only_services_that_write_much_share_the_budget() {
        let [mail, photos, calendar] =
            ["mail", "photos", "calendar"].map(|name| ServiceName::new(name).unwrap());
        let mut budget = MemoryBudget::default();
        let sharers =
            |budget: &MemoryBudget, now_ms| [&mail, &photos, &calendar].map(|it| budget.sharers(now_ms, it));
        for now_ms in (0..10_000).step_by(100) {
            budget.appended(now_ms, &photos, 1 << 20);
            budget.appended(now_ms, &calendar, 100 << 10);
        }
        assert_eq!(sharers(&budget, 10_000), [1, 1, 1]);
        budget.appended(10_000, &mail, BUSY_LOG_BYTES);
        assert_eq!(sharers(&budget, 10_000), [2, 2, 1]);
        assert_eq!(sharers(&budget, 10_000 + BUSY_LOG_KEPT_MS), [1, 1, 1]);
    }
}
