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

/// The space of a file system.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
}

/// The bytes to evict from a cache of this size, if an eviction is due.
pub(crate) fn bytes_to_evict(space: Space, cached_bytes: u64) -> Option<u64> {
    let kept_bytes = (space.total_bytes / KEPT_FREE_DIVISOR).min(KEPT_FREE_BYTES_MAX);
    let is_scarce = space.free_bytes < kept_bytes / 2;
    let cached_bytes_min = if is_scarce { SCARCE_CACHED_BYTES_MIN } else { CACHED_BYTES_MIN };
    if space.free_bytes >= kept_bytes || cached_bytes < cached_bytes_min {
        return None;
    }
    Some(kept_bytes - space.free_bytes + kept_bytes / EXTRA_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_yields_before_the_status_would_warn() {
        let evicted = |total_gib: u64, free_gib: u64, cached_bytes| {
            bytes_to_evict(Space { total_bytes: total_gib << 30, free_bytes: free_gib << 30 }, cached_bytes)
        };
        assert_eq!(evicted(10, 2, 4 << 30), None);
        assert_eq!(evicted(10, 1, 4 << 30), Some((1 << 30) + (128 << 20)));
        assert_eq!(evicted(10, 1, 1 << 20), None);
        assert_eq!(evicted(10, 1, 32 << 20), None);
        assert!(evicted(10, 0, 32 << 20).is_some());
        assert_eq!(evicted(8_000, 64, 4 << 30), None);
        assert_eq!(evicted(8_000, 63, 4 << 30), Some(5 << 30));
    }
}
