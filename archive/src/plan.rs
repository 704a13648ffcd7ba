//! Logic: applies an archive's retention to archived and local snapshots.

use std::collections::BTreeSet;

use sustain_proto::{Held, SnapshotId};
use sustain_store::{Calendar, Dated, Retention, Rule};

/// A snapshot, and when it was taken.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Taken {
    pub(crate) id: SnapshotId,
    pub(crate) position: Held,
    pub(crate) time_ms: u64,
}

/// Selects the archived snapshots to keep. A clock can be wrong, and positions go back when an older snapshot is
/// recovered, so a snapshot expires only if it does so in both orders.
pub(crate) fn retained(
    retention: Retention,
    calendar: &Calendar,
    archived: &[Taken],
) -> BTreeSet<SnapshotId> {
    let mut by_time = archived.to_vec();
    by_time.sort_by_key(|it| (it.time_ms, it.position, it.id));
    let mut by_position = by_time.clone();
    by_position.sort_by_key(|it| it.position);
    let mut kept = BTreeSet::new();
    for order in [by_time, by_position] {
        let dated: Vec<Dated> =
            (0..).zip(order).map(|(seq, it)| Dated { id: it.id, seq, time_ms: it.time_ms }).collect();
        kept.extend(retention.keeps(&dated, calendar).into_keys());
    }
    kept
}

/// Selects a local snapshot for each retained period of which the archive has none, newest first.
pub(crate) fn gaps(
    retention: Retention,
    calendar: &Calendar,
    archived: &[Taken],
    local: &[Taken],
) -> Vec<SnapshotId> {
    let rules = [
        (Rule::KeepHourly, Retention { keep_hourly: retention.keep_hourly, ..Retention::NOTHING }),
        (Rule::KeepDaily, Retention { keep_daily: retention.keep_daily, ..Retention::NOTHING }),
        (Rule::KeepWeekly, Retention { keep_weekly: retention.keep_weekly, ..Retention::NOTHING }),
        (Rule::KeepMonthly, Retention { keep_monthly: retention.keep_monthly, ..Retention::NOTHING }),
        (Rule::KeepYearly, Retention { keep_yearly: retention.keep_yearly, ..Retention::NOTHING }),
    ];
    let mut kept = BTreeSet::new();
    for (rule, alone) in rules {
        let covered: BTreeSet<i64> = archived.iter().map(|it| rule.period(it.time_ms, calendar)).collect();
        let mut all = archived.to_vec();
        all.extend(local.iter().filter(|it| !covered.contains(&rule.period(it.time_ms, calendar))));
        kept.extend(retained(alone, calendar, &all));
    }
    let mut missing = local.to_vec();
    missing.retain(|it| kept.contains(&it.id) && archived.iter().all(|present| present.id != it.id));
    missing.sort_by_key(|it| std::cmp::Reverse(it.position));
    missing.into_iter().map(|it| it.id).collect()
}
