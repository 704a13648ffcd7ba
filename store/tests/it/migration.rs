//! Migration from format 1 to format 2 loses nothing, whenever it is interrupted, and neither rewrites nor resends the
//! data.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{
    Cut, FragmentId, NodeId, PinName, SnapshotId, StoreFormat, Term, TermOrigin, VersionedManifest,
};
use sustain_store::disk::Disk;
use sustain_store::{
    ErrorKind, Fault as StoreFault, KeySource, NoProgress, PushLineage, PushRequest, Store, StoreOptions,
    error_chain,
};

use crate::common::*;
use crate::fragments::{cut, read};
use crate::simulated_disk::{Fault, Simulated};
use crate::world::{ROOT, open, open_as};

const CHUNK: usize = 65_536;
const EIO: i32 = 5;

/// What a format 1 store held.
struct Before {
    /// Every id that was ever given out for a snapshot that still exists, with its contents.
    snapshots: Vec<(SnapshotId, Regions)>,
    pinned: Regions,
    /// The head of a branch that was never merged.
    branch: SnapshotId,
    durable: SnapshotId,
    fragment: (FragmentId, Vec<u8>),
}

/// Fills a format 1 store with two services, a former id, a pin, a branch, a durable mark and a fragment.
fn fill(store: &Store, chunks: usize) -> Before {
    let mut state = regions(&[("ram", noise(1, chunks * CHUNK + 77)), ("device", noise(2, 100))]);
    let mut snapshots = Vec::new();
    let mut step = |seed: u64| {
        state.get_mut("ram").unwrap()[seed as usize * 8_000..][..5_000].copy_from_slice(&noise(seed, 5_000));
        state.clone()
    };
    push(store, "mail", &step(1));
    for seed in 2..6 {
        let state = step(seed);
        snapshots.push((push(store, "mail", &state).snapshot, state));
        if seed == 2 {
            store.rebase(&service("mail"), None).unwrap();
        }
    }
    store.pin(snapshots[1].0, &PinName::new("kept").unwrap()).unwrap();
    let (pinned, durable) = (snapshots[1].1.clone(), snapshots[3].0);
    store.mark_durable(durable, 1).unwrap();
    let (parent, _) = store.manifest(snapshots[1].0).unwrap();
    let lineage = PushLineage::Explicit {
        term: Term { node: NodeId::from_bytes([1; 32]), ..parent.term },
        origin: Some(TermOrigin { parent: parent.term, seq: parent.seq }),
        parents: vec![snapshots[1].0],
        seq: parent.seq + 1,
    };
    let mut forked = store.begin_push(PushRequest { service: service("mail"), lineage, time_ms: 1 }).unwrap();
    let state = step(7);
    state.iter().for_each(|(name, bytes)| forked.ingest(&region(name), &Bytes(bytes)).unwrap());
    let branch = forked.commit().unwrap().snapshot;
    snapshots.push((branch, state));
    let web = regions(&[("ram", noise(9, 30_000))]);
    let pushed = push(store, "web", &web);
    snapshots.push((pushed.snapshot, web));
    let coded = cut(store, "web", pushed.packs[0].id, Cut { needed: 2, total: 3, extent_bytes: 8_192 });
    let fragments = store.fragments().unwrap();
    fragments.sync(&[fragments.put(&coded.sheet, 2, &coded.fragments[2]).unwrap()]).unwrap();
    let fragment = (coded.sheet.sheet.fragments[2], coded.fragments[2].clone());
    Before { snapshots, pinned, branch, durable, fragment }
}

fn migrate(store: &Store) -> Result<(), String> {
    store.upgrade().map_err(|error| error_chain(&error))?;
    for name in store.services().unwrap() {
        store.upgrade_service(&name, &NoProgress).map_err(|error| error_chain(&error))?;
    }
    Ok(())
}

fn format_of(store: &Store, selector: &str) -> StoreFormat {
    let (_, encoded) = store.manifest(store.resolve(selector).unwrap()).unwrap();
    VersionedManifest::decode(&encoded).unwrap().1.format()
}

