//! Double faults: the journal is lost together with something else. Data that may come back is kept until the user
//! declares it lost.

use std::fs;
use std::path::{Path, PathBuf};

use sustain_proto::SnapshotId;
use sustain_store::{
    ErrorKind, NoProgress, RebaseOptions, Retention, Scope, Store, StoreOptions, VerifyOptions,
};

use crate::common::*;
use crate::retention::state;
use crate::simulated_disk::{Fault, Simulated};

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

fn open(dir: &Path) -> Store {
    Store::open(dir, StoreOptions::default()).unwrap()
}

fn manifest(dir: &Path, id: SnapshotId) -> PathBuf {
    dir.join("manifests").join(format!("{id}.manifest"))
}

/// Collects unlisted packs, and then a service with the strictest retention.
fn collect(store: &Store, name: &str) {
    store.remove_unlisted(false).unwrap();
    let options = RebaseOptions { retention: Retention::NOTHING, ..RebaseOptions::default() };
    let prepared = store.prepare_gc(&service(name), options, &NoProgress).unwrap();
    prepared.commit(std::time::Duration::ZERO).unwrap();
}

/// Regression test: collecting another service removed the base's packs, which nothing listed any more.
#[test]
fn a_base_that_is_lost_with_the_journal_keeps_its_packs_until_it_is_put_back() {
    for is_damaged in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
        for number in 1..4 {
            push(&store, "web", &state(number));
        }
        drop(store);
        let base = manifest(dir.path(), ids[0]);
        let good = fs::read(&base).unwrap();
        fs::remove_file(dir.path().join("journal")).unwrap();
        if is_damaged {
            fs::write(&base, b"none").unwrap()
        } else {
            fs::remove_file(&base).unwrap()
        }
        for _ in 0..3 {
            let store = open(dir.path());
            assert!(store.opened().bad.iter().any(|bad| bad.path == base), "{:?}", store.opened());
            assert!(store.remove_unlisted(false).unwrap().uncertain);
            if !is_damaged {
                // The lost base's service is known from its delta.
                collect(&store, "web");
            }
            assert!(try_restore(&store, ids[1]).is_err());
        }
        fs::write(&base, good).unwrap();
        let store = open(dir.path());
        assert_eq!(store.opened().bad, []);
        for (id, number) in ids.into_iter().zip(1..) {
            assert_eq!(restore(&store, id), state(number), "damaged: {is_damaged}");
        }
        verify_good(&store);
    }
}

/// Regression test: the base was reported as not found, and verifying a delta blamed the delta's intact manifest.
#[test]
fn a_lost_base_is_reported_as_damage_for_itself_and_its_deltas() {
    for (is_damaged, is_journal_lost) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        let [base, delta] = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
        drop(store);
        let path = manifest(dir.path(), base);
        fs::remove_file(&path).unwrap();
        if is_damaged {
            fs::write(&path, b"none").unwrap();
        }
        if is_journal_lost {
            fs::remove_file(dir.path().join("journal")).unwrap();
        }
        let store = open(dir.path());
        let failures = [
            store.resolve(&base.to_string()).map(drop),
            store.resolve(&base.to_string()[..12]).map(drop),
            store.open_snapshot(delta).map(drop),
            store.packs_needed(delta).map(drop),
        ];
        for failure in failures {
            let error = failure.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
            assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        }
        assert_eq!(store.resolve(&delta.to_string()).unwrap(), delta);
        assert_eq!(store.resolve(&"ab".repeat(32)).unwrap_err().kind(), ErrorKind::NotFound);
        let options = VerifyOptions { scope: Scope::Snapshot(delta), ..VerifyOptions::default() };
        let bad = store.verify_with(&options, &NoProgress).unwrap().bad;
        let bad: Vec<_> = bad.into_iter().map(|bad| bad.path).collect();
        assert_eq!(bad, [path]);
    }
}

