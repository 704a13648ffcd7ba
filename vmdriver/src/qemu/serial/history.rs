//! Logic: the most recent output of a console, addressed by its offset since the first boot.
//!
//! ```text
//! end offset (u64) │ ring: the byte at offset n is at n mod its size
//! ```
//! This is also the `console` region. Bytes never move, so new output changes at most a few chunks.

use crate::limits::CONSOLE_HISTORY_BYTES;

const HEAD_BYTES: usize = 8;
const RING_BYTES: u64 = (CONSOLE_HISTORY_BYTES - HEAD_BYTES) as u64;

#[derive(Debug)]
pub(super) struct History {
    /// The offset after the last byte.
    end: u64,
    ring: Vec<u8>,
}

impl Default for History {
    fn default() -> Self {
        Self { end: 0, ring: vec![0; RING_BYTES as usize] }
    }
}

impl History {
    /// Returns `None` for a region of another size, or with an offset that no guest can have reached.
    pub(super) fn from_region(region: &[u8]) -> Option<Self> {
        let (head, ring) = region.split_first_chunk::<HEAD_BYTES>()?;
        let end = u64::from_le_bytes(*head);
        (region.len() == CONSOLE_HISTORY_BYTES && end <= u64::MAX / 2)
            .then(|| Self { end, ring: ring.to_vec() })
    }

    pub(super) fn to_region(&self) -> Vec<u8> {
        [&self.end.to_le_bytes(), self.ring.as_slice()].concat()
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.ring[(self.end % RING_BYTES) as usize] = *byte;
            self.end += 1;
        }
    }

    /// Reads from the kept offset that is nearest to this one, and returns it too.
    pub(super) fn read(&self, offset: u64, bytes_max: usize) -> (u64, Vec<u8>) {
        let start = offset.clamp(self.end.saturating_sub(RING_BYTES), self.end);
        (start, (start..self.end).take(bytes_max).map(|at| self.ring[(at % RING_BYTES) as usize]).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn a_restored_history_is_the_end_of_the_output(
            lengths in prop::collection::vec(0_usize..150_000, 0..5),
            offset in 0_u64..700_000,
            bytes_max in 0_usize..400_000,
        ) {
            let (mut history, mut all) = (History::default(), Vec::new());
            for length in lengths {
                let bytes: Vec<u8> = (all.len()..all.len() + length).map(|at| (at % 251) as u8).collect();
                history.push(&bytes);
                all.extend(bytes);
            }
            let (start, bytes) = History::from_region(&history.to_region()).unwrap().read(offset, bytes_max);
            let expected = (offset as usize).clamp(all.len().saturating_sub(RING_BYTES as usize), all.len());
            prop_assert_eq!(start, expected as u64);
            prop_assert!(bytes == all[expected..all.len().min(expected + bytes_max)]);
        }
    }

    #[test]
    fn invalid_regions_are_rejected() {
        for region in [vec![], vec![0; 100], vec![0xff; CONSOLE_HISTORY_BYTES]] {
            assert!(History::from_region(&region).is_none());
        }
    }
}
