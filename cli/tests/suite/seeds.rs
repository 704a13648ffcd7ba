//! Whole nodes over a fake VM, under the faults and commands that a seed chooses. `dev/testkit/fault-testing.md`
//! describes the rounds and the rules.

#![expect(clippy::print_stdout, reason = "the result of each seed and the summary are the test's output")]

mod bed;
mod clients;
mod plan;
mod trial;

use std::fs;
use std::ops::Range;
use std::panic::catch_unwind;
use std::path::Path;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use sustain_testkit::host::{Need, lacks};

use self::bed::Bed;
use self::plan::{Fault, Mode, Origin, Plan, Role, STANDBYS, Step, Third};

fn run(seed: u64) -> Result<usize, String> {
    let mut random = StdRng::seed_from_u64(seed);
    let plan = Plan::draw(seed, &mut random);
    run_plan(&format!("seed-{seed}"), &plan, random)
}

/// Runs one plan, and keeps its logs under this name if it fails.
fn run_plan(name: &str, plan: &Plan, random: StdRng) -> Result<usize, String> {
    let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    // An earlier failure may have left the directory.
    let _ = fs::remove_dir_all(&logs);
    fs::create_dir_all(&logs).unwrap();
    let mut bed = Bed::start(plan, &logs, random);
    bed.note(&format!("{plan:?}"));
    let outcome = trial::run(&mut bed, plan);
    if outcome.is_ok() {
        fs::remove_dir_all(&logs).unwrap();
    } else {
        bed.save_statuses();
    }
    outcome.map_err(|violation| format!("{violation}\n  logs: {}", logs.display()))
}

pub(crate) fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

fn check(seeds: Range<u64>, at_once: u64) {
    let queue = Mutex::new(seeds.clone());
    let outcomes = Mutex::new(Vec::new());
    let next = || queue.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let outcome = catch_unwind(|| run(seed)).unwrap_or_else(|_| Err("a panic".to_owned()));
                    match &outcome {
                        Ok(writes) => println!("seed {seed}: {writes} writes"),
                        Err(violation) => println!("seed {seed} has failed: {violation}"),
                    }
                    outcomes.lock().push((seed, outcome));
                }
            });
        }
    });
    let outcomes = outcomes.into_inner();
    let failed: Vec<u64> =
        outcomes.iter().filter(|(_, outcome)| outcome.is_err()).map(|(seed, _)| *seed).collect();
    let acknowledged: usize = outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok()).sum();
    println!("{}", json!({ "seeds": seeds.count(), "acknowledged": acknowledged, "failed": failed }));
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}

/// Runs a seed of the gate, which must have this mode and this third node.
fn check_one(seed: u64, mode: Mode, third: Third) {
    let plan = Plan::draw(seed, &mut StdRng::seed_from_u64(seed));
    assert_eq!((plan.mode, plan.third), (mode, third));
    if !lacks(Need::NetworkNamespaces) && !lacks(Need::LoopDevices) {
        run(seed).unwrap_or_else(|violation| panic!("seed {seed} has failed: {violation}"));
    }
}

#[test]
fn sync_mode_on_three_pcs() {
    check_one(0, Mode::Sync, Third::Pc);
}

#[test]
fn sync_mode_with_a_witness() {
    check_one(1, Mode::Sync, Third::Witness);
}

#[test]
fn sync_mode_with_a_storage_only_node() {
    check_one(2, Mode::Sync, Third::StorageOnly);
}

#[test]
fn disk_mode_on_three_pcs() {
    check_one(3, Mode::Disk, Third::Pc);
}

#[test]
fn disk_mode_with_a_witness() {
    check_one(4, Mode::Disk, Third::Witness);
}

#[test]
fn disk_mode_with_a_storage_only_node() {
    check_one(5, Mode::Disk, Third::StorageOnly);
}

#[test]
fn async_mode_on_three_pcs() {
    check_one(6, Mode::Async, Third::Pc);
}

#[test]
fn async_mode_with_a_witness() {
    check_one(7, Mode::Async, Third::Witness);
}

#[test]
fn async_mode_with_a_storage_only_node() {
    check_one(8, Mode::Async, Third::StorageOnly);
}

/// Runs a round that the seeds of the gate may not draw.
fn check_round(name: &str, plan: &Plan) {
    if !lacks(Need::NetworkNamespaces) && !lacks(Need::LoopDevices) {
        run_plan(name, plan, StdRng::seed_from_u64(0)).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
fn a_failover_boots_without_pending_hardware() {
    check_round("pending-boot", &Plan::of(Third::Pc, Mode::Disk, plan::pending_hardware(false)));
}

#[test]
fn pending_hardware_does_not_make_a_small_standby_count() {
    check_round("pending-verdict", &Plan::of(Third::Witness, Mode::Sync, plan::pending_hardware(true)));
}

#[test]
fn an_orderly_stop_in_disk_mode_needs_no_standby_that_can_resume_the_memory() {
    let round = plan::old_standbys(Mode::Disk, STANDBYS, Fault::Stop);
    check_round("orderly-stop", &Plan::of(Third::Pc, Mode::Disk, round));
}

#[test]
fn a_switch_returns_when_its_promise_holds() {
    check_round("switch", &Plan::of(Third::Pc, Mode::Async, plan::kill_after_switch(Mode::Sync)));
}

#[test]
fn a_pc_that_has_missed_a_log_asks_the_witness() {
    check_round("missed-log", &Plan::of(Third::Witness, Mode::Async, plan::missed_log(Mode::Disk)));
}

#[test]
fn a_cluster_that_grows_from_one_node_loses_nothing_by_default() {
    let round = vec![Step::Inject(Fault::Kill, Role::Primary), Step::ExpectService];
    check_round("grown", &Plan { origin: Origin::Grown, ..Plan::of(Third::Witness, Mode::Sync, round) });
}

#[test]
fn a_shutdown_of_all_nodes_keeps_the_cache_of_a_guest_in_disk_mode() {
    let mut plan = Plan::of(Third::Pc, Mode::Disk, plan::primary_last(0));
    plan.rounds.push(plan::primary_last(3_000));
    check_round("shutdown-disk", &plan);
}

#[test]
fn nodes_wait_for_the_asynchronous_primary_that_has_shut_down_after_them() {
    check_round("shutdown-async", &Plan::of(Third::Pc, Mode::Async, plan::primary_last(3_000)));
}

#[test]
fn an_asynchronous_service_holds_its_clients_while_it_cannot_be_saved() {
    check_round("full-disk", &Plan::of(Third::Pc, Mode::Async, plan::full_disk_alone()));
}

#[test]
#[ignore = "runs many seeds; make soak-node runs it"]
fn many_seeds_lose_nothing() {
    let first = number("SUSTAIN_NODE_SEED", 0);
    check(first..first + number("SUSTAIN_NODE_SEEDS", 45), number("SUSTAIN_NODE_AT_ONCE", 6));
}
