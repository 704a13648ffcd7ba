//! Logic: decides when a generation has grown enough to need a rebase.

use serde::Serialize;

use crate::limits;

/// The thresholds for a rebase. Reaching any one of them triggers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RebasePolicy {
    /// The number of deltas.
    pub deltas: u32,
    /// The size of the deltas, in percent of the base's size.
    pub delta_percent: u32,
    /// The size of dead data, in percent of live data. A rebase also keeps a pack of the base unchanged while its
    /// dead share is within this limit.
    pub dead_percent: u32,
}

impl Default for RebasePolicy {
    fn default() -> Self {
        Self {
            deltas: limits::REBASE_DELTAS,
            delta_percent: limits::REBASE_DELTA_PERCENT,
            dead_percent: limits::REBASE_DEAD_PERCENT,
        }
    }
}

/// The growth of a generation. Sizes are those of pack files, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Growth {
    /// The number of deltas that descend from the base.
    pub deltas: u32,
    /// The size of the base's packs.
    pub base_bytes: u64,
    /// The size of the additional packs of those deltas.
    pub delta_bytes: u64,
    /// The size of the packs that kept snapshots list.
    pub live_bytes: u64,
    /// The size of the packs that only other snapshots list.
    pub dead_bytes: u64,
    /// Whether the service's key differs from the generation's.
    pub changes_key: bool,
}

/// The reason why a rebase is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Trigger {
    /// There are too many deltas.
    Deltas,
    /// The deltas are too large.
    DeltaBytes,
    /// There is too much dead data.
    DeadBytes,
    /// The key was changed.
    Key,
}

impl Trigger {
    /// A short description.
    #[must_use]
    pub const fn words(self) -> &'static str {
        match self {
            Self::Deltas => "it has reached the maximum number of deltas",
            Self::DeltaBytes => "its deltas are too large relative to the base",
            Self::DeadBytes => "too much of its data is unused",
            Self::Key => "the service's key was changed",
        }
    }
}

impl RebasePolicy {
    /// Returns the reason why a rebase is due, if it is.
    #[must_use]
    pub fn due(&self, growth: &Growth) -> Option<Trigger> {
        if growth.changes_key {
            return Some(Trigger::Key);
        }
        if growth.deltas == 0 {
            return None;
        }
        if growth.deltas >= self.deltas {
            return Some(Trigger::Deltas);
        }
        let exceeds = |bytes: u64, percent: u32, of: u64| {
            bytes >= limits::REBASE_BYTES_MIN && is_over(bytes, percent, of)
        };
        if exceeds(growth.delta_bytes, self.delta_percent, growth.base_bytes) {
            return Some(Trigger::DeltaBytes);
        }
        exceeds(growth.dead_bytes, self.dead_percent, growth.live_bytes).then_some(Trigger::DeadBytes)
    }

    /// The same policy for a service of this size, whose dead data must not exceed the free space.
    pub(crate) fn within(self, free_bytes: u64, service_bytes: u64) -> Self {
        let percent = free_bytes.saturating_mul(100).checked_div(service_bytes).unwrap_or(u64::MAX);
        let percent = u32::try_from(percent).unwrap_or(u32::MAX).max(limits::SHORT_DEAD_PERCENT_MIN);
        Self { dead_percent: self.dead_percent.min(percent), ..self }
    }

    /// Whether a pack with this many live bytes is worth keeping unchanged.
    pub(crate) fn keeps(&self, live_bytes: u64, pack_bytes: u64) -> bool {
        live_bytes > 0 && !is_over(pack_bytes.saturating_sub(live_bytes), self.dead_percent, live_bytes)
    }
}

fn is_over(bytes: u64, percent: u32, of: u64) -> bool {
    u128::from(bytes) * 100 > u128::from(of) * u128::from(percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn growth(deltas: u32, delta_bytes: u64, dead_bytes: u64) -> Growth {
        Growth {
            deltas,
            base_bytes: 100 * MIB,
            delta_bytes,
            live_bytes: 120 * MIB,
            dead_bytes,
            changes_key: false,
        }
    }

    #[test]
    fn each_threshold_triggers_a_rebase() {
        let policy = RebasePolicy { deltas: 60, delta_percent: 100, dead_percent: 50 };
        assert_eq!(policy.due(&growth(59, 100 * MIB, 60 * MIB)), None);
        assert_eq!(policy.due(&growth(60, 0, 0)), Some(Trigger::Deltas));
        assert_eq!(policy.due(&growth(1, 100 * MIB + 1, 0)), Some(Trigger::DeltaBytes));
        assert_eq!(policy.due(&growth(1, 0, 60 * MIB + 1)), Some(Trigger::DeadBytes));
        let changed = Growth { changes_key: true, ..growth(0, 0, 0) };
        assert_eq!(policy.due(&changed), Some(Trigger::Key));
    }

    #[test]
    fn a_lone_base_and_small_generations_are_not_rebased() {
        let policy = RebasePolicy { deltas: 60, delta_percent: 0, dead_percent: 0 };
        assert_eq!(policy.due(&growth(0, u64::MAX, u64::MAX)), None);
        assert_eq!(policy.due(&growth(1, limits::REBASE_BYTES_MIN - 1, 0)), None);
        assert_eq!(policy.due(&growth(1, limits::REBASE_BYTES_MIN, 0)), Some(Trigger::DeltaBytes));
    }

    #[test]
    fn a_pack_is_kept_until_its_dead_share_exceeds_the_limit() {
        let policy = RebasePolicy::default();
        assert!(policy.keeps(50, 100) && !policy.keeps(49, 100) && !policy.keeps(0, 0));
        let strict = RebasePolicy { dead_percent: 0, ..policy };
        assert!(strict.keeps(100, 100) && !strict.keeps(99, 100));
    }
}
