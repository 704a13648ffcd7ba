//! A seeded simulator of the protocol, with real log files on simulated disks. See `dev/testkit/simulation.md`.

mod faults;
mod history;
mod roles;
mod witness;
mod world;

use self::world::{Bug, Outcome, World};

fn run(seeds: std::ops::Range<u64>) {
    let (mut terms, mut forced, count) = (0, 0, seeds.end - seeds.start);
    for seed in seeds {
        let mut world = World::new(seed, None);
        let outcome: Outcome = world.run();
        assert_eq!(outcome, Ok(()), "seed {seed}, round {}: {:?}", world.round, world.setup);
        terms += world.history.committing_terms() as u64;
        forced += u64::from(world.is_forced);
    }
    assert!(terms > 2 * count && forced > 0, "the runs are too quiet: {terms} terms, {forced} forced");
}

#[test]
fn committed_states_survive_and_commits_resume() {
    run(0..100);
}

/// In this run, a replica reads back a promise whose sync has failed, and cannot sync it before its power is cut.
#[test]
fn a_promise_that_was_never_acknowledged_may_be_lost() {
    assert_eq!(World::new(737, None).run(), Ok(()));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_committed_states_survive_and_commits_resume() {
    run(100..std::env::var("SUSTAIN_SEEDS").map_or(10_000, |seeds| seeds.parse().unwrap()));
}

/// The search begins at a seed that has shown the bug, to save time.
fn assert_found(bug: Bug, violation: &str, first: u64) {
    let finds = |seed: u64| World::new(seed, Some(bug)).run().is_err_and(|why| why.contains(violation));
    assert!((first..first + 3_000).any(finds), "{bug:?} goes unnoticed");
}

#[test]
fn finds_a_replica_that_ignores_its_promise() {
    assert_found(Bug::IgnoresPromises, "lacks a state", 0);
}

#[test]
fn finds_a_commit_of_an_earlier_term() {
    assert_found(Bug::CommitsEarlierTerms, "lacks a state", 469);
}

#[test]
fn finds_a_wiped_replica_that_keeps_its_incarnation() {
    assert_found(Bug::KeepsIncarnation, "lacks a state", 0);
}

#[test]
fn finds_a_store_that_prunes_for_an_uncommitted_snapshot() {
    assert_found(Bug::PrunesEarly, "no store holds", 0);
}
