//! Receiving packs group by group: in any order, with interruptions, and with wrong data.

use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{GroupList, PackId, PackRef, SnapshotId, group_value};
use sustain_store::{ErrorKind, Received, Store};

use crate::common::*;
use crate::replication::{copy_pack, open};
use crate::simulated_disk::{Fault, Simulated};
use crate::world;

const GROUP: usize = GROUP_BYTES as usize;

/// Computes a pack's group list from its bytes.
pub(crate) fn listed(id: PackId, bytes: &[u8]) -> (PackRef, GroupList) {
    let values =
        bytes.chunks(GROUP).enumerate().map(|(number, group)| group_value((number * GROUP) as u64, group));
    let list = GroupList::check(*id.as_bytes(), bytes.len() as u64, values.collect()).unwrap();
    (PackRef { id, bytes: bytes.len() as u64 }, list)
}

pub(crate) fn bytes_of(store: &Store, id: PackId) -> Vec<u8> {
    let reader = store.read_pack(id).unwrap();
    let mut bytes = vec![0; reader.len() as usize];
    reader.read_at(0, &mut bytes).unwrap();
    bytes
}

/// A remote store with a snapshot of 40 groups, and its largest pack.
struct Source {
    _dir: tempfile::TempDir,
    store: Store,
    id: SnapshotId,
    content: Regions,
    pack: PackRef,
    list: GroupList,
    bytes: Vec<u8>,
}

impl Source {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        let content = regions(&[("ram", noise(1, 40 * GROUP))]);
        let id = push(&store, "mail", &content).snapshot;
        let pack = store.packs_needed(id).unwrap().into_iter().max_by_key(|pack| pack.bytes).unwrap();
        let bytes = bytes_of(&store, pack.id);
        let (pack, list) = listed(pack.id, &bytes);
        Self { _dir: dir, store, id, content, pack, list, bytes }
    }

    fn group(&self, number: usize) -> &[u8] {
        &self.bytes[number * GROUP..self.bytes.len().min((number + 1) * GROUP)]
    }

    /// Imports the snapshot into a store that has the largest pack, and checks it.
    fn arrives(&self, to: &Store) {
        let manifests = self.store.manifests_for(self.id).unwrap();
        for id in to.packs_lacking(&manifests).unwrap() {
            assert_ne!(id, self.pack.id);
            copy_pack(&self.store, to, id);
        }
        to.import(&manifests).unwrap();
        assert_eq!(restore(to, self.id), self.content);
        verify_good(to);
    }
}

fn incoming(dir: &tempfile::TempDir) -> Vec<PathBuf> {
    files(dir.path()).into_iter().filter(|path| path.starts_with(dir.path().join("incoming"))).collect()
}

#[test]
fn groups_arrive_in_any_order_from_several_threads() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    let to = open(&dir);
    assert_eq!(source.store.pack_groups(source.pack.id).unwrap().len(), source.list.count());
    let receiver = to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    let news = std::sync::atomic::AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for thread in 0..3 {
            let (receiver, source, news) = (&receiver, &source, &news);
            scope.spawn(move || {
                let count = source.list.count();
                for step in 0..count {
                    let number = (step * 7 + thread * 13) % count;
                    if receiver.write(number, source.group(number)).unwrap() == Received::New {
                        news.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                    }
                }
            });
        }
    });
    assert_eq!(news.into_inner(), source.list.count(), "each group must be new exactly once");
    assert!(receiver.is_whole());
    to.keep_received(&[receiver]).unwrap();
    source.arrives(&to);
    assert_eq!(incoming(&dir), Vec::<PathBuf>::new());
}

#[test]
fn intact_groups_survive_a_restart() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    let to = open(&dir);
    let receiver = to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    for number in [0, 1, 5, 20] {
        assert_eq!(receiver.write(number, source.group(number)).unwrap(), Received::New);
    }
    drop((receiver, to));
    let [path] = incoming(&dir).try_into().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[5 * GROUP + 77] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let to = open(&dir);
    let receiver = to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    let here: Vec<usize> =
        receiver.here().into_iter().enumerate().filter(|(_, here)| *here).map(|(n, _)| n).collect();
    assert_eq!(here, [0, 1, 20]);
    for number in 0..source.list.count() {
        let expected = if here.contains(&number) { Received::Known } else { Received::New };
        assert_eq!(receiver.write(number, source.group(number)).unwrap(), expected);
    }
    to.keep_received(&[receiver]).unwrap();
    source.arrives(&to);
}

/// Regression test: while the first caller verified the existing file, the second used another file and downloaded
/// everything again.
#[test]
fn concurrent_receivers_share_earlier_groups() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    for round in 0..50 {
        let to = open(&dir);
        let begin = || to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
        let (one, other) = std::thread::scope(|scope| {
            let other = scope.spawn(begin);
            (begin(), other.join().unwrap())
        });
        assert!(Arc::ptr_eq(&one, &other), "round {round}");
        assert_eq!(one.here().iter().filter(|here| **here).count(), usize::from(round > 0) * 30);
        (0..30).for_each(|group| _ = one.write(group, source.group(group)).unwrap());
    }
}

