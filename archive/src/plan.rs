//! Logic: applies an archive's retention to archived and local snapshots.

use std::collections::BTreeSet;

use sustain_proto::SnapshotId;
use sustain_store::{Dated, Retention};

/// A snapshot, and when it was taken.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Taken {
    pub(crate) id: SnapshotId,
    pub(crate) time_ms: u64,
}

/// Selects the archived snapshots to keep. They are ordered by time, because their numbers restart after a recovery.
pub(crate) fn retained(retention: Retention, archived: &[Taken], now_ms: u64) -> BTreeSet<SnapshotId> {
    let dated: Vec<Dated> =
        archived.iter().map(|it| Dated { id: it.id, seq: it.time_ms, time_ms: it.time_ms }).collect();
    retention.keeps(&dated, not_before_any(archived, now_ms)).into_keys().collect()
}

/// Selects a local snapshot for each retained hour and day of which the archive has none, newest first.
pub(crate) fn gaps(
    retention: Retention,
    archived: &[Taken],
    local: &[Taken],
    now_ms: u64,
) -> Vec<SnapshotId> {
    // The highest number wins a period, so an archived snapshot is never replaced by a local one.
    let preferred = archived.iter().map(|it| Dated { id: it.id, seq: u64::MAX, time_ms: it.time_ms });
    let others = local.iter().map(|it| Dated { id: it.id, seq: it.time_ms, time_ms: it.time_ms });
    let all: Vec<Dated> = preferred.chain(others).collect();
    let kept = Retention { keep_last: 0, ..retention }.keeps(&all, not_before_any(archived, now_ms));
    let mut missing = local.to_vec();
    missing.retain(|it| kept.contains_key(&it.id) && archived.iter().all(|present| present.id != it.id));
    missing.sort_by_key(|it| std::cmp::Reverse(it.time_ms));
    missing.into_iter().map(|it| it.id).collect()
}

/// Retention counts all future snapshots as one period, so a node whose clock was reset would prune the whole history.
fn not_before_any(archived: &[Taken], now_ms: u64) -> u64 {
    archived.iter().map(|it| it.time_ms).fold(now_ms, u64::max)
}
