//! Logic: the retention rules for a service's older snapshots.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::SnapshotId;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The number of older snapshots to keep. The rules are additive, and the next rebase drops what none of them keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// Keep this many of the newest snapshots.
    pub keep_last: u32,
    /// Keep the newest snapshot of each of the last this many hours that have snapshots.
    pub keep_hourly: u32,
    /// Keep the newest snapshot of each of the last this many UTC days that have snapshots.
    pub keep_daily: u32,
}

impl Retention {
    /// Keeps every snapshot.
    pub const EVERYTHING: Self = Self { keep_last: u32::MAX, keep_hourly: 0, keep_daily: 0 };

    /// Keeps nothing beyond what is kept for other reasons.
    pub const NOTHING: Self = Self { keep_last: 0, keep_hourly: 0, keep_daily: 0 };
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
    /// All snapshots are kept.
    KeepAll,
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
    /// Timestamps only group the snapshots into hours and days, and their numbers decide which of those are the last.
    /// The current time has no effect, so a wrong clock cannot expire the history.
    #[must_use]
    pub fn keeps(&self, branch: &[Dated], _now_ms: u64) -> BTreeMap<SnapshotId, BTreeSet<Rule>> {
        let mut newest_first = branch.to_vec();
        newest_first.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.seq, snapshot.id)));
        let mut kept: BTreeMap<SnapshotId, BTreeSet<Rule>> = BTreeMap::new();
        let mut keep = |id, rule| {
            kept.entry(id).or_default().insert(rule);
        };
        let last = usize::try_from(self.keep_last).unwrap_or(usize::MAX);
        let rule = if *self == Self::EVERYTHING { Rule::KeepAll } else { Rule::KeepLast };
        newest_first.iter().take(last).for_each(|snapshot| keep(snapshot.id, rule));
        let periods =
            [(Rule::KeepHourly, self.keep_hourly, HOUR_MS), (Rule::KeepDaily, self.keep_daily, DAY_MS)];
        for (rule, count, period_ms) in periods {
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            let mut seen = BTreeSet::new();
            for snapshot in &newest_first {
                if seen.len() < count && seen.insert(snapshot.time_ms / period_ms) {
                    keep(snapshot.id, rule);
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

    fn dated(seq: u64, time_ms: u64) -> Dated {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&seq.to_be_bytes());
        Dated { id: SnapshotId::from_bytes(id), seq, time_ms }
    }

    fn seqs(retention: Retention, branch: &[Dated], now_ms: u64) -> Vec<u64> {
        let kept = retention.keeps(branch, now_ms);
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
        let now_ms = 3 * DAY_MS;
        let only = |keep_last, keep_hourly, keep_daily| Retention { keep_last, keep_hourly, keep_daily };
        assert_eq!(seqs(Retention::NOTHING, &branch, now_ms), Vec::<u64>::new());
        assert_eq!(seqs(only(2, 0, 0), &branch, now_ms), [214, 215]);
        assert_eq!(seqs(only(0, 3, 0), &branch, now_ms), [209, 212, 215]);
        assert_eq!(seqs(only(0, 0, 9), &branch, now_ms), [71, 143, 215]);
        assert_eq!(seqs(only(2, 2, 2), &branch, now_ms), [143, 212, 214, 215]);
        let why = only(1, 1, 1).keeps(&branch, now_ms);
        assert_eq!(why[&branch[215].id], [Rule::KeepLast, Rule::KeepHourly, Rule::KeepDaily].into());
        assert_eq!(seqs(Retention::EVERYTHING, &branch, now_ms).len(), branch.len());
    }

    /// Hours without snapshots do not count, so a service that was stopped for a week keeps its last hours.
    #[test]
    fn hours_without_snapshots_do_not_count() {
        let branch = [dated(1, HOUR_MS), dated(2, 2 * HOUR_MS), dated(3, 500 * HOUR_MS)];
        let retention = Retention { keep_hourly: 3, ..Retention::NOTHING };
        assert_eq!(seqs(retention, &branch, 900 * HOUR_MS), [1, 2, 3]);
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
        assert_eq!(seqs(retention, &branch, 49 * HOUR_MS), [47, 48, 49]);
    }

    proptest! {
        #[test]
        fn retention_stays_within_its_rules_and_keeps_the_newest(
            times in prop::collection::vec(0..200 * HOUR_MS, 1..60),
            (keep_last, keep_hourly, keep_daily) in (0..9_u32, 0..9_u32, 0..9_u32),
            now_ms in 0..200 * HOUR_MS,
        ) {
            let branch: Vec<_> = (0..).zip(&times).map(|(seq, time_ms)| dated(seq, *time_ms)).collect();
            let retention = Retention { keep_last, keep_hourly, keep_daily };
            let kept = retention.keeps(&branch, now_ms);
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
