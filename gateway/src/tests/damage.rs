//! Runs the fuzz targets on damaged copies of their seeds.

use super::random::Random;
use crate::fuzzing;

/// Changes bytes in place, which keeps most of the structure. `dev/fuzz` also inserts and removes them.
fn damage(target: fn(&[u8]), seeds: &[Vec<u8>], rounds: u64) {
    seeds.iter().for_each(|seed| target(seed));
    for round in 0..rounds {
        let mut random = Random(round);
        let mut bytes = seeds[random.below(seeds.len())].clone();
        // Long runs of one value are payload.
        let places: Vec<usize> = (0..bytes.len())
            .filter(|at| bytes[at.saturating_sub(8)..*at].iter().any(|it| *it != bytes[*at]))
            .collect();
        for _ in 0..=random.below(4) {
            let (at, any) = (random.pick(&places), random.next() as u8);
            let byte = random.pick(&[0, 0xff, any, bytes[at].wrapping_add(1), bytes[at] ^ 1 << (any % 8)]);
            let end = bytes.len().min(at + random.pick(&[1, 1, 1, 2, 9]));
            bytes[at..end].fill(byte);
        }
        assert!(std::panic::catch_unwind(|| target(&bytes)).is_ok(), "round {round}");
    }
}

fn damage_all(rounds: u64) {
    let (to_router, to_entry) = fuzzing::tunnel_seeds();
    damage(fuzzing::frames, &fuzzing::frame_seeds(), rounds);
    damage(fuzzing::to_router, &to_router, rounds);
    damage(fuzzing::to_entry, &to_entry, rounds);
    damage(fuzzing::image, &[fuzzing::image_seed()], rounds / 4);
}

#[test]
fn damaged_input_breaks_nothing() {
    damage_all(2_000);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_damaged_input_breaks_nothing() {
    damage_all(150_000);
}
