//! Logic: the retention rules for a service's older snapshots.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::Serialize;
use sustain_proto::SnapshotId;

use crate::calendar::Calendar;

const HOUR_MS: u64 = 3_600_000;

/// The number of older snapshots to keep. The rules are additive, and the next rebase drops what none of them keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// Keep this many of the newest snapshots.
    pub keep_last: u32,
    /// Keep the newest snapshot of each of the last this many hours that have snapshots.
    pub keep_hourly: u32,
    /// The same for days.
    pub keep_daily: u32,
    /// The same for weeks, which begin on Monday.
    pub keep_weekly: u32,
    /// The same for months.
    pub keep_monthly: u32,
    /// The same for years.
    pub keep_yearly: u32,
}

impl Retention {
    /// Keeps every snapshot.
    pub const EVERYTHING: Self = Self { keep_last: u32::MAX, ..Self::NOTHING };

    /// Keeps nothing beyond what is kept for other reasons.
    pub const NOTHING: Self =
        Self { keep_last: 0, keep_hourly: 0, keep_daily: 0, keep_weekly: 0, keep_monthly: 0, keep_yearly: 0 };

    /// The sum of all numbers.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.periods().into_iter().map(|(_, count)| count).fold(self.keep_last, u32::saturating_add)
    }

    /// Whether it has a rule for weeks, months or years.
    #[must_use]
    pub const fn is_long_term(&self) -> bool {
        self.keep_weekly > 0 || self.keep_monthly > 0 || self.keep_yearly > 0
    }

    const fn periods(&self) -> [(Rule, u32); 5] {
        [
            (Rule::KeepHourly, self.keep_hourly),
            (Rule::KeepDaily, self.keep_daily),
            (Rule::KeepWeekly, self.keep_weekly),
            (Rule::KeepMonthly, self.keep_monthly),
            (Rule::KeepYearly, self.keep_yearly),
        ]
    }
}

/// A retention rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// It is one of the newest snapshots.
    KeepLast,
    /// It is the newest of its hour.
    KeepHourly,
    /// It is the newest of its day.
    KeepDaily,
    /// It is the newest of its week.
    KeepWeekly,
    /// It is the newest of its month.
    KeepMonthly,
    /// It is the newest of its year.
    KeepYearly,
    /// All snapshots are kept.
    KeepAll,
}

impl Rule {
    /// Identifies the period of this rule to which a time belongs in the calendar's present zone.
    #[must_use]
    pub fn period(self, time_ms: u64, calendar: &Calendar) -> i64 {
        let zone = calendar.zones().last().map_or(TimeZone::UTC, |(zone, _)| zone);
        self.period_in(time_ms, &zone)
    }

    fn period_in(self, time_ms: u64, zone: &TimeZone) -> i64 {
        let time = i64::try_from(time_ms).ok().and_then(|it| Timestamp::from_millisecond(it).ok());
        let date = || zone.to_datetime(time.unwrap_or(Timestamp::MAX)).date();
        let (year, number) = match self {
            // A local hour would be repeated at the end of summer time.
            Self::KeepLast | Self::KeepAll | Self::KeepHourly => return (time_ms / HOUR_MS).cast_signed(),
            Self::KeepDaily => (date().year(), date().day_of_year()),
            Self::KeepWeekly => (date().iso_week_date().year(), date().iso_week_date().week().into()),
            Self::KeepMonthly => (date().year(), date().month().into()),
            Self::KeepYearly => (date().year(), 0),
        };
        i64::from(year) * 1_000 + i64::from(number)
    }
}

/// The properties of a snapshot that retention depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dated {
    /// Its id.
    pub id: SnapshotId,
    /// Its sequence number. Within a branch, higher is newer regardless of the clocks.
    pub seq: u64,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
}

