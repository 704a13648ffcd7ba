//! Logic: a token bucket of page faults, which decides when a virtual processor sleeps and when it is checked again.

use std::time::Duration;

use crate::quota::Quota;

/// A processor earns one page in this time without any grant, so it always makes progress: 16 MB/s.
const EARNING_TIME: Duration = Duration::from_micros(250);

/// The most pages that a processor owes. QEMU cannot pause a sleeping processor, so this bounds that wait to 16 ms.
const DEBT_PAGES_MAX: i64 = 64;

/// A quota stops limiting the guest if the driver does not renew it for this long.
const QUOTA_LIFETIME: Duration = Duration::from_secs(1);

/// The longest sleep before a processor looks for a new grant.
const SLEEP_MAX: Duration = Duration::from_millis(1);

/// A processor runs for at least the time of this many pages, so that the checks do not take all of its time.
const RUN_PAGES_MIN: i64 = 40;

/// The time between two checks of a processor that needs no watching.
const RUN_MAX: Duration = Duration::from_millis(250);

/// What a processor does until its next check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Run(Duration),
    Sleep(Duration),
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// The least time in which this host's guests fill a protected page.
    page_time: Duration,
    /// The pages that the processor may still write. A negative number is a debt.
    pages: i64,
    /// The thread's count of page faults at the last check.
    faults: i64,
    /// The time of the last check, and the planned time of the next.
    checked_at: Duration,
    due_at: Duration,
    /// The number of the last grant, and when it was first seen.
    number: u32,
    granted_at: Duration,
}

impl Budget {
    pub(crate) fn new(page_time: Duration) -> Self {
        Self { page_time, ..Self::default() }
    }

    /// Charges the page faults since the last check, and adds what time and the driver have granted.
    pub(crate) fn check(&mut self, now: Duration, faults: i64, quota: Quota) -> Step {
        let step = self.next_step(now, faults, quota);
        let (Step::Run(time) | Step::Sleep(time)) = step;
        self.checked_at = now;
        self.due_at = now + time;
        step
    }

    fn next_step(&mut self, now: Duration, faults: i64, quota: Quota) -> Step {
        let used = faults - std::mem::replace(&mut self.faults, faults);
        let mut earned = self.earned_pages(now);
        if quota.number != self.number {
            self.number = quota.number;
            self.granted_at = now;
            earned += i64::from(quota.pages);
        }
        let burst = i64::from(quota.burst_pages);
        if burst == 0 || now >= self.granted_at + QUOTA_LIFETIME {
            return Step::Run(RUN_MAX);
        }
        self.pages = ((self.pages + earned).min(burst) - used).max(-DEBT_PAGES_MAX);
        if self.pages < 0 {
            Step::Sleep((EARNING_TIME * self.pages.unsigned_abs() as u32).min(SLEEP_MAX))
        } else if quota.is_attended || self.pages < burst / 2 {
            Step::Run((self.page_time * self.pages.max(RUN_PAGES_MIN) as u32).min(RUN_MAX))
        } else {
            Step::Run(RUN_MAX)
        }
    }

    /// The pages that the time since the last check is worth. A suspension of QEMU earns none, because a bulk writer
    /// would spend them at once and cause the next one.
    fn earned_pages(&self, now: Duration) -> i64 {
        let pages_until = |time: Duration| (time.as_micros() / EARNING_TIME.as_micros()) as i64;
        pages_until(now.min(self.due_at)) - pages_until(self.checked_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE_TIME: Duration = Duration::from_micros(3);
    const QUOTA: Quota = Quota { number: 1, pages: 256, burst_pages: 256, is_attended: true };

    /// Returns the pages that a processor writes in this time, with one page in each `gap`.
    fn written(milliseconds: u64, gap: Duration, quota_at: impl Fn(Duration) -> Quota) -> i64 {
        let mut budget = Budget::new(PAGE_TIME);
        let mut now = Duration::ZERO;
        let mut ran = Duration::ZERO;
        let mut faults = 0;
        while now < Duration::from_millis(milliseconds) {
            match budget.check(now, faults, Quota::from_bytes(quota_at(now).to_bytes())) {
                Step::Run(time) => {
                    now += time;
                    ran += time;
                    faults = (ran.as_micros() / gap.as_micros()) as i64;
                }
                Step::Sleep(time) => now += time,
            }
        }
        faults
    }

    #[test]
    fn an_unwatched_writer_gets_one_quota_and_the_least_rate() {
        let pages = written(100, PAGE_TIME, |_| QUOTA);
        assert!((256 + 350..256 + 450).contains(&pages), "{pages}");
    }

    #[test]
    fn a_writer_within_its_quotas_never_sleeps() {
        let renewed = |now: Duration| Quota { number: 1 + now.as_millis() as u32 / 4, ..QUOTA };
        assert!(written(100, Duration::from_micros(20), renewed) >= 5_000);
    }

    #[test]
    fn a_driver_that_stops_granting_does_not_slow_the_guest_for_ever() {
        assert!(written(2_000, PAGE_TIME, |_| QUOTA) > 300_000);
        assert!(written(1_000, PAGE_TIME, |_| Quota::default()) > 300_000);
    }

    #[test]
    fn a_suspension_does_not_repay_a_debt() {
        let mut budget = Budget::new(PAGE_TIME);
        assert_eq!(budget.check(Duration::ZERO, 300, QUOTA), Step::Sleep(SLEEP_MAX));
        assert_eq!(budget.check(Duration::from_millis(200), 300, QUOTA), Step::Sleep(SLEEP_MAX));
    }

    #[test]
    fn an_idle_processor_without_clients_is_rarely_woken() {
        let quota = Quota { is_attended: false, ..QUOTA };
        assert_eq!(Budget::new(PAGE_TIME).check(Duration::ZERO, 0, quota), Step::Run(RUN_MAX));
    }
}
