//! Logic: exponential retry backoff.

use rand::{Rng, RngExt};

/// Delays that double from a minimum to a maximum. Each is randomly shortened by up to half, so that nodes that
/// failed together do not retry together. The number of attempts is unlimited.
#[derive(Debug, Clone)]
pub(crate) struct Backoff {
    ms_min: u64,
    ms_max: u64,
    ms_next: u64,
}

impl Backoff {
    pub(crate) fn new(ms_min: u64, ms_max: u64) -> Self {
        let ms_min = ms_min.max(1);
        Self { ms_min, ms_max: ms_max.max(ms_min), ms_next: ms_min }
    }

    /// Records a failure and returns the delay in milliseconds.
    pub(crate) fn failed(&mut self, random: &mut impl Rng) -> u64 {
        let pause_ms = self.ms_next;
        self.ms_next = (pause_ms.saturating_mul(2)).min(self.ms_max);
        random.random_range(pause_ms.div_ceil(2)..=pause_ms)
    }

    /// Records a success and resets the delay.
    pub(crate) fn succeeded(&mut self) {
        self.ms_next = self.ms_min;
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn delays_grow_to_the_cap_and_reset() {
        let mut random = StdRng::seed_from_u64(1);
        let mut backoff = Backoff::new(50, 1_000);
        let mut expected = 50;
        for _ in 0..1_000 {
            let pause_ms = backoff.failed(&mut random);
            assert!((expected / 2..=expected).contains(&pause_ms), "{pause_ms} for {expected}");
            expected = (expected * 2).min(1_000);
        }
        assert_eq!(expected, 1_000);
        backoff.succeeded();
        assert!(backoff.failed(&mut random) <= 50);
    }

    #[test]
    fn delays_differ_between_nodes() {
        let pauses: std::collections::BTreeSet<u64> =
            (0..50).map(|seed| Backoff::new(1_000, 1_000).failed(&mut StdRng::seed_from_u64(seed))).collect();
        assert!(pauses.len() > 25, "{pauses:?}");
    }
}
