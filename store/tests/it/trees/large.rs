//! States and changes beyond what a manifest or a delta can hold, and indexes that are damaged or wrong.

use sustain_proto::VersionedManifest;
use sustain_proto::limits::{DATA_BYTES_MAX, DELTA_CHUNKS_MAX, DIRECT_PACKS_MAX};
use sustain_store::{ErrorKind, ImportError, PushError, StoreFormat};

use super::*;

/// Pushes `ram` and `disk`, and then a disk that has more new chunks than a delta can have.
fn outgrow_a_delta(format: StoreFormat, chunks: u64) {
    let dir = tempfile::tempdir().unwrap();
    let store =
        Store::open_as(dir.path(), StoreOptions { create: true, ..StoreOptions::default() }, format).unwrap();
    let (mut ram, mut disk) = (Image::generated(10), Image::zeros(chunks - 100));
    // The disk will grow, and the delta becomes a base before its short last chunk is read again.
    disk.resize(disk.bytes - 5_000);
    for seed in 0..2 {
        ram.write(seed, seed, 100);
        disk.write(seed, seed, 100);
        disk.write(disk.bytes / PAGE - seed, seed, 100);
        let mut push = begin_at(&store, "mail", 0);
        push.ingest(&region("ram"), &ram).unwrap();
        push.ingest(&region("disk"), &disk).unwrap();
        push.commit().unwrap();
    }
    store.upgrade().unwrap();
    let mut push = begin_at(&store, "mail", 0);
    push.ingest_generated(&region("disk"), Generated { bytes: chunks * CHUNK }, None).unwrap();
    let mut disk = Image::generated(chunks);
    let changed = [disk.write(0, 5, 100), disk.write((chunks - 1) * 16, 6, 100)];
    push.ingest_changes(&region("disk"), &disk, &changed).unwrap();
    let changed = [ram.write(40, 7, 100)];
    push.ingest_changes(&region("ram"), &ram, &changed).unwrap();
    let report = push.commit().unwrap();
    assert_eq!(
        (report.base, report.seq, manifest(&store, report.snapshot).format()),
        (None, 3, StoreFormat::V2)
    );
    assert_eq!(rebase(&store).dropped.len(), 2);
    let reader = store.open_snapshot(report.snapshot).unwrap();
    ram.check_at(&reader, "ram", 0..10);
    disk.check_at(&reader, "disk", (0..chunks).step_by(997).chain([chunks - 1]));
    assert_eq!(reader.data_positions(&region("disk")).count() as u64, chunks);
    // An import checks the entire tree and its pack list.
    let other = tempfile::tempdir().unwrap();
    std::fs::create_dir(other.path().join("keys")).unwrap();
    std::fs::copy(dir.path().join("keys/mail"), other.path().join("keys/mail")).unwrap();
    let standby = create(other.path());
    standby.import(&send(&store, &standby, report.snapshot)).unwrap();
    ram.check_at(&standby.open_snapshot(report.snapshot).unwrap(), "ram", [0]);
}

#[test]
fn a_push_that_outgrows_a_delta_becomes_a_base() {
    outgrow_a_delta(StoreFormat::V2, DELTA_CHUNKS_MAX + 5_000);
}

/// It has so many leaves that they wait in a temporary file, from which the first is read back.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_push_of_20_gib_onto_format_1_becomes_a_base() {
    outgrow_a_delta(StoreFormat::V1, 20 << 14);
}

#[test]
fn more_data_than_the_limit_is_refused_before_any_is_read() {
    struct Unreadable(u64);
    impl RegionSource for Unreadable {
        fn bytes(&self) -> u64 {
            self.0
        }
        fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let mut push = begin_at(&open(dir.path()), "mail", 0);
    let ([ram, disk], half) = (["ram", "disk"].map(region), DATA_BYTES_MAX / 2);
    push.check_sizes(&[(&ram, &Unreadable(half)), (&disk, &Unreadable(half))]).unwrap();
    push.check_sizes(&[(&ram, &Unreadable(half)), (&disk, &Image::zeros(2 * half / CHUNK))]).unwrap();
    let together = push.check_sizes(&[(&ram, &Unreadable(half)), (&disk, &Unreadable(half + 1))]);
    for refused in [together, push.ingest(&disk, &Unreadable(DATA_BYTES_MAX + 1))].map(Result::unwrap_err) {
        assert!(matches!(refused, PushError::TooMuchData { .. }), "{refused:?}");
        assert_eq!(refused.kind(), ErrorKind::Refused);
    }
}

#[test]
fn pages_of_the_pack_list_follow_the_packs_that_are_in_use() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, standby) = (open(a.path()), open(b.path()));
    let chunks = 8 * (DIRECT_PACKS_MAX as u64 + 20);
    let (mut image, first) = generate(&store, chunks, Some(8));
    let follow = |image: &Image, id| {
        standby.import(&send(&store, &standby, id)).unwrap();
        standby.retire_superseded(id).unwrap();
        image.check_at(&standby.open_snapshot(id).unwrap(), "disk", (0..image.bytes / CHUNK).step_by(37));
        assert_eq!(standby.packs_bytes(), store.packs_bytes());
        manifest(&store, id).pages().to_vec()
    };
    let page = follow(&image, first);
    assert_eq!(page.len(), 1);
    // The last chunks are in packs that the manifest lists itself, and the first ones are in the page.
    change(&store, &mut image, [chunks - 1], 1);
    let second = follow(&image, rebase(&store).base);
    change(&store, &mut image, 0..40, 2);
    assert_ne!(follow(&image, rebase(&store).base), second);
    let mut push = begin_at(&store, "mail", 3);
    push.ingest(&region("disk"), &Image::zeros(5)).unwrap();
    push.commit().unwrap();
    assert_eq!(follow(&Image::zeros(5), rebase(&store).base), []);
    assert_eq!(store.packs_bytes(), 0);
    verify_good(&standby);
}

