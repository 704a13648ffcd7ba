//! A push continues a damaged snapshot, and reads from its source only what is unreadable.

use sustain_proto::{Loss, PackRef};
use sustain_store::{PushError, ReadError};

use super::*;

/// Overwrites whole chunks with noise, and pushes the change.
fn overwrite(store: &Store, image: &mut Image, positions: Range<u64>) -> PushReport {
    let pages = positions.start * CHUNK / PAGE..positions.end * CHUNK / PAGE;
    let changed: Vec<_> = pages.map(|page| image.write(page, page, PAGE as usize)).collect();
    let mut push = begin_at(store, "mail", 0);
    push.ingest_changes(&region("disk"), image, &changed).unwrap();
    push.commit().unwrap()
}

fn rot(store: &Store, pack: PackRef) {
    flip(&pack_file(store.path(), pack.id), pack.bytes as usize / 3);
}

fn salvage(store: &Store) -> Result<Push, PushError> {
    let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([7; 32]), nonce: 9 };
    store.begin_salvage(PushRequest { service: service("mail"), lineage, time_ms: 0 })
}

fn largest(packs: &[PackRef]) -> PackRef {
    *packs.iter().max_by_key(|pack| pack.bytes).unwrap()
}

/// A store whose newest snapshot has noise in a pack of its base and in one of its own, and those two packs.
fn two_packs(dir: &Path) -> (Store, Image, [PackRef; 2]) {
    let store = open(dir);
    let (mut image, first) = generate(&store, 300, None);
    let earlier = store.packs_needed(first).unwrap();
    overwrite(&store, &mut image, 100..164);
    let mut added = store.packs_needed(rebase(&store).base).unwrap();
    added.retain(|pack| !earlier.contains(pack));
    let of_base = largest(&added);
    change(&store, &mut image, 90..170, 1);
    let of_delta = largest(&overwrite(&store, &mut image, 200..264).packs);
    (store, image, [of_base, of_delta])
}

#[test]
fn a_salvage_stores_the_same_contents_without_the_damaged_packs() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (store, image, packs) = two_packs(dirs[0].path());
    for pack in packs {
        rot(&store, pack);
        assert!(store.set_aside_if_damaged(pack.id).unwrap());
    }
    let mut push = salvage(&store).unwrap();
    let gaps = push.gaps(&region("disk"));
    assert!((2..=48).contains(&gaps.len()), "{gaps:?}");
    push.ingest_changes(&region("disk"), &image, &gaps).unwrap();
    let salvaged = push.commit().unwrap().snapshot;

    let peer = open(dirs[1].path());
    peer.import(&send(&store, &peer, salvaged)).unwrap();
    image.check_at(&peer.open_snapshot(salvaged).unwrap(), "disk", 0..300);
    rebase(&store);
    verify_good(&store);
}

#[test]
fn a_reinstated_pack_completes_its_snapshots_until_its_damage_is_found_again() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _, packs) = two_packs(dir.path());
    for pack in packs {
        rot(&store, pack);
        assert!(store.set_aside_if_damaged(pack.id).unwrap());
        store.reinstate(pack.id).unwrap();
        assert_eq!(store.bad_packs(), []);
        assert!(store.snapshots_known(&service("mail")).iter().all(|(_, is_complete)| *is_complete));
    }
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.bad_packs(), []);
    assert!(packs.iter().all(|pack| store.set_aside_if_damaged(pack.id).unwrap()));
    assert!(store.bad_packs().iter().map(|pack| pack.set_aside).eq([true, true]));
}

#[test]
fn a_gap_never_becomes_zeros() {
    let dir = tempfile::tempdir().unwrap();
    let (store, image, [pack, _]) = two_packs(dir.path());
    rot(&store, pack);
    assert!(store.set_aside_if_damaged(pack.id).unwrap());
    let mut push = salvage(&store).unwrap();
    push.ingest_changes(&region("disk"), &image, &[]).unwrap();
    assert!(matches!(push.commit(), Err(PushError::Gaps { .. })));
}

#[test]
fn a_salvage_gives_up_nothing_of_a_pack_that_may_still_be_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _, packs) = two_packs(dir.path());
    packs.iter().for_each(|pack| rot(&store, *pack));
    assert!(store.set_aside_if_damaged(packs[0].id).unwrap());
    assert!(salvage(&store).is_err());
    assert_eq!(store.bad_packs().len(), 2);
}

#[test]
fn markers_stand_for_lost_data_only_where_a_manifest_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let (mut image, first) = generate(&store, 10, None);
    let loss = Loss::of(&manifest(&store, first));
    let mut page = vec![0; PAGE as usize];
    loss.mark(&mut page);
    for position in [2, 5] {
        image.pages.insert(position * CHUNK / PAGE + 1, page.clone().into());
    }
    let mut push = begin_at(&store, "mail", 0);
    push.ingest(&region("disk"), &image).unwrap();
    push.record_lost(&region("disk"), std::iter::once(5..6));
    push.commit().unwrap();
    change(&store, &mut image, [5], 1);
    rebase(&store);
    let newest = store.open_snapshot(change(&store, &mut image, [7], 2).snapshot).unwrap();

    let lost: Vec<_> = newest.lost_ranges().unwrap().into_iter().map(|it| (it.bytes, it.loss)).collect();
    assert_eq!(lost, [(5 * CHUNK + PAGE..5 * CHUNK + 2 * PAGE, loss)]);
    let check = |position, part| newest.check_intact(&region("disk"), position, &image.chunk(position), part);
    assert!(check(2, 0..65_536).is_ok() && check(5, 0..4_096).is_ok() && check(5, 8_192..65_536).is_ok());
    assert!(matches!(check(5, 8_191..8_192), Err(ReadError::Lost { .. })));
}