/// The version in the key note, by which older releases refuse the store.
fn noted_version(disk: &Simulated) -> u8 {
    let mut title = [0; 28];
    disk.open(&Path::new(ROOT).join("key"), false).unwrap().read_at(0, &mut title).unwrap();
    title[27] - b'0'
}

impl Before {
    fn check(&self, store: &Store, context: &str) {
        assert_eq!((&store.opened().rebuilt, &store.opened().bad), (&None, &Vec::new()), "{context}");
        let now = |id: &SnapshotId| {
            store.resolve(&id.to_string()).unwrap_or_else(|error| panic!("{context}: {error}"))
        };
        for (id, state) in &self.snapshots {
            assert!(restore(store, now(id)) == *state, "{context}: {id}");
        }
        assert!(restore(store, store.pins().unwrap()[0].snapshot.unwrap()) == self.pinned, "{context}");
        let listed = store.snapshots(None).unwrap();
        assert!(
            listed.iter().any(|info| info.id == now(&self.durable) && info.level == Some(1)),
            "{context}"
        );
        assert!(restore(store, store.resolve("mail@latest").unwrap()) == self.snapshots[3].1, "{context}");
        let fragments = store.fragments().unwrap();
        fragments.sweep().unwrap();
        assert!(read(&fragments, &self.fragment.0).unwrap() == self.fragment.1, "{context}");
        assert_eq!(store.verify(&NoProgress).unwrap().bad, [], "{context}");
    }
}

/// Returns whether the migration was long enough to trigger the fault.
fn interrupt(fault: Fault, nth: u64, seed: u64) -> bool {
    let (disk, context) = (Simulated::default(), format!("{fault:?} at call {nth}, seed {seed}"));
    let store = open_as(&disk.process(1), StoreFormat::V1).unwrap();
    let before = fill(&store, 1);
    disk.arm(nth, fault, seed);
    let outcome = migrate(&store);
    let struck = disk.struck();
    assert!(struck || outcome.is_ok(), "{context}: {outcome:?}");
    disk.disarm();
    if fault == Fault::PowerCut || seed % 2 == 1 {
        disk.cut();
        drop(store);
        disk.restart(seed);
    } else {
        drop(store);
    }
    let version = noted_version(&disk);
    let store = open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let formats = [store.format(), format_of(&store, "mail@latest"), format_of(&store, "web@latest")];
    assert_eq!(formats.contains(&StoreFormat::V2), version == 2, "{context}: the note must come first");
    assert!(outcome.is_err() || formats == [StoreFormat::V2; 3], "{context}: {formats:?}");
    before.check(&store, &context);
    migrate(&store).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(
        [format_of(&store, "mail@latest"), format_of(&store, "web@latest")],
        [StoreFormat::V2; 2],
        "{context}"
    );
    before.check(&store, &context);
    struck
}

fn sweep(fault: Fault, seed: u64) {
    let calls = (1..).take_while(|nth| interrupt(fault, *nth, nth + seed)).count();
    assert!(calls > 40, "the migration made only {calls} calls");
}

