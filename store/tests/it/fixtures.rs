//! Stores that earlier builds wrote: the format 1 fixture can be migrated, and the format 2 fixture stays readable.
//!
//! `make fixture` writes the format 2 fixture if it is missing.

use std::fs;
use std::path::{Path, PathBuf};

use sustain_proto::{PinName, StoreFormat, VersionedManifest};
use sustain_store::{Generated, KeySource, NoProgress, RegionSource, Store, StoreOptions, fuzzing};

use crate::common::*;
use crate::format::{copy, push_at, states, writes};

/// With eight chunks in each, more packs than a manifest lists.
const DISK: Generated = Generated { bytes: 8 * 130 * 65_536 };

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(name)
}

fn open(dir: &Path) -> Store {
    let key = KeySource::Given(fuzzing::SECRET);
    Store::open(dir, StoreOptions { key, create: true, ..StoreOptions::default() }).unwrap()
}

fn newest(store: &Store, selector: &str) -> VersionedManifest {
    VersionedManifest::decode(&store.manifest(store.resolve(selector).unwrap()).unwrap().1).unwrap().1
}

#[test]
fn the_format_1_fixture_is_migrated() {
    let dir = tempfile::tempdir().unwrap();
    copy(&fixture("store-v1"), dir.path());
    let (store, packs) = (open(dir.path()), files(&dir.path().join("packs")));
    assert_eq!(store.format(), StoreFormat::V1, "opening a store must not upgrade it");
    let before = store.snapshots(None).unwrap();
    store.upgrade().unwrap();
    store.upgrade_service(&service("mail"), &NoProgress).unwrap().unwrap();
    drop(store);
    let store = open(dir.path());
    assert_eq!((store.format(), newest(&store, "mail@latest").format()), (StoreFormat::V2, StoreFormat::V2));
    for (info, state) in before.iter().zip(states()) {
        assert_eq!(
            restore(&store, store.resolve(&info.id.to_string()).unwrap()),
            state,
            "number {}",
            info.seq
        );
    }
    assert!(
        packs[..].iter().filter(|pack| !pack.exists()).count() <= 1,
        "only the newest delta may be replaced"
    );
    verify_good(&store);
    let mut next = states().pop().unwrap();
    next.get_mut("ram").unwrap()[3] ^= 1;
    push_at(&store, "mail", &next, 1_767_225_600_009);
    let base = store.rebase(&service("mail"), None).unwrap().base;
    assert_eq!(restore(&store, base), next);
    assert_eq!(restore(&store, store.pins().unwrap()[0].snapshot.unwrap()), states()[1]);
    verify_good(&store);
}

/// A rebased base with a pinned older snapshot and two deltas, and a second service whose base has a page.
fn build(dir: &Path) {
    let store = open(dir);
    for (number, state) in (0..).zip(states()) {
        let snapshot = push_at(&store, "mail", &state, 1_767_225_600_000 + number).snapshot;
        match number {
            0 => drop(store.pin(snapshot, &PinName::new("kept").unwrap()).unwrap()),
            1 => drop(store.rebase(&service("mail"), None).unwrap()),
            _ => {}
        }
    }
    let mut push = begin(&store, "shop").unwrap();
    push.ingest_generated(&region("disk0"), DISK, Some(8)).unwrap();
    push.commit().unwrap();
    drop(store);
    // Neither is part of the frozen format.
    ["journal", "reserve"].into_iter().for_each(|name| fs::remove_file(dir.join(name)).unwrap());
}

/// Format 2 is frozen: a failure here means that the change needs a new format.
#[test]
fn the_format_2_fixture_is_read() {
    let fixture = fixture("store-v2");
    if writes() && !fixture.exists() {
        let dir = tempfile::tempdir().unwrap();
        build(dir.path());
        copy(dir.path(), &fixture);
    }
    let dir = tempfile::tempdir().unwrap();
    copy(&fixture, dir.path());
    let store = open(dir.path());
    assert_eq!((store.format(), &store.opened().bad), (StoreFormat::V2, &Vec::new()));
    let listed = store.snapshots(Some(&service("mail"))).unwrap();
    assert_eq!(listed.iter().map(|info| restore(&store, info.id)).collect::<Vec<_>>(), states());
    assert_eq!(store.pins().unwrap()[0].snapshot, Some(listed[0].id));
    assert_eq!(newest(&store, "shop@latest").pages().len(), 1);
    verify_good(&store);
    let reader = store.open_snapshot(store.resolve("shop@latest").unwrap()).unwrap();
    for position in [0, 500, 1_039] {
        let (mut found, mut expected) = (vec![0; 65_536], vec![0; 65_536]);
        reader.read_chunk(&region("disk0"), position, &mut found).unwrap();
        DISK.read_at(position * 65_536, &mut expected).unwrap();
        assert!(found == expected, "chunk {position}");
    }
    let mut next = states().pop().unwrap();
    next.get_mut("ram").unwrap()[3] ^= 1;
    push_at(&store, "mail", &next, 1_767_225_600_009);
    assert_eq!(restore(&store, store.rebase(&service("mail"), None).unwrap().base), next);
}
