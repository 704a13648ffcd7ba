//! The regular simulation runs, and mutation tests that show that each checker can detect a bug.

use super::*;

fn assert_no_violations(seeds: impl Iterator<Item = u64>, size: Size) {
    for seed in seeds {
        let outcome = run(seed, size);
        assert!(
            outcome.violations.is_empty(),
            "{:?}\n{}\nreplay: SEED={seed} cargo run -p sustain-bench --example sim -- {size:?} {seed} 1",
            outcome.violations,
            outcome.last.join("\n")
        );
        assert!(outcome.virtual_ms >= Scenario::least_ms(size), "seed {seed}: {} ms", outcome.virtual_ms);
        let least = if outcome.scenario.mix.count == 0 { 0 } else { Scenario::least_faults(size) };
        assert!(outcome.faults >= least, "seed {seed}: {} faults", outcome.faults);
    }
}

#[test]
fn tiny_clusters_keep_all_invariants() {
    assert_no_violations(0..12, Size::Tiny);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_tiny_clusters_keep_all_invariants() {
    assert_no_violations(12..40, Size::Tiny);
}

#[test]
fn small_clusters_keep_all_invariants() {
    assert_no_violations(0..4, Size::Small);
}

#[test]
fn a_seed_replays_to_the_last_event() {
    for seed in [3, 6, 9] {
        let (one, other) = (run(seed, Size::Tiny), run(seed, Size::Tiny));
        assert_eq!((one.hash, one.events), (other.hash, other.events), "seed {seed}");
        assert_ne!(one.hash, run(seed + 1, Size::Tiny).hash);
    }
}

/// Real replicators, despite message loss and rebuild traffic, store and move no more than the placement study
/// predicts.
#[test]
fn hundred_nodes_match_the_placement_study() {
    assert_matches_the_placement_study(0..1);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_hundred_nodes_match_the_placement_study() {
    assert_matches_the_placement_study(0..3);
}

fn assert_matches_the_placement_study(seeds: std::ops::Range<u64>) {
    let (mut stored, mut moved) = (Vec::new(), (0, 0));
    for seed in seeds {
        let usual = Scenario::of_seed(4 * seed, Size::Middle);
        let outcome = run_mutant(
            Scenario {
                nodes: 100,
                degree: 8,
                tolerance: 1,
                domains: 0,
                others: 0,
                capped: 0,
                warm: 0,
                faults_ms: 250_000,
                mix: Mix { count: 12, many: 0, kinds: Kinds::Churn },
                ..usual
            },
            None,
        );
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
        let (all, retained) = outcome.stored_bytes;
        stored.push(all as f64 / retained as f64 / outcome.nodes as f64);
        moved = (moved.0 + outcome.moved_bytes.0, moved.1 + outcome.moved_bytes.1);
    }
    // Replacing a node counts as two changes.
    let moved = 2.0 * moved.0 as f64 / moved.1 as f64;
    assert!(stored.iter().all(|share| *share <= 0.18) && moved <= 0.25, "{stored:?} stored, {moved} moved");
}

/// Regression: a node moved to a fragment that it had just downloaded as a rebuild input. The fragment was complete,
/// so it was neither downloaded nor synced, and the move never finished.
#[test]
fn rebuild_input_is_synced_when_it_becomes_wanted() {
    assert_no_violations(717..718, Size::Small);
}

/// Regression: a restarted node knew no catalog, and dropped all its parts as unlisted.
#[test]
fn restarted_node_keeps_its_parts() {
    assert_no_violations(30..31, Size::Tiny);
}

/// Asserts that `checker` detects `mutant` for at least one seed.
fn assert_detected(mutant: Mutant, checker: &str) {
    // One service, no storage limits and only the usual faults, so that no other violation comes first.
    let plain = |seed| {
        let scenario = Scenario::of_seed(seed, Size::Tiny);
        Scenario { others: 0, capped: 0, mix: Mix { kinds: Kinds::Usual, ..scenario.mix }, ..scenario }
    };
    assert_detected_in(plain, mutant, checker);
}

fn assert_detected_in(scenario: impl Fn(u64) -> Scenario, mutant: Mutant, checker: &str) {
    assert!(names().contains(&checker));
    let mut others = Vec::new();
    for seed in 0..60 {
        let outcome = run_mutant(scenario(seed), Some(mutant));
        if outcome.violations.iter().any(|violation| violation.checker == checker) {
            return;
        }
        others.extend(outcome.violations.iter().map(|violation| (seed, violation.checker)));
    }
    panic!("{mutant:?} is not detected by {checker}, only by {others:?}");
}

#[test]
fn detects_acknowledgement_before_sync() {
    assert_detected(Mutant::AcknowledgesBeforeSync, "durability");
}

#[test]
fn detects_incomplete_part_counted_as_complete() {
    assert_detected(Mutant::TakesHalfForWhole, "durability");
}

/// The moves, drops and imports of honest nodes must not fail an audit.
#[test]
fn audits_fail_only_for_liars() {
    for seed in 0..6 {
        let mut scenario = Scenario::of_seed(seed, Size::Tiny);
        (scenario.nodes, scenario.liars) = (scenario.nodes.max(12), 1);
        let outcome = run_mutant(scenario, None);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

#[test]
fn detects_unconfirmed_drop() {
    assert_detected(Mutant::DropsUnasked, "durability");
}

#[test]
fn detects_primary_uploading_to_every_node() {
    assert_detected(Mutant::GivesToAll, "egress");
}

#[test]
fn detects_missing_repair() {
    // The cluster must be large enough to use fragments, and must lose nodes.
    let losing = |seed| {
        let scenario = Scenario::of_seed(seed, Size::Tiny);
        let mix = Mix { count: 8, kinds: Kinds::Churn, ..scenario.mix };
        let nodes = 16 + seed as usize % 5;
        Scenario { nodes, liars: 0, others: 0, capped: 0, mix, ..scenario }
    };
    assert_detected_in(losing, Mutant::NeverMends, "coverage");
}

/// Restarts and short partitions must not be treated as losses.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_hold_off_avoids_most_moves() {
    let moved = |mutant| -> u64 {
        // A run moves a fragment once or not at all, and one new encoder may fetch as much, so few runs prove nothing.
        let runs = (0..9).map(|seed| {
            let scenario = Scenario::of_seed(seed, Size::Tiny);
            let mix = Mix { count: 12, many: 3, kinds: Kinds::Restarts };
            let scenario =
                Scenario { nodes: 20, liars: 0, capped: 0, gone: 0, hold_off_ms: 30_000, mix, ..scenario };
            // Downloads of new packs do not count as moves, so the run must be long enough for packs to age.
            run_mutant(Scenario { faults_ms: 120_000, ..scenario }, mutant)
        });
        runs.map(|outcome| outcome.moved_bytes.0).sum()
    };
    let (with, without) = (moved(None), moved(Some(Mutant::NoHoldOff)));
    assert!(3 * with < without, "{with} bytes with it, {without} without");
}

#[test]
fn detects_redundant_downloads() {
    assert_detected(Mutant::ForgetsItsDisk, "cost");
}

#[test]
fn detects_missing_gossip() {
    assert_detected(Mutant::KeepsNewsToItself, "convergence");
}

#[test]
fn detects_parts_never_dropped() {
    assert_detected(Mutant::NeverDrops, "bounds");
}

#[test]
fn detects_leaked_uploads() {
    assert_detected(Mutant::NeverDoneServing, "liveness");
}

#[test]
fn detects_short_swim_timeouts() {
    assert_detected(Mutant::Impatient, "alarms");
}

/// A partition isolates the primary, and both sides keep running.
fn split(seed: u64) -> Scenario {
    let mut scenario = Scenario::of_seed(seed, Size::Tiny);
    scenario.mix = Mix { count: 2, kinds: Kinds::Splits, ..scenario.mix };
    (scenario.warm, scenario.gone) = (2, 0);
    scenario
}

#[test]
fn split_brain_loses_nothing_durable() {
    for seed in 0..10 {
        let outcome = run_mutant(split(seed), None);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

/// Only wiped disks, corruption and clock jumps.
fn decaying(seed: u64) -> Scenario {
    let mut scenario = Scenario::of_seed(seed, Size::Tiny);
    scenario.mix = Mix { count: 5, kinds: Kinds::Decay, ..scenario.mix };
    scenario.warm = 2;
    scenario
}

#[test]
fn disk_faults_lose_nothing_durable() {
    for seed in 0..10 {
        let outcome = run_mutant(decaying(seed), None);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

#[test]
fn detects_dropping_of_losing_branch() {
    assert_detected_in(split, Mutant::DropsLosers, "lines");
}
