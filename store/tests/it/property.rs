//! Random operations, checked against an in-memory model.

use proptest::prelude::*;
use sustain_store::{Store, StoreOptions};

use crate::common::*;

#[derive(Debug, Clone)]
enum Operation {
    /// Overwrite bytes: the region, the offset in thousandths, the length, and a seed (0 for zeros).
    Write(usize, usize, usize, u64),
    Resize(usize, usize),
    RemoveRegion(usize),
    Push,
    /// Rebase, promoting the snapshot that is this far before the newest.
    Rebase(usize),
    Reopen,
    /// Delete the journal, and then reopen.
    LoseJournal,
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        6 => (0..3_usize, 0..1000_usize, 0..90_000_usize, 0..4_u64)
            .prop_map(|(region, at, bytes, seed)| Operation::Write(region, at, bytes, seed)),
        3 => (0..3_usize, prop_oneof![0..4_usize, 65_533..65_540_usize, 0..400_000_usize])
            .prop_map(|(region, bytes)| Operation::Resize(region, bytes)),
        1 => (0..3_usize).prop_map(Operation::RemoveRegion),
        8 => Just(Operation::Push),
        2 => (0..4_usize).prop_map(Operation::Rebase),
        1 => Just(Operation::Reopen),
        1 => Just(Operation::LoseJournal),
    ];
    proptest::collection::vec(operation, 1..40)
}

const NAMES: [&str; 3] = ["ram", "device", "disk0"];

fn change(current: &mut Regions, operation: &Operation) {
    match *operation {
        Operation::Write(region, at, bytes, seed) => {
            if let Some(content) = current.get_mut(NAMES[region]) {
                let start = content.len() * at / 1000;
                let end = content.len().min(start + bytes);
                let new = if seed == 0 { vec![0; end - start] } else { noise(seed, end - start) };
                content[start..end].copy_from_slice(&new);
            }
        }
        Operation::Resize(region, bytes) => {
            let content = current.entry(NAMES[region].to_owned()).or_default();
            content.resize(bytes, 0);
        }
        Operation::RemoveRegion(region) => {
            current.remove(NAMES[region]);
        }
        _ => {}
    }
}

#[test]
fn the_store_matches_the_model() {
    run_cases(8);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_the_store_matches_the_model() {
    run_cases(24);
}

fn run_cases(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(operations in operations())| run(&operations)?);
}

fn run(operations: &[Operation]) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().unwrap();
    let mut store = create(dir.path());
    let mut current = Regions::new();
    let mut model: Vec<Regions> = Vec::new();
    for operation in operations {
        match operation {
            Operation::Push => {
                let before = model.last() == Some(&current);
                let report = push(&store, "mail", &current);
                prop_assert!(!before || report.chunks_new == 0);
                model.push(current.clone());
            }
            Operation::Rebase(back) => {
                let Some(promote) = model.len().checked_sub(back + 1) else { continue };
                let list = store.snapshots(None).unwrap();
                let report = store.rebase(&service("mail"), Some(list[promote].id)).unwrap();
                prop_assert_eq!(report.dropped.len(), promote);
                model.drain(..promote);
            }
            Operation::Reopen | Operation::LoseJournal => {
                drop(store);
                if matches!(operation, Operation::LoseJournal) {
                    std::fs::remove_file(dir.path().join("journal")).unwrap();
                }
                store = Store::open(dir.path(), StoreOptions::default()).unwrap();
                prop_assert_eq!(&store.opened().bad, &[]);
            }
            other => change(&mut current, other),
        }
        let list = store.snapshots(None).unwrap();
        prop_assert_eq!(list.len(), model.len());
    }
    for (info, expected) in store.snapshots(None).unwrap().iter().zip(&model) {
        prop_assert_eq!(&restore(&store, info.id), expected);
    }
    verify_good(&store);
    Ok(())
}
