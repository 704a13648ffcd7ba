//! Unexpected files in a store's directory are reported, ignored, or repaired where that is safe.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, mknodat};
use sustain_store::{ErrorKind, NoProgress, Store, StoreOptions};

use crate::common::*;
use crate::retention::state;

fn open(dir: &Path) -> Store {
    Store::open(dir, StoreOptions::default()).unwrap()
}

/// Regression test: the directories could not be removed as files, and every command failed.
#[test]
fn nested_temporary_directories_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let id = push(&store, "mail", &state(1)).snapshot;
    drop(store);
    let nested = dir.path().join("tmp/1-0011223344556677/one/two");
    fs::create_dir_all(&nested).unwrap();
    fs::write(nested.join("file"), b"half").unwrap();
    symlink("loop", dir.path().join("tmp/loop")).unwrap();
    symlink("loop", dir.path().join("processes/loop")).unwrap();
    let store = open(dir.path());
    assert_eq!(restore(&store, id), state(1));
    assert!(!dir.path().join("tmp/1-0011223344556677").exists());
    push(&store, "mail", &state(2));
    verify_good(&store);
}

/// Regression test: the store could not be opened, because the quarantine directory could not be listed.
#[test]
fn a_file_in_place_of_an_optional_directory_is_reported_and_ignored() {
    for name in ["aside", "pins"] {
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        let id = push(&store, "mail", &state(1)).snapshot;
        drop(store);
        let stray = dir.path().join(name);
        fs::write(&stray, b"what?").unwrap();
        let store = open(dir.path());
        assert_eq!(restore(&store, id), state(1));
        push(&store, "mail", &state(2));
        let bad = store.verify(&NoProgress).unwrap().bad;
        assert!(
            bad.iter().any(|bad| bad.path == stray && bad.reason.contains("not a directory")),
            "{name}: {bad:?}"
        );
        assert_eq!(
            store.rebase(&service("mail"), None).is_ok(),
            name == "aside",
            "unreadable pins must block a rebase"
        );
        assert!(stray.exists());
        drop(store);
        fs::remove_file(&stray).unwrap();
        verify_good(&open(dir.path()));
    }
    for name in ["packs", "manifests", "tmp", "processes", "keys"] {
        let dir = tempfile::tempdir().unwrap();
        drop(create(dir.path()));
        let stray = dir.path().join(name);
        let _ = fs::remove_dir(&stray);
        fs::write(&stray, b"what?").unwrap();
        let error = Store::open(dir.path(), StoreOptions::default()).unwrap_err();
        assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains(name), "{name}: {error:?}");
    }
}

/// Regression test: a restore reported a disk failure, and verification aborted.
#[test]
fn a_loop_of_links_in_place_of_a_file_is_damage_to_that_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let [mail, web] = ["mail", "web"].map(|name| push(&store, name, &state(1)));
    drop(store);
    let id = mail.packs[0].id.to_string();
    let pack = dir.path().join("packs").join(&id[..2]).join(format!("{id}.pack"));
    let good = fs::read(&pack).unwrap();
    fs::remove_file(&pack).unwrap();
    symlink(pack.file_name().unwrap(), &pack).unwrap();
    let store = open(dir.path());
    assert_eq!(try_restore(&store, mail.snapshot).unwrap_err().kind(), ErrorKind::Corrupt);
    let bad = store.verify(&NoProgress).unwrap().bad;
    assert!(bad.len() == 1 && bad[0].path == pack, "{bad:?}");
    assert_eq!(restore(&store, web.snapshot), state(1));
    push(&store, "mail", &state(2));
    drop(store);
    let _ = fs::remove_file(&pack);
    fs::write(&pack, &good).unwrap();
    let store = open(dir.path());
    assert_eq!(restore(&store, mail.snapshot), state(1));
    verify_good(&store);
    drop(store);
    // The same holds for a key file, a manifest and the journal.
    let manifest = dir.path().join("manifests").join(format!("{}.manifest", mail.snapshot));
    for path in [dir.path().join("keys/mail"), manifest] {
        let good = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        symlink(path.file_name().unwrap(), &path).unwrap();
        let store = open(dir.path());
        assert_eq!(restore(&store, web.snapshot), state(1));
        assert!(
            store.verify(&NoProgress).unwrap().bad.iter().any(|bad| bad.path == path),
            "{}",
            path.display()
        );
        drop(store);
        fs::remove_file(&path).unwrap();
        fs::write(&path, good).unwrap();
    }
    fs::remove_file(dir.path().join("journal")).unwrap();
    symlink("journal", dir.path().join("journal")).unwrap();
    let error = Store::open(dir.path(), StoreOptions::default()).unwrap_err();
    assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains("journal"), "{error:?}");
}

