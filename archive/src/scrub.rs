//! Looks for damage during an upload: in the whole listing, and in a share of the objects, which it reads back.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::{Duration, Instant};

use crate::error::ArchiveError;
use crate::layout::Object;
use crate::limits;
use crate::series::{Needs, Series};

/// Returns the bytes to read back of a series of this size, so long after the last share.
fn share_bytes(stored_bytes: u64, elapsed_ms: u64) -> u64 {
    let elapsed_ms = elapsed_ms.min(limits::SCRUB_BACKLOG_MS_MAX);
    let due_bytes = stored_bytes.saturating_mul(elapsed_ms / 1_000) / (limits::SCRUB_PERIOD_MS / 1_000);
    due_bytes.min(limits::SCRUB_RATE_BYTES_MAX * elapsed_ms / 1_000).max(limits::SCRUB_BYTES_MIN)
}

/// How much one upload may read back.
struct Share {
    bytes: u64,
    began: Instant,
    time_max: Duration,
}

impl Share {
    /// The first object is always read, so that each upload makes progress.
    fn is_used_up_by(&self, read_bytes: u64) -> bool {
        read_bytes >= self.bytes || (read_bytes > 0 && self.began.elapsed() > self.time_max)
    }
}

/// Updates the condition of a series in memory, and returns the bytes that it has read back.
pub(crate) fn scrub(series: &mut Series<'_>, now_ms: u64, time_max: Duration) -> Result<u64, ArchiveError> {
    let elapsed_ms = now_ms.saturating_sub(series.condition.verified_ms.unwrap_or(now_ms));
    let share = Share { bytes: share_bytes(series.bytes(), elapsed_ms), began: Instant::now(), time_max };
    let mut damaged = BTreeSet::new();
    let mut needs = Needs::new();
    for id in series.listed_snapshots() {
        note(series.add_needs(id, &mut needs), &mut damaged)?;
    }
    for (object, bytes) in &needs {
        note(series.check_listing(object, *bytes), &mut damaged)?;
    }
    let size = |object| series.objects.get(object).copied().unwrap_or(0);

    // Known damage has a share of its own, so that it does not keep further damage from being found.
    let mut reread_bytes = 0;
    for object in needs.keys() {
        let name = series.name.path(object);
        if !series.condition.damaged.contains(&name) || damaged.contains(&name) {
            continue;
        }
        if share.is_used_up_by(reread_bytes) {
            damaged.insert(name);
        } else {
            note(series.get(object).map(drop), &mut damaged)?;
            reread_bytes += size(object);
        }
    }

    let start = series.condition.cursor.as_deref().and_then(Object::parse);
    let later = needs.range((start.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
    let mut cursor = None;
    let mut read_bytes = 0;
    for (object, _) in later.chain(&needs).take(needs.len()) {
        if share.is_used_up_by(read_bytes) {
            break;
        }
        if !damaged.contains(&series.name.path(object)) {
            note(series.get(object).map(drop), &mut damaged)?;
            read_bytes += size(object);
        }
        cursor = Some(object.to_string());
    }
    series.condition.verified_ms = Some(now_ms);
    series.condition.cursor = cursor;
    series.condition.damaged = damaged;
    Ok(reread_bytes + read_bytes)
}

/// Records damage, and passes other errors on.
fn note(outcome: Result<(), ArchiveError>, damaged: &mut BTreeSet<String>) -> Result<(), ArchiveError> {
    if let Err(ArchiveError::Damaged { object, .. }) = outcome {
        damaged.insert(object);
        return Ok(());
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_share_covers_a_series_in_thirty_days_unless_that_would_fill_a_slow_link() {
        assert_eq!(share_bytes(720 << 27, HOUR_MS), 1 << 27);
        assert_eq!(share_bytes(4 << 40, HOUR_MS), 450 << 20);
        assert_eq!(share_bytes(4 << 40, u64::MAX), 24 * (450 << 20));
        assert_eq!(share_bytes(4 << 40, 0), limits::SCRUB_BYTES_MIN);
    }
}
