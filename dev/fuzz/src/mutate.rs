//! A seeded mutator that works without a fuzzer: bit flips, boundary values, truncation and splicing.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Boundary values that often break parsers.
const BOUNDARY_VALUES: [u64; 8] = [0, 1, 0x7f, 0x80, 0xff, 0xffff, 0x7fff_ffff, u64::MAX];

/// Maximum mutations per input; more would destroy its structure.
const ROUNDS_MAX: u64 = 4;

/// An endless iterator of mutated inputs.
#[derive(Debug)]
pub struct Mutations<'a> {
    seeds: &'a [Vec<u8>],
    rng: StdRng,
    bytes_max: usize,
}

impl<'a> Mutations<'a> {
    /// Mutates `seeds`, truncating each result to `bytes_max`. Yields nothing if `seeds` is empty.
    #[must_use]
    pub fn new(seeds: &'a [Vec<u8>], seed: u64, bytes_max: usize) -> Self {
        Self { seeds, rng: StdRng::seed_from_u64(seed), bytes_max }
    }

    /// A random number below `bound`, or 0 if `bound` is 0.
    fn below(&mut self, bound: usize) -> usize {
        if bound == 0 { 0 } else { self.rng.random_range(0..bound) }
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let at = self.below(bytes.len());
        match self.below(7) {
            0 => {
                let bit = self.below(8);
                bytes[at] ^= 1 << bit;
            }
            1 => bytes[at] = self.below(256) as u8,
            2 => {
                // Write a boundary value of 1, 2, 4 or 8 bytes.
                let (width, number) =
                    (1 << self.below(4), BOUNDARY_VALUES[self.below(BOUNDARY_VALUES.len())]);
                let end = bytes.len().min(at + width);
                bytes[at..end].copy_from_slice(&number.to_le_bytes()[..end - at]);
            }
            3 => bytes.truncate(at),
            4 => {
                // Duplicate a range.
                let length = self.below(64).min(bytes.len() - at);
                let part = bytes[at..at + length].to_vec();
                bytes.splice(at..at, part);
            }
            5 => {
                let end = at + self.below(64).min(bytes.len() - at);
                bytes.drain(at..end);
            }
            _ => {
                // Overwrite a range with part of another input.
                let other = &self.seeds[self.below(self.seeds.len())];
                let from = self.below(other.len());
                let length = self.below(64).min(other.len() - from).min(bytes.len() - at);
                bytes[at..at + length].copy_from_slice(&other[from..from + length]);
            }
        }
    }
}

impl Iterator for Mutations<'_> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut bytes = self.seeds.get(self.below(self.seeds.len()))?.clone();
        for _ in 0..=self.below(ROUNDS_MAX as usize) {
            if !bytes.is_empty() {
                self.mutate(&mut bytes);
            }
        }
        bytes.truncate(self.bytes_max);
        Some(bytes)
    }
}
