//! Logic: remembers whether the link to a primary is fast enough to download what this node could reproduce.
//!
//! A round trip says nothing about a link's rate, so the node times a sample of a pack. It gives the sample up at its
//! deadline, and a slow link thus carries little of it.

use crate::limits::{FAST_LINK_KEPT_MS, SLOW_LINK_KEPT_MS_MAX, SLOW_LINK_KEPT_MS_MIN};

/// The outcome of the last sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkSpeed {
    is_fast: bool,
    sampled_ms: u64,
    kept_ms: u64,
}

impl LinkSpeed {
    /// A link that stays slow is sampled ever more rarely.
    pub(super) fn sampled(now_ms: u64, is_fast: bool, earlier: Option<Self>) -> Self {
        let kept_ms = match earlier {
            _ if is_fast => FAST_LINK_KEPT_MS,
            Some(Self { is_fast: false, kept_ms, .. }) => (2 * kept_ms).min(SLOW_LINK_KEPT_MS_MAX),
            _ => SLOW_LINK_KEPT_MS_MIN,
        };
        Self { is_fast, sampled_ms: now_ms, kept_ms }
    }

    /// Returns none once a new sample is due.
    pub(super) const fn is_fast(&self, now_ms: u64) -> Option<bool> {
        if now_ms < self.sampled_ms + self.kept_ms { Some(self.is_fast) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_link_is_sampled_rarely_and_a_fast_one_is_not_trusted_for_long() {
        let mut speed = LinkSpeed::sampled(0, true, None);
        assert_eq!(speed.is_fast(0), Some(true));
        assert_eq!(speed.is_fast(FAST_LINK_KEPT_MS), None);

        let mut samples = 0;
        for now_ms in (60_000..3_660_000).step_by(1_000) {
            if speed.is_fast(now_ms).is_none() {
                speed = LinkSpeed::sampled(now_ms, false, Some(speed));
                samples += 1;
            }
            assert_eq!(speed.is_fast(now_ms), Some(false));
        }
        assert!((60..70).contains(&samples), "{samples} samples in an hour");
    }
}
