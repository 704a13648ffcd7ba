//! What uploads and prunes do about a damaged archive.

use super::*;

/// Uploads a snapshot, and returns the largest pack that it has added.
fn upload_new_pack(rig: &mut Rig) -> PathBuf {
    let before = if rig.pushed.is_empty() { Vec::new() } else { rig.files("packs") };
    rig.push_after(1);
    rig.upload();
    let new = rig.files("packs").into_iter().filter(|pack| !before.contains(pack));
    new.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap()
}

#[test]
fn a_snapshot_that_the_storage_has_dropped_in_silence_replaces_no_other() {
    let mut rig = Rig::new(Retention::NOTHING);
    rig.push_after(1);
    let first = rig.upload().latest;
    let before = rig.files("packs");
    rig.state = noise(1, 20 << 20);
    rig.push_after(1);
    let drop_new_packs = |_: &Options, _| {
        for pack in rig.files("packs").into_iter().filter(|pack| !before.contains(pack)) {
            fs::remove_file(pack).unwrap();
        }
    };
    assert_eq!(rig.upload_as(1, &[], &drop_new_packs).unwrap_err().kind(), ErrorKind::Corrupt);
    let bucket = rig.bucket(Options::default());
    assert_eq!(Series::read(&bucket, &rig.name).unwrap().latest(), Some(first));
    assert!(!rig.verify().damaged_snapshots.contains(&first));
}

#[test]
fn uploads_by_any_node_read_all_packs_back_in_bounded_shares() {
    let mut rig = Rig::new(Retention::EVERYTHING);
    for round in 0..8 {
        rig.state = noise(round, 512 << 10);
        rig.push_after(1);
        rig.upload();
    }
    for pack in rig.files("packs") {
        let mut contents = fs::read(&pack).unwrap();
        contents[4] ^= 1;
        fs::write(pack, contents).unwrap();
    }
    for node in [1, 2, 3, 1, 2] {
        let uploaded = rig.upload_as(node, &[], &|_, _| ()).unwrap();
        assert!((1 << 20..2 << 20).contains(&uploaded.verified_bytes), "{uploaded:?}");
    }
    assert_eq!(rig.verify().damaged_objects, BTreeMap::new());
}

#[test]
fn each_of_two_damaged_snapshots_can_be_given_up_and_an_intact_one_cannot() {
    let mut rig = Rig::new(Retention::EVERYTHING);
    let mut packs = Vec::new();
    for round in 0..4 {
        rig.store = new_store(&rig.directory.path().join(format!("disk {round}")));
        rig.state = noise(round, 256 << 10);
        // Each store numbers its snapshots from the beginning.
        for _ in 0..round {
            rig.push_after(1);
            rig.store.rebase(&rig.name.service, None).unwrap();
        }
        packs.push(upload_new_pack(&mut rig));
    }
    let bucket = rig.bucket(Options::default());
    fs::remove_file(&packs[1]).unwrap();
    fs::remove_file(&packs[2]).unwrap();
    assert_eq!(rig.upload().damaged_objects, 2);
    let all = Series::read(&bucket, &rig.name).unwrap().snapshots();
    let give_up = |id| Prune::Snapshot(id).run(&bucket, &rig.name, node(9), &all);
    assert_eq!(give_up(all[0].snapshot).unwrap_err().kind(), ErrorKind::Corrupt);
    for id in rig.verify().damaged_snapshots {
        give_up(id).unwrap();
    }
    assert_eq!(rig.upload().damaged_objects, 0);
    give_up(all[0].snapshot).unwrap();
    assert_eq!(rig.verify().damaged_objects, BTreeMap::new());
}