#[test]
fn a_power_cut_at_every_call_of_a_migration_loses_nothing() {
    sweep(Fault::PowerCut, 0);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_any_fault_at_every_call_of_a_migration_loses_nothing() {
    for seed in 1..5 {
        let faults = [Fault::PowerCut, Fault::Kill, Fault::Fail(EIO), Fault::Dead(EIO), Fault::Full];
        faults.into_iter().for_each(|fault| sweep(fault, seed * 1_001));
    }
}

/// Copies what `to` lacks of a service, and returns the size of the packs that this takes.
fn replicate(from: &Store, to: &Store, name: &str) -> u64 {
    let listed = from.snapshots(Some(&service(name))).unwrap();
    let manifests: Vec<Vec<u8>> = listed.iter().map(|info| from.manifest(info.id).unwrap().1).collect();
    let missing = to.packs_missing(&manifests).unwrap();
    for pack in &missing {
        let mut bytes = vec![0; pack.bytes as usize];
        from.read_pack(pack.id).unwrap().read_at(0, &mut bytes).unwrap();
        let mut receiver = to.receive_pack(pack.id, pack.bytes).unwrap();
        receiver.write(&bytes).unwrap();
        receiver.finish().unwrap();
    }
    to.import(&manifests).unwrap();
    missing.iter().map(|pack| pack.bytes).sum()
}

#[test]
fn migration_neither_rewrites_nor_resends_the_data() {
    let store = open_as(&Simulated::default(), StoreFormat::V1).unwrap();
    let before = fill(&store, 64);
    let replica = |key| {
        let disk = Simulated::default();
        let options =
            StoreOptions { key, create: true, disk: Arc::new(disk.clone()), ..StoreOptions::default() };
        (disk, Store::open_as(Path::new(ROOT), options, StoreFormat::V1).unwrap())
    };
    let replicas = [replica(KeySource::None), replica(KeySource::Given([3; 32]))];
    replicas.iter().for_each(|(_, replica)| assert!(replicate(&store, replica, "mail") > 64 * CHUNK as u64));
    let packs = store.packs_listed();
    migrate(&store).unwrap();
    before.check(&store, "after the migration");
    // Only the first chunk has changed since the base, and must be stored whole in the new one.
    let allowed = CHUNK as u64 + 10_000;
    let new: BTreeSet<_> = &store.packs_listed() - &packs;
    assert!(new.iter().map(|pack| store.pack_bytes(pack).unwrap()).sum::<u64>() < allowed);
    let base = store.resolve("mail@latest").unwrap();
    for (disk, replica) in &replicas {
        assert!(replicate(&store, replica, "mail") < allowed);
        assert_eq!((replica.format(), noted_version(disk)), (StoreFormat::V2, 2));
        replica.retire_superseded(base).unwrap();
        verify_good(replica);
        // Whatever the replica kept is enough to restore the service.
        let reader = open(&Simulated::default()).unwrap();
        replicate(replica, &reader, "mail");
        for (id, state) in &before.snapshots[..5] {
            assert!(restore(&reader, reader.resolve(&id.to_string()).unwrap()) == *state, "{id}");
        }
    }
}

#[test]
fn the_next_rebase_converts_a_generation_and_keeps_pins_and_branches() {
    let store = open_as(&Simulated::default(), StoreFormat::V1).unwrap();
    let before = fill(&store, 3);
    store.upgrade().unwrap();
    let mut state = before.snapshots[3].1.clone();
    state.get_mut("ram").unwrap()[2 * CHUNK] ^= 1;
    let pushed = push(&store, "mail", &state).snapshot;
    assert_eq!(format_of(&store, "mail@latest"), StoreFormat::V1, "a generation has one format");
    store.rebase(&service("mail"), None).unwrap();
    assert_eq!(format_of(&store, "mail@latest"), StoreFormat::V2);
    let by_id = |id: SnapshotId| restore(&store, store.resolve(&id.to_string()).unwrap());
    assert!(by_id(pushed) == state && by_id(before.branch) == before.snapshots[4].1);
    assert!(restore(&store, store.pins().unwrap()[0].snapshot.unwrap()) == before.pinned);
    verify_good(&store);
}

#[test]
fn another_process_follows_an_upgrade_and_one_of_an_older_release_prevents_it() {
    let disk = Simulated::default();
    let [one, other] = [1, 2].map(|process| open_as(&disk.process(process), StoreFormat::V1).unwrap());
    let state = regions(&[("ram", noise(1, 1_000))]);
    push(&one, "mail", &state);
    let older = Path::new(ROOT).join("processes/4711-0123456789abcdef");
    disk.create(&older).unwrap();
    let lock = disk.lock(&older).unwrap();
    let error = one.upgrade().unwrap_err();
    assert!(matches!(error, StoreFault::OlderProcess { process: Some(4_711), .. }), "{error:?}");
    assert_eq!((error.kind(), one.format(), noted_version(&disk)), (ErrorKind::Busy, StoreFormat::V1, 1));
    drop(lock);
    one.upgrade().unwrap();
    push(&other, "web", &state);
    assert_eq!((other.format(), format_of(&one, "web@latest")), (StoreFormat::V2, StoreFormat::V2));
}
