//! After a rebase or a collection, the files take no more space than the live data, the policy's share of dead data,
//! one generation, and the pinned and retained snapshots.

use std::time::Duration;

use proptest::prelude::*;
use sustain_proto::{PinName, SnapshotId};
use sustain_store::{NoProgress, RebaseOptions, RebasePolicy, Retention, Store};

use crate::common::*;

#[derive(Debug, Clone)]
enum Operation {
    /// Overwrite pages, given as the first page and the count, and push.
    Push(usize, usize, u64),
    /// Rebase to the newest snapshot.
    Rebase,
    /// Collect, keeping this many of the newest snapshots.
    Collect(u32),
    /// Pin the snapshot that is this far before the newest.
    Pin(usize),
    /// Remove one pin.
    Unpin,
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        8 => (0..PAGES, 1..PAGES / 2, any::<u64>()).prop_map(|(at, count, seed)| Operation::Push(at, count, seed)),
        2 => Just(Operation::Rebase),
        2 => (0..4_u32).prop_map(Operation::Collect),
        1 => (0..4_usize).prop_map(Operation::Pin),
        1 => Just(Operation::Unpin),
    ];
    prop::collection::vec(operation, 1..30)
}

const PAGES: usize = 16 * 16;

fn bytes_of(store: &Store) -> u64 {
    let dirs = ["packs", "manifests", "tmp", "pins"].map(|dir| store.path().join(dir));
    let there = dirs.iter().filter(|dir| dir.exists());
    there.flat_map(|dir| files(dir)).map(|path| std::fs::metadata(path).unwrap().len()).sum()
}

/// The size of a fresh store that holds only these states, the first as a base and the second as a delta.
fn bytes_alone(states: &[&Regions]) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    states.iter().for_each(|state| drop(push(&store, "mail", state)));
    bytes_of(&store)
}

/// An allowance for a manifest and the headers and trailers of a few packs.
const SMALL: u64 = 4_096;

/// The test's record of a snapshot.
struct Known {
    seq: u64,
    state: Regions,
    pinned: Option<PinName>,
}

/// `generation` is the number of bytes written since the generation began, or zero right after a rebase.
fn check(store: &Store, known: &[Known], policy: &RebasePolicy, generation: u64) {
    let list = store.snapshots(None).unwrap();
    let state_of = |seq: u64| &known.iter().find(|known| known.seq == seq).unwrap().state;
    let base = list.iter().find(|info| info.base.is_none()).unwrap();
    let live = bytes_alone(&[state_of(base.seq)]);
    // Measure each other snapshot separately. Shared data is counted several times, which only loosens the bound.
    let others = list.iter().filter(|info| info.id != base.id);
    let beside: u64 =
        others.map(|info| bytes_alone(&[state_of(base.seq), state_of(info.seq)]) - live + SMALL).sum();
    let bound = live * (100 + u64::from(policy.dead_percent)) / 100 + beside + SMALL + generation;
    let found = bytes_of(store);
    assert!(found <= bound, "{found} bytes, {live} live, {beside} for {} others", list.len() - 1);
    for info in &list {
        assert_eq!(&restore(store, info.id), state_of(info.seq));
    }
}

fn newest(store: &Store, back: usize) -> Option<(SnapshotId, u64)> {
    let list = store.snapshots(None).unwrap();
    list.iter().rev().nth(back).map(|info| (info.id, info.seq))
}

#[test]
fn a_store_stays_within_its_space_bound() {
    run_cases(6);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_store_stays_within_its_space_bound() {
    run_cases(24);
}

fn run_cases(cases: u32) {
    let config = ProptestConfig::with_cases(cases);
    proptest!(config, |(operations in operations(), percent in 10..200_u32)| run(operations, percent)?);
}

fn run(operations: Vec<Operation>, dead_percent: u32) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let policy = RebasePolicy { dead_percent, ..RebasePolicy::default() };
    let mut content = regions(&[("ram", memory_like(1, PAGES * 4_096))]);
    let mut known: Vec<Known> = Vec::new();
    let mut generation = 0;
    for (number, operation) in (0..).zip(operations) {
        let options = |keep_last| RebaseOptions {
            retention: Retention { keep_last, ..Retention::NOTHING },
            policy,
            ..RebaseOptions::default()
        };
        match operation {
            Operation::Push(at, count, seed) => {
                let ram = content.get_mut("ram").unwrap();
                let end = (at + count).min(PAGES);
                ram[at * 4_096..end * 4_096].copy_from_slice(&memory_like(seed, (end - at) * 4_096));
                let report = push(&store, "mail", &content);
                let seq = report.seq;
                generation += report.bytes_new;
                known.push(Known { seq, state: content.clone(), pinned: None });
            }
            _ if known.is_empty() => {}
            Operation::Rebase => {
                let prepared = store.prepare_rebase_with(&service("mail"), options(0), &NoProgress).unwrap();
                let report = prepared.commit(Duration::ZERO).unwrap();
                let begins = report.generation_dropped.is_some();
                check(&store, &known, &policy, if begins { 0 } else { generation });
                generation = if begins { report.bytes_rewritten } else { generation };
            }
            Operation::Collect(keep) => {
                let prepared = store.prepare_gc(&service("mail"), options(keep), &NoProgress).unwrap();
                let report = prepared.commit(Duration::ZERO).unwrap();
                let begins = report.new_generation.is_some();
                let there: Vec<u64> = store.snapshots(None).unwrap().iter().map(|info| info.seq).collect();
                let pinned = known.iter().filter(|known| known.pinned.is_some());
                prop_assert!(pinned.map(|known| known.seq).all(|seq| there.contains(&seq)));
                check(&store, &known, &policy, if begins { 0 } else { generation });
                generation = if begins { report.bytes_rewritten } else { generation };
            }
            Operation::Pin(back) => {
                if let Some((id, seq)) = newest(&store, back) {
                    let name = PinName::new(format!("p{number}")).unwrap();
                    let one = known.iter_mut().find(|known| known.seq == seq).unwrap();
                    if one.pinned.is_none() {
                        store.pin(id, &name).unwrap();
                        one.pinned = Some(name);
                    }
                }
            }
            Operation::Unpin => {
                if let Some(name) = known.iter_mut().find_map(|known| known.pinned.take()) {
                    store.unpin(&name).unwrap();
                }
            }
        }
    }
    verify_good(&store);
    Ok(())
}
