//! Random steps with crashes and faults in between, checked against the model.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sustain_store::StoreFormat;

use crate::simulated_disk::{Fault, Simulated};
use crate::world::{Step, World};

const ENOSPC: i32 = 28;
const EIO: i32 = 5;

#[derive(Debug, Clone)]
enum Action {
    Do(Step),
    /// Cut the power after this many calls. The seed decides what survives.
    Cut(u64, u64),
    /// Fail the call that is this many calls ahead. The seed decides its partial effect.
    Fail(u64, Fault, u64),
}

fn step() -> impl Strategy<Value = Step> {
    // Only the first two services are pushed locally; the imported one has its own sequence numbers.
    let pushed = 0..2_usize;
    let service = 0..3_usize;
    let back = 0..3_usize;
    prop_oneof![
        5 => (pushed.clone(), 0..100_usize, 0..4_u64).prop_map(|(s, at, seed)| Step::Push(s, at, seed)),
        5 => (pushed.clone(), 0..100_usize, 0..4_u64).prop_map(|(s, at, seed)| Step::PushChanges(s, at, seed)),
        1 => pushed.clone().prop_map(Step::Abandon),
        2 => (service.clone(), back.clone(), 1..3_u32).prop_map(|(s, back, level)| Step::Mark(s, back, level)),
        2 => (pushed.clone(), back.clone()).prop_map(|(s, back)| Step::Rebase(s, back)),
        1 => (pushed, back.clone(), 0..4_u64).prop_map(|(s, b, seed)| Step::RebaseAround(s, b, seed)),
        1 => (service.clone(), back).prop_map(|(s, back)| Step::Restore(s, back)),
        1 => (0..2_usize, 0..3_usize).prop_map(|(state, without)| Step::Receive(state, without)),
        1 => Just(Step::OpenPartial),
        2 => (0..2_usize).prop_map(Step::Import),
        1 => Just(Step::Retire),
        1 => service.prop_map(Step::Repair),
        2 => Just(Step::Reopen),
    ]
}

fn action() -> impl Strategy<Value = Action> {
    let fault = prop_oneof![Just(Fault::Fail(EIO)), Just(Fault::Fail(ENOSPC)), Just(Fault::Full)];
    prop_oneof![
        8 => step().prop_map(Action::Do),
        2 => (1..60_u64, any::<u64>()).prop_map(|(nth, seed)| Action::Cut(nth, seed)),
        1 => (1..60_u64, fault, any::<u64>()).prop_map(|(nth, fault, seed)| Action::Fail(nth, fault, seed)),
    ]
}

/// A fault stays armed across the following steps, so that shrinking keeps it in place.
fn run(actions: &[Action]) {
    run_in(StoreFormat::V2, actions);
}

/// Runs the first half of the actions in format 1, and the rest after an upgrade.
fn run_with_upgrade(actions: &[Action]) {
    let (before, after) = actions.split_at(actions.len() / 2);
    run_in(StoreFormat::V1, &[before, &[Action::Do(Step::Upgrade)], after].concat());
}

fn run_in(format: StoreFormat, actions: &[Action]) {
    let disk = Simulated::default();
    let mut world = World::new(disk.clone(), format);
    let mut seed = 0;
    let mut has_failed_to_reopen = false;
    for (number, action) in actions.iter().enumerate() {
        let context = format!("{number}: {action:?}");
        match action {
            Action::Cut(nth, of) => {
                disk.arm(*nth, Fault::PowerCut, *of);
                seed = *of;
            }
            Action::Fail(nth, fault, of) => disk.arm(*nth, *fault, *of),
            Action::Do(step) => {
                // Any other step would open the store without telling the model how the failed commits turned out.
                let step = if has_failed_to_reopen { &Step::Reopen } else { step };
                let outcome = world.step(step);
                has_failed_to_reopen = matches!(step, Step::Reopen) && outcome.is_err() && !disk.is_off();
                if disk.is_off() {
                    world.close();
                    disk.restart(seed);
                    world.check_reopened(&context);
                } else if let Err(error) = outcome {
                    assert!(disk.struck(), "{context}: failed without an injected fault: {error}");
                    world.check_open(&context);
                    // Free the disk space.
                    disk.disarm();
                } else if matches!(step, Step::Reopen) {
                    // A snapshot whose commit failed may have appeared.
                    disk.disarm();
                    world.check_reopened(&context);
                }
            }
        }
    }
    disk.disarm();
    world.check_open("at the end");
    world.check_reopened("at the end");
    world.check_still_works("at the end");
}

