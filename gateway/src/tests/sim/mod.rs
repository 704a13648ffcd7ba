//! A seeded simulator of entry nodes, a router, its image and a guest. See `dev/testkit/simulation.md`.

mod client;
mod faults;
mod guest;
mod node;
mod primary;
mod server;
mod timers;
mod world;

use std::collections::BTreeMap;

use self::world::{Bug, World};

/// The violation that a run has shown.
type Outcome = Result<(), String>;

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(violation()) }
}

fn run(seeds: std::ops::Range<u64>) {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in seeds.clone() {
        let mut world = World::new(seed, None);
        assert_eq!(world.run(), Ok(()), "seed {seed} at {} ms: {:?}", world.now_ms, world.setup);
        world.clients.iter().for_each(|client| *counts.entry(client.fate()).or_default() += 1);
    }
    for fate in ["complete", "complete after a restore", "lost", "reset", "refused", "full", "gone"] {
        let count = counts.get(fate).copied().unwrap_or(0);
        assert!(count > (seeds.end - seeds.start) / 10, "the runs are too quiet: {counts:?}");
    }
}

#[test]
fn connections_are_exact_and_end() {
    run(0..100);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_connections_are_exact_and_end() {
    run(100..std::env::var("SUSTAIN_SEEDS").map_or(10_000, |seeds| seeds.parse().unwrap()));
}

fn assert_found(bug: Bug, violation: &str) {
    let finds = |seed: u64| World::new(seed, Some(bug)).run().is_err_and(|why| why.contains(violation));
    assert!((0..300).any(finds), "{bug:?} goes unnoticed");
}

#[test]
fn finds_output_that_leaves_before_its_commit() {
    assert_found(Bug::ReleasesEarly, "has output that the guest lacks");
}

#[test]
fn finds_input_that_is_replayed_to_a_merged_service() {
    assert_found(Bug::ReplaysMerged, "two branches");
}

#[test]
fn finds_a_move_without_a_goodbye() {
    assert_found(Bug::OmitsGoodbye, "is lost");
}
