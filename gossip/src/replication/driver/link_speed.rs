//! Logic: remembers whether the link to a primary is fast enough to download what this node could reproduce.
//!
//! A round trip says nothing about a link's rate, so the node times a sample of a pack. It gives the sample up at its
//! deadline, and a slow link thus carries little of it.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{FAST_LINK_KEPT, SLOW_LINK_KEPT_MAX, SLOW_LINK_KEPT_MIN};

/// The outcome of the last sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkSpeed {
    is_fast: bool,
    sampled: Instant,
    kept: Duration,
}

impl LinkSpeed {
    /// A link that stays slow is sampled ever more rarely.
    pub(super) fn sampled(now: Instant, is_fast: bool, earlier: Option<Self>) -> Self {
        let kept = match earlier {
            _ if is_fast => FAST_LINK_KEPT,
            Some(Self { is_fast: false, kept, .. }) => (2 * kept).min(SLOW_LINK_KEPT_MAX),
            _ => SLOW_LINK_KEPT_MIN,
        };
        Self { is_fast, sampled: now, kept }
    }

    /// Returns none once a new sample is due.
    pub(super) fn is_fast(&self, now: Instant) -> Option<bool> {
        if now < self.sampled + self.kept { Some(self.is_fast) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_link_is_sampled_rarely_and_a_fast_one_is_not_trusted_for_long() {
        let start = Instant::now();
        let mut speed = LinkSpeed::sampled(start, true, None);
        assert_eq!(speed.is_fast(start), Some(true));
        assert_eq!(speed.is_fast(start + FAST_LINK_KEPT), None);

        let mut samples = 0;
        for second in 60..3_660 {
            let now = start + Duration::from_secs(second);
            if speed.is_fast(now).is_none() {
                speed = LinkSpeed::sampled(now, false, Some(speed));
                samples += 1;
            }
            assert_eq!(speed.is_fast(now), Some(false));
        }
        assert!((60..70).contains(&samples), "{samples} samples in an hour");
    }
}