/// Regression test: every command blocked forever on a pipe, and failed at once on a socket.
#[test]
fn pipes_and_sockets_in_place_of_files_are_damage_and_do_not_block() {
    for kind in [FileType::Fifo, FileType::Socket] {
        let make = |path: &Path| mknodat(CWD, path, kind, Mode::RWXU, 0).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        let [mail, web] = ["mail", "web"].map(|name| push(&store, name, &state(1)));
        drop(store);
        for name in ["processes/stray", "processes/node-1-0011223344556677", "tmp/stray"] {
            make(&dir.path().join(name));
        }
        let pack = mail.packs[0].id.to_string();
        let paths = [
            format!("packs/{}/{pack}.pack", &pack[..2]),
            "keys/mail".to_owned(),
            format!("manifests/{}.manifest", mail.snapshot),
        ];
        for path in paths.map(|name| dir.path().join(name)) {
            let good = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            make(&path);
            let store = open(dir.path());
            assert_eq!(restore(&store, web.snapshot), state(1));
            push(&store, "web", &state(1));
            assert!(try_restore(&store, mail.snapshot).is_err());
            let bad = store.verify(&NoProgress).unwrap().bad;
            // Compare file names, because packs are quarantined.
            let is_named = bad.iter().any(|bad| bad.path.file_name() == path.file_name());
            assert!(is_named, "{kind:?} at {}: {bad:?}", path.display());
            drop(store);
            let _ = fs::remove_file(&path);
            fs::write(&path, good).unwrap();
            assert_eq!(restore(&open(dir.path()), mail.snapshot), state(1));
        }
        let journal = dir.path().join("journal");
        fs::remove_file(&journal).unwrap();
        make(&journal);
        let error = Store::open(dir.path(), StoreOptions::default()).unwrap_err();
        assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains("journal"), "{error:?}");
    }
}

/// Regression test: a reserve that a power cut had emptied still counted as reserved space.
#[test]
fn the_next_open_replaces_a_short_reserve() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(dir.path()));
    let reserve = dir.path().join("reserve");
    let whole = fs::metadata(&reserve).unwrap().len();
    for bytes in [0, whole - 1] {
        fs::write(&reserve, vec![1; bytes as usize]).unwrap();
        drop(open(dir.path()));
        assert_eq!(fs::metadata(&reserve).unwrap().len(), whole);
    }
    let good = fs::read(&reserve).unwrap();
    drop(open(dir.path()));
    assert_eq!(fs::read(&reserve).unwrap(), good, "a complete reserve must be left unchanged");
    let other = dir.path().join("tmp/other");
    fs::remove_file(&reserve).unwrap();
    fs::write(&other, b"somebody's").unwrap();
    symlink(&other, &reserve).unwrap();
    drop(open(dir.path()));
    assert_eq!(
        fs::symlink_metadata(&reserve).unwrap().len(),
        whole,
        "the link must be replaced, not written through"
    );
}

/// Regression test: a caller asked other nodes for a pack that nothing needs.
#[test]
fn a_pack_that_no_snapshot_lists_is_not_lacking() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let dropped = push(&store, "mail", &state(1)).packs[0];
    push(&store, "mail", &regions(&[("ram", noise(5, 900_000)), ("device", noise(1, 9))]));
    assert!(!store.set_aside_if_damaged(dropped.id).unwrap(), "the pack is present and intact");
    store.rebase(&service("mail"), None).unwrap();
    assert!(!store.has_pack(&dropped.id));
    assert!(!store.set_aside_if_damaged(dropped.id).unwrap());
}

/// Regression test: a leftover pack that was kept because of a damaged manifest counted as received from then on, and
/// nodes keep received packs.
#[test]
fn a_pack_in_doubt_is_removed_once_all_manifests_are_readable() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let id = push(&store, "mail", &state(1)).snapshot;
    drop(store);
    let manifest = dir.path().join("manifests").join(format!("{id}.manifest"));
    let good = fs::read(&manifest).unwrap();
    let stray = dir.path().join("packs/ab").join(format!("{}.pack", "ab".repeat(32)));
    fs::create_dir_all(stray.parent().unwrap()).unwrap();
    fs::write(&stray, noise(1, 900)).unwrap();
    fs::write(&manifest, b"none").unwrap();
    for _ in 0..2 {
        drop(open(dir.path()));
        assert!(stray.exists(), "the damaged manifest may list the pack");
    }
    fs::write(&manifest, good).unwrap();
    let store = open(dir.path());
    assert!(!stray.exists());
    assert_eq!(restore(&store, id), state(1));
    verify_good(&store);
}