/// Removes a manifest, and returns a function that restores it.
fn take(dir: &Path, id: SnapshotId) -> impl FnOnce() + use<> {
    let path = manifest(dir, id);
    let good = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    move || fs::write(&path, good).unwrap()
}

fn packs_on_disk(dir: &Path) -> usize {
    files(&dir.join("packs")).len()
}

/// Regression test: the next command, even `log`, treated the store as new and removed all its packs as leftovers.
#[test]
fn packs_without_journal_and_manifests_stay_until_these_are_put_back() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
    drop(store);
    let before = packs_on_disk(dir.path());
    let back = ids.map(|id| take(dir.path(), id));
    fs::remove_file(dir.path().join("journal")).unwrap();
    for _ in 0..3 {
        assert_eq!(open(dir.path()).snapshots(None).unwrap(), []);
        assert_eq!(packs_on_disk(dir.path()), before);
    }
    for back in back {
        back();
        drop(open(dir.path()));
    }
    let store = open(dir.path());
    for (id, number) in ids.into_iter().zip(1..) {
        assert_eq!(restore(&store, id), state(number));
    }
    verify_good(&store);
}

/// Regression test: once the manifest known to be missing was back, the packs of the other one were removed.
#[test]
fn several_manifests_lost_with_the_journal_all_keep_their_packs() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let mail = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
    let web = [1, 2].map(|number| push(&store, "web", &state(number)).snapshot);
    drop(store);
    fs::remove_file(dir.path().join("journal")).unwrap();
    // A base that its delta names, and a delta that nothing names.
    for back in [take(dir.path(), mail[0]), take(dir.path(), web[1])] {
        drop(open(dir.path()));
        back();
        drop(open(dir.path()));
    }
    let store = open(dir.path());
    for ids in [mail, web] {
        for (id, number) in ids.into_iter().zip(1..) {
            assert_eq!(restore(&store, id), state(number));
        }
    }
    verify_good(&store);
}

/// Regression test: the delta was removed as the leftover of an interrupted import, making its parent the newest.
#[test]
fn a_delta_that_is_put_back_before_its_base_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
    push(&store, "web", &state(1));
    drop(store);
    let [base, delta] = ids.map(|id| take(dir.path(), id));
    fs::remove_file(dir.path().join("journal")).unwrap();
    drop(open(dir.path()));
    delta();
    let store = open(dir.path());
    assert!(store.opened().bad.iter().any(|bad| bad.path == manifest(dir.path(), ids[0])));
    assert!(try_restore(&store, ids[1]).is_err());
    drop(store);
    base();
    let store = open(dir.path());
    assert_eq!(store.resolve("mail@latest").unwrap(), ids[1]);
    assert_eq!(restore(&store, ids[1]), state(2));
    verify_good(&store);
}

/// Regression test: the next push reused its sequence number, so the restored manifest was removed as a failed push.
#[test]
fn a_damaged_manifest_that_is_put_back_after_the_next_push_counts_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
    drop(store);
    let path = manifest(dir.path(), ids[1]);
    let good = fs::read(&path).unwrap();
    fs::remove_file(dir.path().join("journal")).unwrap();
    fs::write(&path, b"none").unwrap();
    drop(open(dir.path()));
    let store = open(dir.path());
    let next = push(&store, "mail", &state(3)).snapshot;
    drop(store);
    fs::write(&path, good).unwrap();
    let store = open(dir.path());
    assert_eq!(store.opened().bad, []);
    for (id, number) in ids.into_iter().chain([next]).zip(1..) {
        assert_eq!(restore(&store, id), state(number));
    }
    assert_eq!(store.resolve("mail@latest").unwrap(), next, "the last push must be the newest");
    verify_good(&store);
}

