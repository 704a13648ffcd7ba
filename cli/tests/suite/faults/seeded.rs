//! Whole nodes over a fake VM, under the faults and commands that a seed chooses. `docs/design/fault-testing.md`
//! describes the rounds and the rules.

mod bed;
mod clients;
mod daemon;
mod guest;
mod plan;
mod tired_disk;
mod trial;
mod vm;

use std::fs;
use std::ops::Range;
use std::panic::catch_unwind;
use std::path::Path;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;

use self::bed::Bed;
use self::plan::Plan;

/// Runs one seed, and keeps its logs if it fails.
fn run(seed: u64) -> Result<usize, String> {
    let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("seed-{seed}"));
    // An earlier failure may have left the directory.
    let _ = fs::remove_dir_all(&logs);
    fs::create_dir_all(&logs).unwrap();
    let mut random = StdRng::seed_from_u64(seed);
    let plan = Plan::draw(&mut random);
    let mut bed = Bed::start(&plan, &logs, random);
    bed.note(&format!("{plan:?}"));
    let outcome = trial::run(&mut bed, &plan);
    if outcome.is_ok() {
        fs::remove_dir_all(&logs).unwrap();
    } else {
        bed.save_statuses();
    }
    outcome.map_err(|violation| format!("{violation}\n  logs: {}", logs.display()))
}

fn number(variable: &str, default: u64) -> u64 {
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

#[test]
#[ignore = "needs root; make test-scenarios runs a few seeds, and make soak-node many"]
fn seeds_lose_nothing() {
    if let Some(config) = daemon::requested_config() {
        return daemon::serve(&config);
    }
    let first = number("SUSTAIN_NODE_SEED", 0);
    check(first..first + number("SUSTAIN_NODE_SEEDS", 12), number("SUSTAIN_NODE_AT_ONCE", 6));
}
