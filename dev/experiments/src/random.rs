//! Chance that a seed decides.

/// `SplitMix64`: enough for an order, and for bytes that don't compress.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

/// Puts things into an order that only the seed and their number decide.
pub fn shuffle<T>(things: &mut [T], seed: u64) {
    let mut random = Random(seed);
    for last in (1..things.len()).rev() {
        things.swap(last, (random.next() % (last as u64 + 1)) as usize);
    }
}

/// So many MiB that don't compress.
#[must_use]
pub fn noise(mib: usize, seed: u64) -> Vec<u8> {
    let mut random = Random(seed);
    (0..mib << 17).flat_map(|_| random.next().to_le_bytes()).collect()
}
