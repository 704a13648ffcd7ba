//! Decides how much of a disk's cache in `run` is evicted, so that the store and the guest do not run short.

/// The cache leaves this fraction of its file system free, up to [`KEPT_FREE_BYTES_MAX`]. The status warns of half as
/// much, so only data that cannot be evicted causes that warning.
const KEPT_FREE_DIVISOR: u64 = 5;
const KEPT_FREE_BYTES_MAX: u64 = 64 << 30;

/// An eviction frees this fraction of that space in addition, so that the next is not due at once.
const EXTRA_DIVISOR: u64 = 16;

/// A smaller cache is not worth an eviction, for which the newest snapshot must be opened.
const CACHED_BYTES_MIN: u64 = 64 << 20;

/// The same once the status would warn.
const SCARCE_CACHED_BYTES_MIN: u64 = 8 << 20;

/// How long evicted bytes count as free while the file system does not report them. btrfs commits every 30 s, and ZFS
/// every 5 s. If a snapshot of the host retains them, they never become free.
const UNREPORTED_MS_MAX: u64 = 60_000;

/// The space of a file system.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

impl Space {
    fn kept_bytes(self) -> u64 {
        (self.total_bytes / KEPT_FREE_DIVISOR).min(KEPT_FREE_BYTES_MAX)
    }

    /// Whether less is free than a cache leaves.
    #[must_use]
    pub fn is_short(self) -> bool {
        self.free_bytes < self.kept_bytes()
    }
}

/// Follows the free space of a file system. btrfs and ZFS report what an eviction has freed only after their next
/// commit, and the same shortfall must not be evicted again meanwhile.
#[derive(Debug, Default)]
pub struct Evictor {
    /// The free space at the last look.
    free_bytes: u64,
    /// The bytes that were evicted since the free space last rose, and the time of the first such eviction.
    unreported_bytes: u64,
    unreported_since_ms: u64,
}

impl Evictor {
    /// The bytes to evict from a cache of this size, if an eviction is due.
    pub fn bytes_to_evict(&mut self, now_ms: u64, space: Space, cached_bytes: u64) -> Option<u64> {
        if space.free_bytes > self.free_bytes || now_ms >= self.unreported_since_ms + UNREPORTED_MS_MAX {
            self.unreported_bytes = 0;
        }
        self.free_bytes = space.free_bytes;
        let kept_bytes = space.kept_bytes();
        let is_scarce = space.free_bytes < kept_bytes / 2;
        let cached_bytes_min = if is_scarce { SCARCE_CACHED_BYTES_MIN } else { CACHED_BYTES_MIN };
        // Writes can hide a rise, so the count may be too high. It must not let the disk fill.
        let expected_bytes = if is_scarce { 0 } else { self.unreported_bytes };
        let free_bytes = space.free_bytes.saturating_add(expected_bytes);
        if free_bytes >= kept_bytes || cached_bytes < cached_bytes_min {
            return None;
        }
        Some(kept_bytes - free_bytes + kept_bytes / EXTRA_DIVISOR)
    }

    /// Records an eviction, which can be smaller than was asked for.
    pub fn evicted(&mut self, now_ms: u64, bytes: u64) {
        if self.unreported_bytes == 0 {
            self.unreported_since_ms = now_ms;
        }
        self.unreported_bytes = self.unreported_bytes.saturating_add(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_yields_before_the_status_would_warn() {
        let evicted = |total_gib: u64, free_gib: u64, cached_bytes| {
            let space = Space { total_bytes: total_gib << 30, free_bytes: free_gib << 30 };
            Evictor::default().bytes_to_evict(0, space, cached_bytes)
        };
        assert_eq!(evicted(10, 2, 4 << 30), None);
        assert_eq!(evicted(10, 1, 4 << 30), Some((1 << 30) + (128 << 20)));
        assert_eq!(evicted(10, 1, 1 << 20), None);
        assert_eq!(evicted(10, 1, 32 << 20), None);
        assert!(evicted(10, 0, 32 << 20).is_some());
        assert_eq!(evicted(8_000, 64, 4 << 30), None);
        assert_eq!(evicted(8_000, 63, 4 << 30), Some(5 << 30));
    }

    /// Regression: on btrfs, a shortfall of 16 MiB was evicted ten times a second, until the cache was gone.
    #[test]
    fn a_shortfall_is_evicted_once_although_the_file_system_reports_that_late() {
        let mut evictor = Evictor::default();
        // The mark is at 1,600 MiB, and an eviction frees 100 MiB more.
        let mut evict_mib = |now_ms, free_mib: u64| {
            let space = Space { total_bytes: 8_000 << 20, free_bytes: free_mib << 20 };
            let bytes = evictor.bytes_to_evict(now_ms, space, 4 << 30)?;
            evictor.evicted(now_ms, bytes);
            Some(bytes >> 20)
        };
        assert_eq!(evict_mib(0, 1_584), Some(116));
        assert_eq!(evict_mib(100, 1_584), None);
        assert_eq!(evict_mib(200, 1_474), Some(110), "further writes need further space");
        assert_eq!(evict_mib(30_000, 1_590), Some(110), "the rise has reported both evictions");
        assert_eq!(evict_mib(89_000, 1_590), None);
        assert_eq!(evict_mib(90_000, 1_590), Some(110), "the space has not returned");
        assert_eq!(evict_mib(90_100, 700), Some(1_000), "scarce space is taken as it is");
    }
}
