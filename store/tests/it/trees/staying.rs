//! Snapshots that a rebase leaves in their generations must keep everything that they need.

use sustain_proto::PinName;
use sustain_store::StoreFormat;

use super::*;

fn pin(store: &Store, id: SnapshotId) {
    store.pin(id, &PinName::new(format!("pin-{}", id.short())).unwrap()).unwrap();
}

fn push_whole(store: &Store, image: &Image) -> SnapshotId {
    let mut push = begin_at(store, "mail", 0);
    push.ingest(&region("disk"), image).unwrap();
    push.commit().unwrap().snapshot
}

/// Regression test: the base was rewritten as a descendant of the promoted snapshot, which removed it.
#[test]
fn a_base_that_is_newer_than_the_promoted_snapshot_stays_for_its_older_deltas() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let images = [300, 2, 3].map(Image::generated);
    let ids = images.each_ref().map(|image| push_whole(&store, image));
    ids[..2].iter().for_each(|id| pin(&store, *id));
    // A collection makes the two older snapshots deltas of the newest.
    let policy = sustain_store::RebasePolicy { deltas: 1, ..Default::default() };
    let gc = store.prepare_gc(&service("mail"), RebaseOptions { policy, ..Default::default() }, &NoProgress);
    gc.unwrap().commit(std::time::Duration::ZERO).unwrap();
    let now = |id: &SnapshotId| store.resolve(&id.to_string()).unwrap();
    assert_eq!(manifest(&store, now(&ids[0])).base(), Some(now(&ids[2])));
    store.rebase(&service("mail"), Some(now(&ids[1]))).unwrap();
    for (id, image) in ids.iter().zip(&images) {
        image.check_at(&store.open_snapshot(now(id)).unwrap(), "disk", [0, image.generated - 1]);
    }
    verify_good(&store);
}

/// Regression test: a rebase dropped a pinned snapshot between the quarantine of a pack and its repair.
#[test]
fn a_damaged_pinned_snapshot_waits_for_its_repair() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, peer) = (open(a.path()), open(b.path()));
    let (mut old, first) = generate(&store, 300, None);
    let pinned = change(&store, &mut old, [0], 1).snapshot;
    pin(&store, pinned);
    peer.import(&send(&store, &peer, pinned)).unwrap();
    let mut image = Image::zeros(2);
    push_whole(&store, &image);
    rebase(&store);
    let pack = manifest(&store, first).packs[0].id;
    flip(&pack_file(a.path(), pack), 100);
    assert!(store.set_aside_if_damaged(pack).unwrap());
    change(&store, &mut image, [1], 2);
    assert_eq!(rebase(&store).held, [pinned]);
    copy_pack(&peer, &store, pack);
    old.check_at(&store.open_snapshot(pinned).unwrap(), "disk", [0, 299]);
    verify_good(&store);
}

/// Pins a delta, copies it to another store, and quarantines its own pack, which it returns.
fn pin_and_damage(store: &Store, copy: &Store, pinned: SnapshotId) -> sustain_proto::PackId {
    pin(store, pinned);
    copy.import(&send(store, copy, pinned)).unwrap();
    let pack = manifest(store, pinned).packs[0].id;
    flip(&pack_file(store.path(), pack), 10);
    assert!(store.set_aside_if_damaged(pack).unwrap());
    pack
}

/// Regression test: a standby, and a primary with format 1, dropped it.
#[test]
fn a_damaged_pinned_snapshot_waits_on_every_node_and_in_both_formats() {
    for format in [StoreFormat::V1, StoreFormat::V2] {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [primary, standby, copy] = dirs.each_ref().map(|dir| {
            let options =
                StoreOptions { key: KeySource::Given([3; 32]), create: true, ..StoreOptions::default() };
            Store::open_as(dir.path(), options, format).unwrap()
        });
        let (mut old, _) = generate(&primary, 2, None);
        let pinned = change(&primary, &mut old, [0], 1).snapshot;
        standby.import(&send(&primary, &standby, pinned)).unwrap();
        push_whole(&primary, &Image::zeros(2));
        let packs = [&primary, &standby].map(|store| pin_and_damage(store, &copy, pinned));
        let base = rebase(&primary).base;
        standby.import(&send(&primary, &standby, base)).unwrap();
        standby.retire_superseded(base).unwrap();
        for (store, pack) in [&primary, &standby].into_iter().zip(packs) {
            copy_pack(&copy, store, pack);
            old.check_at(&store.open_snapshot(pinned).unwrap(), "disk", 0..2);
            verify_good(store);
        }
    }
}

/// Regression test: a rebase dropped the newest snapshots for one damaged pack, and with them their intact packs.
#[test]
fn a_damaged_head_outlasts_the_rebase_of_an_older_snapshot() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [store, peer] = dirs.each_ref().map(|dir| open(dir.path()));
    let (mut image, _) = generate(&store, 300, None);
    let promoted = change(&store, &mut image, [0], 1).snapshot;
    let first = change(&store, &mut image, [1], 2);
    let head = change(&store, &mut image, [2], 3).snapshot;
    peer.import(&send(&store, &peer, head)).unwrap();
    let is_new = |pack: &&sustain_proto::PackRef| !manifest(&store, promoted).packs.contains(pack);
    let pack = first.packs.iter().find(is_new).unwrap().id;
    flip(&pack_file(store.path(), pack), 10);
    assert!(store.set_aside_if_damaged(pack).unwrap());
    rebase_with(&store, RebaseOptions { promote: Some(promoted), ..RebaseOptions::default() });
    copy_pack(&peer, &store, pack);
    image.check_at(&store.open_snapshot(head).unwrap(), "disk", 0..4);
    verify_good(&store);
}