/// Regression test: between its rename and its commit, a pack was neither stored nor incoming, so a new receiver
/// downloaded all of it again.
#[test]
fn a_new_receiver_finds_a_pack_that_is_being_committed() {
    let source = Source::new();
    for round in 0..20 {
        let dir = tempfile::tempdir().unwrap();
        let to = open(&dir);
        let begin = || to.receive_groups(source.pack, source.list.clone()).unwrap();
        let receiver = begin().unwrap();
        (0..source.list.count()).for_each(|group| _ = receiver.write(group, source.group(group)).unwrap());
        std::thread::scope(|scope| {
            let naming = scope.spawn(|| to.keep_received(&[receiver]).unwrap());
            while let Some(found) = begin() {
                assert!(found.is_whole(), "round {round}");
            }
            naming.join().unwrap();
        });
        assert!(to.has_pack(&source.pack.id));
        assert_eq!(incoming(&dir), Vec::<PathBuf>::new());
    }
}

#[test]
fn wrong_groups_and_incomplete_packs_are_refused() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    let to = open(&dir);
    let receiver = to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    assert_eq!(receiver.write(1, source.group(0)).unwrap(), Received::Wrong);
    assert_eq!(receiver.write(0, &source.group(0)[1..]).unwrap(), Received::Wrong);
    assert_eq!(receiver.write(source.list.count(), &[]).unwrap(), Received::Wrong);
    assert!(receiver.here().iter().all(|here| !here));
    assert_eq!(to.keep_received(&[receiver]).unwrap_err().kind(), ErrorKind::Corrupt);
    assert!(!to.has_pack(&source.pack.id));
    let large = PackRef { bytes: source.pack.bytes + 1, ..source.pack };
    assert!(to.receive_groups(large, source.list).is_err(), "the list does not match the size");
}

#[test]
fn two_processes_may_receive_the_same_pack() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    let stores = [open(&dir), open(&dir)];
    let receive = |store: &Store| store.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    let receivers = [receive(&stores[0]), receive(&stores[0]), receive(&stores[1])];
    assert!(Arc::ptr_eq(&receivers[0], &receivers[1]), "one process must share one receiver");
    assert_eq!(incoming(&dir).len(), 1, "the other process must use a temporary file");
    for (number, receiver) in receivers.into_iter().enumerate() {
        (0..source.list.count())
            .for_each(|n| assert_ne!(receiver.write(n, source.group(n)).unwrap(), Received::Wrong));
        stores[number / 2].keep_received(&[receiver]).unwrap();
    }
    source.arrives(&stores[0]);
    assert_eq!(incoming(&dir), Vec::<PathBuf>::new());
}

#[test]
fn abandoned_transfers_are_removed() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    let to = open(&dir);
    let begin = |to: &Store| to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    let receiver = begin(&to);
    receiver.write(3, source.group(3)).unwrap();
    to.remove_incoming();
    assert_eq!(incoming(&dir).len(), 1, "an active transfer must be kept");
    drop(receiver);
    to.remove_unlisted(true).unwrap();
    assert_eq!(incoming(&dir).len(), 1, "a dry run must remove nothing");
    to.remove_unlisted(false).unwrap();
    assert_eq!(incoming(&dir), Vec::<PathBuf>::new());
    // The pack arrives by another route, and this process exits without cleaning up.
    let receiver = begin(&to);
    receiver.write(3, source.group(3)).unwrap();
    copy_pack(&source.store, &to, source.pack.id);
    drop((receiver, to));
    assert_eq!(incoming(&dir).len(), 1);
    let stray = dir.path().join("processes/1-0011223344556677");
    std::fs::write(stray, b"").unwrap();
    assert!(open(&dir).opened().swept >= 1);
    assert_eq!(incoming(&dir), Vec::<PathBuf>::new());
}

#[test]
fn packs_are_received_without_the_incoming_directory() {
    let (source, dir) = (Source::new(), tempfile::tempdir().unwrap());
    drop(open(&dir));
    std::fs::write(dir.path().join("incoming"), b"what?").unwrap();
    let to = open(&dir);
    let receiver = to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
    for number in 0..source.list.count() {
        assert_eq!(receiver.write(number, source.group(number)).unwrap(), Received::New);
    }
    to.keep_received(&[receiver]).unwrap();
    to.remove_incoming();
    source.arrives(&to);
}

/// Regression test: after a failed sync, a second sync succeeded and the pack was acknowledged, but a power cut lost
/// it.
#[test]
fn a_pack_is_received_again_after_a_failed_sync() {
    let source = Source::new();
    let mut failed = 0;
    for nth in 1..30 {
        let disk = Simulated::default();
        let to = world::open(&disk).unwrap();
        let receiver = to.receive_groups(source.pack, source.list.clone()).unwrap().unwrap();
        (0..source.list.count()).for_each(|group| _ = receiver.write(group, source.group(group)).unwrap());
        disk.arm(nth, Fault::Fail(5), nth);
        let receivers = [receiver];
        let first = to.keep_received(&receivers);
        disk.disarm();
        failed += usize::from(first.is_err());
        let is_here = first.or_else(|_| to.keep_received(&receivers)).is_ok();
        drop((receivers, to));
        disk.cut();
        disk.restart(nth);
        let to = world::open(&disk).unwrap();
        if is_here {
            assert!(bytes_of(&to, source.pack.id) == source.bytes, "a failure at call {nth}");
        }
        // Otherwise the existing data is not trusted, and the pack is received again.
        let coming = to.receive_groups(source.pack, source.list.clone()).unwrap();
        assert_eq!(coming.is_none(), to.has_pack(&source.pack.id));
        if let Some(receiver) = coming {
            (0..source.list.count())
                .for_each(|group| _ = receiver.write(group, source.group(group)).unwrap());
            to.keep_received(&[receiver]).unwrap();
        }
    }
    assert!(failed > 3);
}
