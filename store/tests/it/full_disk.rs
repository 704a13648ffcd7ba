//! On a full disk, existing data can be read and dropped, and operations that need space report that.

use std::path::Path;
use std::time::Duration;

use sustain_proto::PinName;
use sustain_store::disk::Disk;
use sustain_store::{ErrorKind, KeySource, NoProgress, RebaseOptions, Retention, Store, StoreOptions};

use crate::common::*;
use crate::retention::state;
use crate::simulated_disk::{Fault, Simulated};
use crate::world::open;

fn full() -> (Simulated, Vec<sustain_proto::SnapshotId>) {
    let disk = Simulated::default();
    let store = open(&disk).unwrap();
    let ids = (0..4).map(|number| push(&store, "mail", &state(number)).snapshot).collect();
    store.pin(store.resolve("mail@-2").unwrap(), &PinName::new("keep").unwrap()).unwrap();
    drop(store);
    disk.arm(1, Fault::Full, 0);
    (disk, ids)
}

/// Regression test: no command could open the store, because the process could not register.
#[test]
fn a_full_disk_is_readable_and_accepts_pushes_once_there_is_space() {
    let (disk, ids) = full();
    let store = open(&disk).unwrap();
    for (id, number) in ids.iter().zip(0..) {
        assert_eq!(restore(&store, *id), state(number));
    }
    verify_good(&store);
    assert_eq!(store.pins().unwrap().len(), 1);
    let error = try_push(&store, "mail", &state(9)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    store.unpin(&PinName::new("keep").unwrap()).unwrap();
    disk.disarm();
    // Pushes work again, in this process and in the next.
    let pushed = push(&store, "mail", &state(9));
    assert_eq!(restore(&store, pushed.snapshot), state(9));
    assert!(disk.list_all().iter().any(|path| path.parent().is_some_and(|dir| dir.ends_with("processes"))));
    drop(store);
    let store = open(&disk).unwrap();
    assert_eq!(store.pins().unwrap(), []);
    push(&store, "mail", &state(10));
    verify_good(&store);
}

/// A process registers as soon as there is space, whichever process freed it.
#[test]
fn an_unregistered_process_registers_as_soon_as_there_is_space() {
    let (disk, ids) = full();
    let store = open(&disk).unwrap();
    disk.disarm();
    let reader = store.open_snapshot(ids[1]).unwrap();
    let other = open(&disk.process(1)).unwrap();
    for number in 20..22 {
        push(&other, "mail", &regions(&[("ram", noise(number, 900_000)), ("device", noise(1, 9))]));
        other.rebase(&service("mail"), None).unwrap();
    }
    let mut chunk = vec![0; 65_536];
    for position in 0..20 {
        reader.read_chunk(&region("ram"), position, &mut chunk).unwrap();
        assert!(chunk == state(1)["ram"][position as usize * 65_536..][..65_536]);
    }
    drop(reader);
    verify_good(&store);
}

/// Other processes cannot see this reader's pins. The read must fail rather than return wrong data.
#[test]
fn removing_packs_under_an_unregistered_reader_does_not_damage_the_store() {
    let (disk, ids) = full();
    let store = open(&disk).unwrap();
    let reader = store.open_snapshot(ids[1]).unwrap();
    disk.disarm();
    let other = open(&disk.process(1)).unwrap();
    other.unpin(&PinName::new("keep").unwrap()).unwrap();
    for number in 20..22 {
        push(&other, "mail", &regions(&[("ram", noise(number, 900_000)), ("device", noise(1, 9))]));
        other.rebase(&service("mail"), None).unwrap();
    }
    let mut chunk = vec![0; 65_536];
    let error = (0..20).find_map(|at| reader.read_chunk(&region("ram"), at, &mut chunk).err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    assert_eq!(store.resolve("mail@latest").unwrap(), other.resolve("mail@latest").unwrap());
    verify_good(&store);
}

/// A node must register, so that a second node cannot open the same store.
#[test]
fn a_node_that_cannot_register_does_not_start() {
    let (disk, _) = full();
    let node = |process| {
        let disk = std::sync::Arc::new(disk.process(process));
        let options =
            StoreOptions { key: KeySource::Given([3; 32]), disk, node: true, ..StoreOptions::default() };
        Store::open(Path::new(crate::world::ROOT), options)
    };
    assert_eq!(node(1).unwrap_err().kind(), ErrorKind::NoSpace);
    disk.disarm();
    let one = node(1).unwrap();
    assert_eq!(node(2).unwrap_err().kind(), ErrorKind::Busy);
    drop(one);
}

/// Recovery on a full disk has changes to record and no space for them.
#[test]
fn recovery_on_a_full_disk_is_recorded_once_there_is_space() {
    let disk = Simulated::default();
    let store = open(&disk).unwrap();
    let ids: Vec<_> = (0..3).map(|number| push(&store, "mail", &state(number)).snapshot).collect();
    drop(store);
    let journal = disk.list_all().into_iter().find(|path| path.ends_with("journal")).unwrap();
    disk.remove(&journal).unwrap();
    disk.arm(1, Fault::Full, 0);
    let store = open(&disk).unwrap();
    assert!(store.opened().rebuilt.is_some());
    assert_eq!(restore(&store, ids[2]), state(2));
    assert_eq!(try_push(&store, "mail", &state(9)).unwrap_err().kind(), ErrorKind::NoSpace);
    disk.disarm();
    push(&store, "mail", &state(9));
    drop(store);
    let store = open(&disk).unwrap();
    assert_eq!(store.opened(), &sustain_store::OpenReport::default());
    for (id, number) in ids.iter().zip(0..) {
        assert_eq!(restore(&store, *id), state(number));
    }
    let options = RebaseOptions { retention: Retention::NOTHING, ..RebaseOptions::default() };
    let gc = store.prepare_gc(&service("mail"), options, &NoProgress).unwrap();
    gc.commit(Duration::ZERO).unwrap();
    verify_good(&store);
}