impl Retention {
    /// Returns the snapshots of one branch to keep, with the rules that keep each.
    ///
    /// Timestamps only group the snapshots into periods, and their numbers decide which of those are the last. The
    /// current time has no effect, so a wrong clock cannot expire the history. A snapshot from before a change of the
    /// time zone is also kept for as long as the former zone would have kept it.
    #[must_use]
    pub fn keeps(&self, branch: &[Dated], calendar: &Calendar) -> BTreeMap<SnapshotId, BTreeSet<Rule>> {
        let mut newest_first = branch.to_vec();
        newest_first.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.seq, snapshot.id)));
        let mut kept: BTreeMap<SnapshotId, BTreeSet<Rule>> = BTreeMap::new();
        let mut keep = |id, rule| {
            kept.entry(id).or_default().insert(rule);
        };
        let last = usize::try_from(self.keep_last).unwrap_or(usize::MAX);
        let rule = if *self == Self::EVERYTHING { Rule::KeepAll } else { Rule::KeepLast };
        newest_first.iter().take(last).for_each(|snapshot| keep(snapshot.id, rule));
        let mut rules = *self;
        // Any hour may be the last of its day.
        if !calendar.is_known() && (self.keep_daily > 0 || self.is_long_term()) {
            rules.keep_hourly = u32::MAX;
        }
        for (zone, until_ms) in calendar.zones() {
            for (rule, count) in rules.periods() {
                let count = usize::try_from(count).unwrap_or(usize::MAX);
                let mut seen = BTreeSet::new();
                for snapshot in &newest_first {
                    let is_newest =
                        seen.len() < count && seen.insert(rule.period_in(snapshot.time_ms, &zone));
                    if is_newest && snapshot.time_ms <= until_ms {
                        keep(snapshot.id, rule);
                    }
                }
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::calendar::ZoneChange;

    fn dated(seq: u64, time_ms: u64) -> Dated {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&seq.to_be_bytes());
        Dated { id: SnapshotId::from_bytes(id), seq, time_ms }
    }

    fn seqs(retention: Retention, branch: &[Dated]) -> Vec<u64> {
        let kept = retention.keeps(branch, &Calendar::UTC);
        branch
            .iter()
            .filter(|snapshot| kept.contains_key(&snapshot.id))
            .map(|snapshot| snapshot.seq)
            .collect()
    }

    #[test]
    fn retention_rules_are_additive() {
        // Every twenty minutes for three days.
        let branch: Vec<_> = (0..216).map(|number| dated(number, number * HOUR_MS / 3)).collect();
        let only = |keep_last, keep_hourly, keep_daily| Retention {
            keep_last,
            keep_hourly,
            keep_daily,
            ..Retention::NOTHING
        };
        assert_eq!(seqs(Retention::NOTHING, &branch), Vec::<u64>::new());
        assert_eq!(seqs(only(2, 0, 0), &branch), [214, 215]);
        assert_eq!(seqs(only(0, 3, 0), &branch), [209, 212, 215]);
        assert_eq!(seqs(only(0, 0, 9), &branch), [71, 143, 215]);
        assert_eq!(seqs(only(2, 2, 2), &branch), [143, 212, 214, 215]);
        let why = only(1, 1, 1).keeps(&branch, &Calendar::UTC);
        assert_eq!(why[&branch[215].id], [Rule::KeepLast, Rule::KeepHourly, Rule::KeepDaily].into());
        assert_eq!(seqs(Retention::EVERYTHING, &branch).len(), branch.len());
    }

    /// Hours without snapshots do not count, so a service that was stopped for a week keeps its last hours.
    #[test]
    fn hours_without_snapshots_do_not_count() {
        let branch = [dated(1, HOUR_MS), dated(2, 2 * HOUR_MS), dated(3, 500 * HOUR_MS)];
        let retention = Retention { keep_hourly: 3, ..Retention::NOTHING };
        assert_eq!(seqs(retention, &branch), [1, 2, 3]);
    }

    /// A primary's clock was a year ahead for a while.
    #[test]
    fn future_timestamps_displace_no_snapshot() {
        let branch: Vec<_> = (0..50)
            .map(|number| {
                dated(number, if number < 40 { (9_000 + number) * HOUR_MS } else { number * HOUR_MS })
            })
            .collect();
        let retention = Retention { keep_hourly: 3, ..Retention::NOTHING };
        assert_eq!(seqs(retention, &branch), [47, 48, 49]);
    }

    fn time_ms(text: &str) -> u64 {
        text.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned()
    }

    fn zone(name: &str, since_ms: u64) -> Calendar {
        let calendar = Calendar::from(vec![ZoneChange { name: name.to_owned(), since_ms }]);
        assert!(calendar.is_known());
        calendar
    }

    /// Takes a snapshot at half past each hour, and applies the rules after each, as a running service does.
    fn live(branch: &mut Vec<Dated>, retention: Retention, calendar: &Calendar, from: &str, to: &str) {
        for hour in time_ms(from) / HOUR_MS..time_ms(to) / HOUR_MS {
            branch.push(dated(hour, hour * HOUR_MS + HOUR_MS / 2));
            let kept = retention.keeps(branch, calendar);
            branch.retain(|snapshot| kept.contains_key(&snapshot.id));
        }
    }

    fn times(branch: &[Dated]) -> Vec<String> {
        let time = |it: &Dated| Timestamp::from_millisecond(it.time_ms.cast_signed()).unwrap();
        branch.iter().map(|it| time(it).strftime("%F %R").to_string()).collect()
    }

    #[test]
    fn days_end_at_local_midnight_also_when_summer_time_begins() {
        let retention = Retention { keep_daily: 4, ..Retention::NOTHING };
        let mut branch = Vec::new();
        live(&mut branch, retention, &zone("Europe/Rome", 0), "2026-03-25T00:00Z", "2026-03-30T12:00Z");
        assert_eq!(
            times(&branch),
            ["2026-03-27 22:30", "2026-03-28 22:30", "2026-03-29 21:30", "2026-03-30 11:30"]
        );
    }

    #[test]
    fn a_week_continues_across_the_new_year_and_months_and_years_end_locally() {
        let retention = Retention { keep_weekly: 3, keep_monthly: 3, keep_yearly: 2, ..Retention::NOTHING };
        let mut branch = Vec::new();
        live(&mut branch, retention, &zone("America/New_York", 0), "2026-10-20T00:00Z", "2027-01-06T00:00Z");
        let november = "2026-12-01 04:30";
        let sundays = ["2026-12-28 04:30", "2027-01-04 04:30"];
        assert_eq!(
            times(&branch),
            [november, sundays[0], "2027-01-01 04:30", sundays[1], "2027-01-05 23:30"]
        );
        let yearly = Retention { keep_yearly: 2, ..Retention::NOTHING };
        live(&mut branch, yearly, &zone("America/New_York", 0), "2027-06-01T00:00Z", "2027-06-01T01:00Z");
        assert_eq!(times(&branch), ["2027-01-01 04:30", "2027-06-01 00:30"]);
    }

    #[test]
    fn a_machine_that_lacks_the_zone_keeps_the_last_snapshot_of_the_year() {
        let retention = Retention { keep_yearly: 2, ..Retention::NOTHING };
        let unknown = Calendar::from(vec![ZoneChange { name: "America/Later".to_owned(), since_ms: 0 }]);
        let mut branch = vec![dated(1, time_ms("2027-01-01T04:30Z"))];
        live(&mut branch, retention, &unknown, "2027-06-01T00:00Z", "2027-06-01T01:00Z");
        assert_eq!(times(&branch), ["2027-01-01 04:30", "2027-06-01 00:30"]);
    }

    #[test]
    fn a_new_zone_drops_no_snapshot_sooner_than_the_former_one() {
        let retention = Retention { keep_daily: 3, keep_weekly: 2, ..Retention::NOTHING };
        let change = "2026-07-06T10:00Z";
        for name in ["Europe/Rome", "America/Los_Angeles", "Pacific/Kiritimati"] {
            let mut before = Vec::new();
            live(&mut before, retention, &Calendar::UTC, "2026-06-20T00:00Z", change);
            let calendar = zone(name, time_ms(change));
            for end in ["2026-07-06T11:00Z", "2026-07-07T23:00Z", "2026-07-12T23:00Z"] {
                let mut unchanged = before.clone();
                live(&mut unchanged, retention, &Calendar::UTC, change, end);
                let mut changed = before.clone();
                live(&mut changed, retention, &calendar, change, end);
                unchanged.retain(|it| before.contains(it) && !changed.contains(it));
                assert_eq!(times(&unchanged), [""; 0], "{name} at {end}");
            }
            live(&mut before, retention, &calendar, change, "2026-07-24T00:00Z");
            assert_eq!(before.len(), 4, "the former zone's snapshots must expire in {name}");
        }
    }

    proptest! {
        #[test]
        fn retention_stays_within_its_rules_and_keeps_the_newest(
            times in prop::collection::vec(0..200 * HOUR_MS, 1..60),
            (keep_last, keep_hourly, keep_daily) in (0..9_u32, 0..9_u32, 0..9_u32),
        ) {
            let branch: Vec<_> = (0..).zip(&times).map(|(seq, time_ms)| dated(seq, *time_ms)).collect();
            let retention = Retention { keep_last, keep_hourly, keep_daily, ..Retention::NOTHING };
            let kept = retention.keeps(&branch, &Calendar::UTC);
            prop_assert!(kept.len() <= (keep_last + keep_hourly + keep_daily) as usize);
            for (rule, limit) in [
                (Rule::KeepLast, keep_last),
                (Rule::KeepHourly, keep_hourly),
                (Rule::KeepDaily, keep_daily),
            ] {
                let by_rule = kept.values().filter(|rules| rules.contains(&rule)).count();
                prop_assert!(by_rule <= limit as usize);
            }
            if keep_last > 0 {
                prop_assert!(kept.contains_key(&branch[branch.len() - 1].id));
            }
        }
    }
}
