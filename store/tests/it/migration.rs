//! Migration from format 1 to format 2 loses nothing, whenever it is interrupted, and neither rewrites nor resends the
//! data.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{
    Cut, FragmentId, NodeId, PackRef, PinName, SnapshotId, StoreFormat, Term, TermOrigin, VersionedManifest,
};
use sustain_store::disk::Disk;
use sustain_store::{
    Depth, ErrorKind, Fault as StoreFault, Generated, KeySource, NoProgress, PushLineage, PushRequest,
    RegionSource, Store, StoreOptions, VerifyOptions,
};

use crate::common::*;
use crate::fragments::{EncodedPack, cut, read};
use crate::simulated_disk::{Fault, Simulated};
use crate::world::{ROOT, open, open_as};

const CHUNK: usize = 65_536;
const EIO: i32 = 5;
/// Fills 131 packs of a format 2 base.
const LARGE: Generated = Generated { bytes: (131 * 2_048) << 16 };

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

type Outcome = Result<(), String>;

fn failed(error: impl std::error::Error) -> String {
    error_chain(&error)
}

fn migrate(store: &Store) -> Outcome {
    store.upgrade().map_err(failed)?;
    for name in store.services().unwrap() {
        store.upgrade_service(&name, &NoProgress).map_err(failed)?;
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
    // A format 1 store without keys has no note.
    let Ok(note) = disk.open(&Path::new(ROOT).join("key"), false) else { return 1 };
    note.read_at(0, &mut title).unwrap();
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

/// A fault at a call, and the seed that decides what it leaves behind.
#[derive(Debug, Clone, Copy)]
struct Interruption {
    fault: Fault,
    nth: u64,
    seed: u64,
}

impl Interruption {
    /// Runs `work`, closes the store, and may cut the power. Also returns whether the work reached the faulty call.
    fn of(self, disk: &Simulated, store: Store, work: impl Fn(&Store) -> Outcome) -> (Outcome, bool) {
        disk.arm(self.nth, self.fault, self.seed);
        let outcome = work(&store);
        let struck = disk.struck();
        assert!(struck || outcome.is_ok(), "{self:?}: {outcome:?}");
        disk.disarm();
        if self.fault == Fault::PowerCut || self.seed % 2 == 1 {
            disk.cut();
            drop(store);
            disk.restart(self.seed);
        }
        (outcome, struck)
    }
}

/// Returns whether the migration was long enough to trigger the fault.
fn interrupt(interruption: Interruption) -> bool {
    let (disk, context) = (Simulated::default(), format!("{interruption:?}"));
    let store = open_as(&disk.process(1), StoreFormat::V1).unwrap();
    let before = fill(&store, 1);
    let (outcome, struck) = interruption.of(&disk, store, migrate);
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

/// Interrupts at every call, until `run` says that there are no more. Returns their number.
fn sweep(fault: Fault, seed: u64, run: impl Fn(Interruption) -> bool) -> usize {
    let calls = (1..).take_while(|&nth| run(Interruption { fault, nth, seed: nth + seed })).count();
    assert!(calls > 15, "the migration made only {calls} calls");
    calls
}

#[test]
fn a_power_cut_at_every_call_of_a_migration_loses_nothing() {
    assert!(sweep(Fault::PowerCut, 0, interrupt) > 40);
}

#[test]
fn a_power_cut_at_every_call_loses_nothing_on_nodes_without_the_key() {
    let primary = Primary::new();
    sweep(Fault::PowerCut, 0, |interruption| primary.interrupt_replica(interruption));
    sweep(Fault::PowerCut, 0, |interruption| primary.interrupt_holder(interruption));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_any_fault_at_every_call_of_a_migration_loses_nothing() {
    let primary = Primary::new();
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Fail(EIO), Fault::Dead(EIO), Fault::Full] {
        for seed in (1..5).map(|seed| seed * 1_001) {
            sweep(fault, seed, interrupt);
            sweep(fault, seed, |interruption| primary.interrupt_replica(interruption));
            sweep(fault, seed, |interruption| primary.interrupt_holder(interruption));
        }
    }
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_power_cuts_in_a_migration_into_pages_lose_nothing() {
    let source = many_packs();
    // Each run builds the index of 16 GiB twice.
    let cuts = (1..).step_by(7).map(|nth| Interruption { fault: Fault::PowerCut, nth, seed: nth });
    assert!(cuts.take_while(|cut| interrupt_paged(&source, *cut)).count() > 4);
}

/// A format 1 base with more full packs than a format 2 manifest lists. Format 1 would close so many only for 2 GiB of
/// random data, so they are taken from a format 2 base with the same contents.
fn many_packs() -> Store {
    let [(one, old), (two, new)] = [StoreFormat::V1, StoreFormat::V2].map(|format| {
        let store = open_as(&Simulated::default(), format).unwrap();
        let mut pushing = begin(&store, "mail").unwrap();
        pushing.ingest_generated(&region("disk0"), LARGE, None).unwrap();
        let base = pushing.commit().unwrap().snapshot;
        (store, base)
    });
    let (source, mut base) = (open_as(&Simulated::default(), StoreFormat::V1).unwrap(), manifest(&one, old));
    let mut packs = two.packs_needed(new).unwrap();
    packs.retain(|pack| !manifest(&two, new).pages().contains(pack));
    packs.iter().for_each(|pack| copy_pack(&two, &source, pack).unwrap());
    // The last pack holds the index.
    let index = *base.packs.last().unwrap();
    copy_pack(&one, &source, &index).unwrap();
    base.common.packs = [packs, vec![index]].concat();
    source.import(&[base.encode().unwrap().1]).unwrap();
    source
}

/// Migrates a base whose packs move from its manifest into a page, and then drops the format 1 generation.
fn interrupt_paged(source: &Store, interruption: Interruption) -> bool {
    let (disk, old) = (Simulated::default(), source.resolve("mail@latest").unwrap());
    let store = open_as(&disk.process(1), StoreFormat::V1).unwrap();
    replicate(source, &store, "mail");
    let work = |store: &Store| {
        migrate(store)?;
        store.rebase(&service("mail"), None).map(drop).map_err(failed)
    };
    let (_, struck) = interruption.of(&disk, store, work);
    let store = open(&disk).unwrap();
    assert_eq!(store.opened().bad, [], "{interruption:?}");
    work(&store).unwrap();
    let base = store.resolve(&old.to_string()).unwrap();
    assert_eq!((manifest(&store, base).pages().len(), store.snapshots(None).unwrap().len()), (1, 1));
    let kept = store.packs_listed().intersection(&source.packs_listed()).count();
    assert!(kept >= 129, "{interruption:?}: only {kept} packs were kept");
    let packs = VerifyOptions { depth: Depth::Packs, ..VerifyOptions::default() };
    assert_eq!(store.verify_with(&packs, &NoProgress).unwrap().bad, [], "{interruption:?}");
    let (reader, mut found, mut expected) =
        (store.open_snapshot(base).unwrap(), vec![0; CHUNK], vec![0; CHUNK]);
    for position in (0..LARGE.bytes >> 16).step_by(1_999) {
        reader.read_chunk(&region("disk0"), position, &mut found).unwrap();
        LARGE.read_at(position << 16, &mut expected).unwrap();
        assert!(found == expected, "{interruption:?}: chunk {position}");
    }
    struck
}

fn copy_pack(from: &Store, to: &Store, pack: &PackRef) -> Outcome {
    let mut bytes = vec![0; pack.bytes as usize];
    from.read_pack(pack.id).unwrap().read_at(0, &mut bytes).unwrap();
    let mut receiver = to.receive_pack(pack.id, pack.bytes).map_err(failed)?;
    receiver.write(&bytes).map_err(failed)?;
    receiver.finish().map(drop).map_err(failed)
}

fn manifests_of(store: &Store, name: &str) -> Vec<Vec<u8>> {
    let listed = store.snapshots(Some(&service(name))).unwrap();
    listed.iter().map(|info| store.manifest(info.id).unwrap().1).collect()
}

/// Copies what `to` lacks of a service, and returns the size of the packs that this takes.
fn try_replicate(from: &Store, to: &Store, name: &str) -> Result<u64, String> {
    let manifests = manifests_of(from, name);
    let missing = to.packs_missing(&manifests).map_err(failed)?;
    missing.iter().try_for_each(|pack| copy_pack(from, to, pack))?;
    to.import(&manifests).map_err(failed)?;
    Ok(missing.iter().map(|pack| pack.bytes).sum())
}

fn replicate(from: &Store, to: &Store, name: &str) -> u64 {
    try_replicate(from, to, name).unwrap()
}

fn keyless(disk: Simulated) -> Store {
    let disk = Arc::new(disk);
    let options = StoreOptions { key: KeySource::None, create: true, disk, ..StoreOptions::default() };
    Store::open_as(Path::new(ROOT), options, StoreFormat::V1).unwrap()
}

/// A primary's store before and after a rebase into format 2, which other nodes follow.
struct Primary {
    old: Store,
    new: Store,
    /// The format 1 id of the newest snapshot, and its contents.
    newest: (SnapshotId, Regions),
    /// The packs that both stores list.
    shared: Vec<EncodedPack>,
}

impl Primary {
    fn new() -> Self {
        let [old, new] = [(); 2].map(|()| open_as(&Simulated::default(), StoreFormat::V1).unwrap());
        let mut state = regions(&[("ram", noise(1, 4 * CHUNK))]);
        push(&old, "mail", &state);
        state.get_mut("ram").unwrap()[0] ^= 1;
        let newest = (push(&old, "mail", &state).snapshot, state);
        replicate(&old, &new, "mail");
        new.upgrade().unwrap();
        new.rebase(&service("mail"), None).unwrap();
        let code = Cut { needed: 2, total: 3, extent_bytes: 8_192 };
        let shared = &old.packs_listed() & &new.packs_listed();
        let shared: Vec<_> = shared.into_iter().map(|pack| cut(&old, "mail", pack, code)).collect();
        assert!(!shared.is_empty() && format_of(&new, "mail@latest") == StoreFormat::V2);
        Self { old, new, newest, shared }
    }

    /// Interrupts a node that holds complete snapshots.
    fn interrupt_replica(&self, interruption: Interruption) -> bool {
        let (disk, base) = (Simulated::default(), self.new.resolve("mail@latest").unwrap());
        let replica = keyless(disk.process(1));
        replicate(&self.old, &replica, "mail");
        let follow = |replica: &Store| {
            let bytes = try_replicate(&self.new, replica, "mail")?;
            assert!(bytes < 2 * CHUNK as u64, "{interruption:?}: the data was sent again");
            replica.retire_superseded(base).map(drop).map_err(failed)
        };
        let (_, struck) = interruption.of(&disk, replica, follow);
        let (version, replica) = (noted_version(&disk), keyless(disk));
        assert_eq!(replica.opened().bad, [], "{interruption:?}");
        assert!(version == 2 || !replica.has_snapshot(&base), "{interruption:?}: the note must come first");
        let check = || {
            let reader = open(&Simulated::default()).unwrap();
            replicate(&replica, &reader, "mail");
            let id = reader.resolve(&self.newest.0.to_string()).unwrap();
            assert!(restore(&reader, id) == self.newest.1, "{interruption:?}");
        };
        check();
        follow(&replica).unwrap();
        assert_eq!(replica.packs_listed(), self.new.packs_listed(), "{interruption:?}");
        check();
        struck
    }

    /// Interrupts a node that holds only fragments, which the format 2 base takes over.
    fn interrupt_holder(&self, interruption: Interruption) -> bool {
        let disk = Simulated::default();
        let holder = keyless(disk.process(1));
        let fragments = holder.fragments().unwrap();
        let old = fragments.keep_manifests(&manifests_of(&self.old, "mail")).unwrap().into_iter().collect();
        for coded in &self.shared {
            fragments.sync(&[fragments.put(&coded.sheet, 2, &coded.fragments[2]).unwrap()]).unwrap();
        }
        drop(fragments);
        let follow = |holder: &Store| {
            let fragments = holder.fragments().map_err(failed)?;
            fragments.keep_manifests(&manifests_of(&self.new, "mail")).map_err(failed)?;
            fragments.release(&old).map(drop).map_err(failed)
        };
        let (_, struck) = interruption.of(&disk, holder, follow);
        let (version, holder) = (noted_version(&disk), keyless(disk));
        let fragments = holder.fragments().unwrap();
        let is_old = fragments.manifests(&service("mail")).iter().all(|kept| old.contains(&kept.id));
        assert!(version == 2 || is_old, "{interruption:?}: the note must come first");
        fragments.sweep().unwrap();
        follow(&holder).unwrap();
        for coded in &self.shared {
            let fragment = read(&fragments, &coded.sheet.sheet.fragments[2]);
            assert!(fragment.is_ok_and(|bytes| bytes == coded.fragments[2]), "{interruption:?}");
        }
        struck
    }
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

/// A node upgrades its store before it starts, and only a running node can free space.
#[test]
fn a_store_on_a_full_disk_is_upgraded_with_its_reserve() {
    const ENOSPC: i32 = 28;
    let is_struck = |nth: &u64| {
        let disk = Simulated::default();
        let store = open_as(&disk, StoreFormat::V1).unwrap();
        let before = fill(&store, 1);
        disk.arm(*nth, Fault::Fail(ENOSPC), *nth);
        store.upgrade().unwrap_or_else(|error| panic!("call {nth}: {error}"));
        let is_struck = disk.struck();
        disk.disarm();
        assert_eq!(store.format(), StoreFormat::V2);
        before.check(&store, &format!("call {nth}"));
        is_struck
    };
    assert!((1..).take_while(is_struck).count() > 5);
}