#[test]
fn a_base_whose_manifest_contradicts_its_tree_is_not_imported() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, standby) = (open(a.path()), open(b.path()));
    let (mut image, first) = generate(&store, 200, Some(64));
    standby.import(&send(&store, &standby, first)).unwrap();
    change(&store, &mut image, [199], 1);
    let base = rebase(&store).base;
    let honest = send(&store, &standby, base);
    fn tree(manifest: &mut VersionedManifest) -> &mut sustain_proto::BaseTree {
        manifest.v2.as_mut().unwrap().tree.as_mut().unwrap()
    }
    let lies: [fn(&mut VersionedManifest); 6] = [
        // The pack is named only by a leaf that has not changed.
        |manifest| _ = (manifest.common.packs.remove(0), tree(manifest).direct.remove(0)),
        |manifest| manifest.common.packs.swap(0, 1),
        |manifest| tree(manifest).direct[0].live_bytes -= 1,
        |manifest| tree(manifest).root.as_mut().unwrap().record ^= 1,
        |manifest| manifest.v2.as_mut().unwrap().chunks += 1,
        |manifest| manifest.common.regions[0].bytes -= 1,
    ];
    for (number, lie) in lies.into_iter().enumerate() {
        let mut forged = manifest(&store, base);
        lie(&mut forged);
        let outcome = standby.import(&[forged.encode().unwrap().1]);
        assert!(matches!(outcome, Err(ImportError::Contradiction { .. })), "lie {number}: {outcome:?}");
    }
    standby.import(&honest).unwrap();
}

#[test]
fn positions_under_a_damaged_leaf_are_never_reported_as_zeros() {
    let dir = tempfile::tempdir().unwrap();
    let (image, id) = generate(&open(dir.path()), 300, None);
    let (store, disk) = (open(dir.path()), region("disk"));
    let pack = *manifest(&store, id).packs.last().unwrap();
    let bytes = std::fs::read(pack_file(dir.path(), pack.id)).unwrap();
    let directory_at = u64::from_le_bytes(bytes[bytes.len() - 36..][..8].try_into().unwrap());
    // The nodes precede the directory. The first leaf takes 5 KB, and the others 7 KB in all.
    flip(&pack_file(dir.path(), pack.id), directory_at as usize - 9_500);
    let reader = store.open_snapshot(id).unwrap();
    assert_eq!(reader.data_positions(&disk).count(), 300);
    assert_ne!(reader.chunk_id(&disk, 0), None);
    assert_eq!(
        reader.read_chunk(&disk, 0, &mut vec![0; CHUNK as usize]).unwrap_err().kind(),
        ErrorKind::Corrupt
    );
    assert_eq!(reader.next_data(&disk, 0).unwrap_err().kind(), ErrorKind::Corrupt);
    assert_eq!(reader.packs_of(&disk, 0), [pack]);
    image.check_at(&reader, "disk", [128, 299]);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_format_1_refuses_what_it_cannot_hold_and_names_the_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { create: true, ..StoreOptions::default() };
    let store = Store::open_as(dir.path(), options, StoreFormat::V1).unwrap();
    let mut push = begin_at(&store, "mail", 0);
    let refused = push.ingest_generated(&region("disk"), Generated { bytes: 1 << 40 }, None).unwrap_err();
    assert!(matches!(refused, PushError::NeedsUpgrade { .. }), "{refused:?}");
    drop(push);
    assert_eq!(files(&dir.path().join("packs")), [] as [std::path::PathBuf; 0]);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_key_change_makes_a_distant_pinned_snapshot_a_base() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let (old, first) = generate(&store, DELTA_CHUNKS_MAX + 5_000, None);
    store.pin(first, &sustain_proto::PinName::new("old").unwrap()).unwrap();
    push(&store, "mail", &regions(&[("disk", noise(1, 100))]));
    let key = store.change_key(&service("mail")).unwrap();
    rebase(&store);
    let pinned = store.pins().unwrap()[0].snapshot.unwrap();
    assert_eq!((manifest(&store, pinned).key, manifest(&store, pinned).base()), (key, None));
    assert_eq!(store.keys(&service("mail")).keys.len(), 1);
    old.check_at(&store.open_snapshot(pinned).unwrap(), "disk", (0..old.generated).step_by(997));
    verify_good(&store);
}

#[test]
fn a_rebase_preserves_the_extensions_of_a_manifest() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, store) = (open(a.path()), open(b.path()));
    let (mut image, _) = generate(&from, 2, None);
    let delta = change(&from, &mut image, [0], 1).snapshot;
    let mut extended = manifest(&from, delta);
    let extensions = vec![sustain_proto::Extension { tag: 7, bytes: vec![1, 2] }];
    extended.v2.as_mut().unwrap().extensions.clone_from(&extensions);
    store.import(&[send(&from, &store, delta).remove(0), extended.encode().unwrap().1]).unwrap();
    assert_eq!(manifest(&store, rebase(&store).base).v2.unwrap().extensions, extensions);
}
