//! Pages that two regions have at different offsets, as a guest's page cache and its disk do.

use proptest::prelude::*;
use sustain_store::KeySource;

use crate::common::*;
use crate::replication::{open, replicate};

const PAGE: usize = 4_096;
const PAGES: usize = 64;
const NAMES: [&str; 2] = ["disk", "ram"];

fn initial() -> Regions {
    regions(&[("disk", noise(1_000, PAGES * PAGE)), ("ram", vec![0; PAGES * PAGE])])
}

fn write(state: &mut Regions, region: &str, page: usize, bytes: &[u8]) {
    state.get_mut(region).unwrap()[page * PAGE..][..bytes.len()].copy_from_slice(bytes);
}

#[test]
fn a_file_is_stored_once_whether_it_reaches_the_disk_at_once_or_later() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory);
    let mut state = initial();
    push(&store, "mail", &state);
    for is_later in [false, true] {
        let file = noise(is_later.into(), 50 * PAGE);
        write(&mut state, "ram", 3, &file);
        let earlier_bytes = if is_later { push(&store, "mail", &state).bytes_new } else { 0 };
        write(&mut state, "disk", 8, &file);
        let report = push(&store, "mail", &state);
        let copies = (earlier_bytes + report.bytes_new) as f64 / file.len() as f64;
        assert!(copies < 1.05, "{copies} copies");
        assert!(restore(&store, report.snapshot) == state);
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Writes one of a few files to a page of a region. File 0 has zeros, as a trimmed range does.
    Write {
        region: usize,
        page: usize,
        file: u64,
    },
    Push,
    /// Begins a push, and drops it after its pages are encoded.
    Abandon,
    /// Returns to the contents of an earlier snapshot.
    RollBack(usize),
    /// Promotes the snapshot before the newest, so that the newest is encoded again.
    Rebase,
    /// Continues in the other store, which receives only the packs that the newest snapshot lists.
    FailOver,
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        12 => (0..2_usize, 0..PAGES - 20, 0..5_u64).prop_map(|(region, page, file)| Step::Write { region, page, file }),
        8 => Just(Step::Push),
        2 => Just(Step::Abandon),
        2 => any::<usize>().prop_map(Step::RollBack),
        1 => Just(Step::Rebase),
        2 => Just(Step::FailOver),
        1 => Just(Step::Reopen),
    ];
    proptest::collection::vec(step, 20..80)
}

fn run(steps: &[Step]) {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut primary, mut standby] = directories.each_ref().map(open);
    let mut state = initial();
    let mut history = vec![state.clone()];
    push(&primary, "mail", &state);
    for step in steps {
        match *step {
            Step::Write { region, page, file: 0 } => {
                write(&mut state, NAMES[region], page, &vec![0; 20 * PAGE])
            }
            Step::Write { region, page, file } => {
                write(&mut state, NAMES[region], page, &noise(file, 20 * PAGE))
            }
            Step::Push => {
                assert!(restore(&primary, push(&primary, "mail", &state).snapshot) == state);
                history.push(state.clone());
            }
            Step::Abandon => {
                let mut push = begin(&primary, "mail").unwrap();
                push.ingest(&region("ram"), &Bytes(&state["ram"])).unwrap();
            }
            Step::RollBack(number) => state.clone_from(&history[number % history.len()]),
            Step::Rebase => {
                let promoted = push(&primary, "mail", &history[history.len() / 2]).snapshot;
                push(&primary, "mail", &state);
                primary.rebase(&service("mail"), Some(promoted)).unwrap();
                assert!(restore(&primary, primary.snapshots(None).unwrap().pop().unwrap().id) == state);
            }
            Step::FailOver => {
                let newest = push(&primary, "mail", &state).snapshot;
                replicate(&primary, &standby, newest);
                assert!(restore(&standby, newest) == state);
                std::mem::swap(&mut primary, &mut standby);
            }
            Step::Reopen => {
                let path = primary.path().to_owned();
                drop(primary);
                primary = create_with(&path, KeySource::Given([3; 32]));
            }
        }
    }
    verify_good(&primary);
    verify_good(&standby);
}

#[test]
fn restores_are_exact_whatever_happens_to_the_owners_of_pages() {
    let config = ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(24)
    };
    proptest!(config, |(steps in steps())| run(&steps));
}