/// Regression test: a process tried to read the lost manifest after every commit of another one, and failed each
/// time.
#[test]
fn a_lost_manifest_does_not_block_processes_that_opened_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
    push(&store, "web", &state(1));
    drop(store);
    let path = manifest(dir.path(), ids[1]);
    let good = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    let (one, other) = (open(dir.path()), open(dir.path()));
    for number in 4..6 {
        let pushed = [&one, &other].map(|store| push(store, "web", &state(number)).snapshot);
        assert_eq!(restore(&one, pushed[1]), state(number));
        assert_eq!(restore(&other, pushed[0]), state(number));
    }
    fs::write(&path, good).unwrap();
    push(&one, "web", &state(7));
    assert_eq!(restore(&other, ids[1]), state(2), "the restored manifest must be visible");
}

/// Regression test: after a call failed during a journal rebuild, the next journal listed everything as dropped.
#[test]
fn a_disk_failure_during_a_journal_rebuild_loses_nothing() {
    for error in [EIO, ENOSPC] {
        let mut calls = 1;
        loop {
            let disk = Simulated::default();
            let store = crate::world::open(&disk).unwrap();
            let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
            drop(store);
            let journal = disk.list_all().into_iter().find(|path| path.ends_with("journal")).unwrap();
            sustain_store::disk::Disk::remove(&disk, &journal).unwrap();
            disk.arm(calls, Fault::Fail(error), calls);
            drop(crate::world::open(&disk));
            let struck = disk.struck();
            disk.disarm();
            for _ in 0..2 {
                let store = crate::world::open(&disk).unwrap();
                for (id, number) in ids.into_iter().zip(1..) {
                    assert_eq!(restore(&store, id), state(number), "error {error} at call {calls}");
                }
            }
            if !struck {
                break;
            }
            calls += 1;
        }
        assert!(calls > 5, "{calls}");
    }
}

/// Only the user can declare that a lost manifest will not come back.
#[test]
fn lost_snapshots_are_dropped_only_on_request() {
    for is_damaged in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        let ids = [1, 2].map(|number| push(&store, "mail", &state(number)).snapshot);
        push(&store, "web", &state(1));
        drop(store);
        fs::remove_file(dir.path().join("journal")).unwrap();
        let base = manifest(dir.path(), ids[0]);
        let good = fs::read(&base).unwrap();
        if is_damaged {
            fs::write(&base, b"none").unwrap()
        } else {
            fs::remove_file(&base).unwrap()
        }
        let store = open(dir.path());
        assert_eq!(store.resolve("mail@latest").unwrap_err().kind(), ErrorKind::Corrupt);
        assert_eq!(
            restore(&store, store.resolve("web@latest").unwrap()),
            state(1),
            "the lost manifest does not belong to web"
        );
        assert_eq!(store.forget_lost(true).unwrap(), ids.into());
        assert_eq!(store.forget_lost(false).unwrap(), ids.into());
        drop(store);
        let store = open(dir.path());
        assert_eq!(store.opened().bad, []);
        // Without the journal, other losses are unknown, so packs are removed only by an explicit collection.
        store.remove_unlisted(false).unwrap();
        assert_eq!(packs_on_disk(dir.path()), 1);
        push(&store, "mail", &state(3));
        assert_eq!(store.snapshots(Some(&service("mail"))).unwrap().len(), 1);
        verify_good(&store);
        drop(store);
        // Once forgotten, the manifest is treated like any other unknown file.
        fs::write(&base, &good).unwrap();
        drop(open(dir.path()));
    }
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let id = push(&store, "mail", &state(1)).snapshot;
    drop(store);
    let good = fs::read(manifest(dir.path(), id)).unwrap();
    fs::remove_file(manifest(dir.path(), id)).unwrap();
    let store = open(dir.path());
    fs::write(manifest(dir.path(), id), good).unwrap();
    assert!(store.forget_lost(false).unwrap().is_empty(), "the manifest has been restored");
    drop(store);
    assert_eq!(restore(&open(dir.path()), id), state(1));
}
