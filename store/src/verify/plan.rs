//! Logic: chooses the packs to check next and their order, based on when each was last checked.

use serde::{Deserialize, Serialize};
use sustain_proto::PackId;

/// The size of a sample of packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sample {
    /// A fixed number of packs.
    Packs(u64),
    /// A share in ten-thousandths, rounded up to a whole pack.
    TenThousandths(u32),
}

impl Sample {
    /// The sample size for a total of `packs`.
    #[must_use]
    pub fn of(self, packs: u64) -> u64 {
        match self {
            Self::Packs(count) => count.min(packs),
            Self::TenThousandths(share) => {
                let share = u128::from(packs) * u128::from(share.min(10_000));
                // At most `packs`.
                share.div_ceil(10_000) as u64
            }
        }
    }
}

/// A pack that may be checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) id: PackId,
    /// When it was last found intact, in milliseconds since 1970.
    pub(crate) checked_ms: Option<u64>,
}

/// Orders packs by their last check, oldest first. A check in the future counts as none, because the clock was wrong.
pub(crate) fn oldest_first(mut candidates: Vec<Candidate>, now_ms: u64, seed: u64) -> Vec<PackId> {
    candidates.sort_by_cached_key(|candidate| {
        (candidate.checked_ms.filter(|ms| *ms <= now_ms), shuffled(candidate.id.as_bytes(), seed))
    });
    candidates.into_iter().map(|candidate| candidate.id).collect()
}

/// Draws a sample. Half are the packs checked longest ago, so that repeated samples cover everything. The other half
/// are random, so that any pack may be checked at any time.
pub(crate) fn sample(candidates: Vec<Candidate>, how_many: Sample, now_ms: u64, seed: u64) -> Vec<PackId> {
    let count = how_many.of(candidates.len() as u64) as usize;
    let mut order = oldest_first(candidates, now_ms, seed);
    let rest = order.split_off(count.div_ceil(2));
    let mut rest: Vec<([u8; 32], PackId)> =
        rest.into_iter().map(|id| (shuffled(id.as_bytes(), seed), id)).collect();
    rest.sort_unstable();
    order.extend(rest.into_iter().take(count / 2).map(|(_, id)| id));
    order
}

/// A sort key that shuffles packs or fragments deterministically by seed.
pub(super) fn shuffled(id: &[u8; 32], seed: u64) -> [u8; 32] {
    *blake3::Hasher::new().update(&seed.to_le_bytes()).update(id).finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn pack(number: u32) -> PackId {
        PackId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
    }

    fn candidates(checked: &BTreeMap<PackId, u64>, packs: u32) -> Vec<Candidate> {
        let candidate = |id: PackId| Candidate { id, checked_ms: checked.get(&id).copied() };
        (0..packs).map(pack).map(candidate).collect()
    }

    #[test]
    fn shares_are_rounded_up_and_never_more_than_all() {
        assert_eq!(Sample::TenThousandths(500).of(1_000), 50);
        assert_eq!(Sample::TenThousandths(500).of(1), 1);
        assert_eq!(Sample::TenThousandths(u32::MAX).of(7), 7);
        assert_eq!(Sample::TenThousandths(10_000).of(u64::MAX), u64::MAX);
        assert_eq!(Sample::Packs(9).of(7), 7);
        assert_eq!(Sample::Packs(0).of(7), 0);
    }

    #[test]
    fn unchecked_packs_come_first_then_the_oldest() {
        let checked = BTreeMap::from([(pack(0), 30), (pack(1), 10), (pack(3), 20), (pack(4), 1_000)]);
        let order = oldest_first(candidates(&checked, 5), 100, 7);
        assert_eq!(order[2..], [pack(1), pack(3), pack(0)]);
        let unknown: BTreeSet<_> = order[..2].iter().copied().collect();
        assert_eq!(unknown, BTreeSet::from([pack(2), pack(4)]), "a check in the future counts as no check");
    }

    #[test]
    fn different_seeds_draw_different_samples() {
        let all = BTreeMap::new();
        let draw = |seed| sample(candidates(&all, 100), Sample::Packs(10), 1, seed);
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }

    proptest! {
        /// For any seeds, every pack is checked within twice as many samples as a purely sequential order needs.
        #[test]
        fn repeated_samples_cover_all(packs in 1_u32..60, count in 1_u64..20, seed in any::<u64>()) {
            let mut checked = BTreeMap::new();
            let rounds = u64::from(packs).div_ceil(count.min(u64::from(packs)).div_ceil(2));
            for round in 0..rounds {
                let drawn = sample(candidates(&checked, packs), Sample::Packs(count), round, seed ^ round);
                prop_assert_eq!(drawn.len() as u64, count.min(u64::from(packs)));
                let distinct: BTreeSet<_> = drawn.iter().collect();
                prop_assert_eq!(distinct.len(), drawn.len());
                checked.extend(drawn.into_iter().map(|id| (id, round)));
            }
            prop_assert_eq!(checked.len(), packs as usize);
        }
    }
}