/// Regression test: an import failed on a full disk and removed its files. The next open did not sync the removal,
/// and a power cut brought them back.
#[test]
fn files_removed_by_a_failed_import_stay_removed() {
    fail_an_import_at_every_call(1);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_files_removed_by_a_failed_import_stay_removed() {
    fail_an_import_at_every_call(4);
}

fn fail_an_import_at_every_call(seeds_per_call: u64) {
    for nth in 1..60 {
        for seed in (nth..nth + seeds_per_call).map(|seed| seed % 4) {
            run(&[
                Action::Do(Step::Push(0, 0, 0)),
                Action::Fail(nth, Fault::Full, seed),
                Action::Do(Step::Import(0)),
                Action::Do(Step::Reopen),
                Action::Cut(1, seed),
                Action::Do(Step::Push(0, 0, 0)),
            ]);
        }
    }
}

/// Regression test for the model, which expected a durable snapshot to stay although a newer one was durable.
#[test]
fn a_rebase_drops_a_durable_snapshot_if_a_newer_one_is_durable() {
    let push = || Action::Do(Step::Push(0, 0, 0));
    let actions = [push(), push(), push(), Action::Do(Step::Mark(0, 2, 1)), push()];
    run(&actions
        .into_iter()
        .chain([Step::Mark(0, 0, 1), Step::Rebase(0, 1)].map(Action::Do))
        .collect::<Vec<_>>());
}

/// Regression test for the model, which missed a failed push that appeared when the second attempt to open succeeded.
#[test]
fn a_failed_push_may_appear_after_a_failed_open() {
    let actions = [
        Action::Do(Step::Push(0, 0, 0)),
        Action::Fail(41, Fault::Full, 0),
        Action::Do(Step::Push(0, 0, 1)),
        Action::Do(Step::Push(1, 0, 0)),
        Action::Do(Step::Push(0, 1, 0)),
        Action::Fail(3, Fault::Fail(EIO), 0),
        Action::Do(Step::Reopen),
        Action::Do(Step::Push(0, 0, 0)),
    ];
    run(&actions);
    run_with_upgrade(&actions);
}

/// Regression test for the model, which did not count a repaired pack among those that pass through `incoming`.
#[test]
fn a_power_cut_may_bring_back_the_incoming_name_of_a_repaired_pack() {
    let before = [
        Step::Retire,
        Step::Import(0),
        Step::Push(0, 0, 0),
        Step::Push(0, 0, 1),
        Step::Push(0, 0, 2),
        Step::Push(1, 0, 0),
        Step::Reopen,
        Step::PushChanges(1, 57, 0),
        Step::Abandon(0),
        Step::Repair(1),
    ];
    let mut actions = before.map(Action::Do).to_vec();
    actions.push(Action::Cut(32, 2_075_404_356_723_214_256));
    actions.extend([Step::Rebase(1, 0), Step::Push(0, 0, 0), Step::Push(0, 0, 0)].map(Action::Do));
    run(&actions);
    run_with_upgrade(&actions);
}

/// Regression test: a new store found no space for its journal. A power cut during the next push then left packs
/// without a journal, which the next open reported as lost.
#[test]
fn a_store_that_began_on_a_full_disk_writes_its_journal_before_any_pack() {
    let push = || Action::Do(Step::Push(0, 0, 0));
    for nth in 1..40 {
        run(&[Action::Fail(15, Fault::Full, 0), push(), Action::Cut(nth, 3_014_996_527_574_006_650), push()]);
    }
}

/// Runs `cases` fixed cases by default, or `SUSTAIN_CRASH_CASES` random ones.
fn config(cases: u32) -> ProptestConfig {
    match std::env::var("SUSTAIN_CRASH_CASES").ok().and_then(|text| text.parse().ok()) {
        Some(cases) => ProptestConfig { cases, ..ProptestConfig::default() },
        None => ProptestConfig { cases, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() },
    }
}

proptest! {
    #![proptest_config(config(8))]
    #[test]
    fn the_store_matches_the_model_across_crashes(
        actions in proptest::collection::vec(action(), 1..30),
    ) {
        run(&actions);
        run_with_upgrade(&actions);
    }
}

proptest! {
    #![proptest_config(config(24))]
    #[test]
    #[ignore = "long; make test-long runs it"]
    fn long_the_store_matches_the_model_across_crashes(
        actions in proptest::collection::vec(action(), 1..30),
    ) {
        run(&actions);
        run_with_upgrade(&actions);
    }
}
