//! Fragments: encoding, storing, receiving in any order, and building packs and other fragments.

use std::collections::BTreeSet;
use std::path::Path;

use proptest::prelude::*;
use sustain_proto::{Cut, FragmentId, GroupHasher, GroupList, PackId, PackRef, Sheet, SnapshotId};
use sustain_store::{ErrorKind, FragmentError, Fragments, Pace, Received, Store, StoredSheet};

use crate::common::*;

pub(crate) const CUT: Cut = Cut { needed: 3, total: 7, extent_bytes: 32 << 10 };
pub(crate) const GROUP: usize = 64 << 10;

/// A pack with its fragment manifest and all its fragments.
pub(crate) struct EncodedPack {
    pub(crate) pack: PackRef,
    pub(crate) bytes: Vec<u8>,
    pub(crate) sheet: StoredSheet,
    pub(crate) fragments: Vec<Vec<u8>>,
}

pub(crate) fn cut(store: &Store, name: &str, pack: PackId, cut: Cut) -> EncodedPack {
    let mut fragments = vec![Vec::new(); usize::from(cut.total)];
    let all: Vec<u8> = (0..cut.total).collect();
    let mut sink = |index: u8, bytes: &[u8]| {
        fragments[usize::from(index)].extend_from_slice(bytes);
        Ok(())
    };
    let sheet = store.cut_pack(&service(name), pack, cut, &all, Pace::Full, &mut sink).unwrap();
    let reader = store.read_pack(pack).unwrap();
    let mut bytes = vec![0; reader.len() as usize];
    reader.read_at(0, &mut bytes).unwrap();
    EncodedPack { pack: sheet.pack, bytes, sheet: StoredSheet::unsigned(sheet).unwrap(), fragments }
}

pub(crate) fn list(bytes: &[u8]) -> GroupList {
    let mut hasher = GroupHasher::default();
    hasher.update(bytes);
    hasher.finish()
}

pub(crate) fn groups(bytes: &[u8]) -> impl DoubleEndedIterator<Item = (usize, &[u8])> + ExactSizeIterator {
    bytes.chunks(GROUP).enumerate()
}

pub(crate) fn read(fragments: &Fragments, id: &FragmentId) -> Result<Vec<u8>, FragmentError> {
    let reader = fragments.open(id)?;
    let mut bytes = vec![0; reader.bytes() as usize];
    reader.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Creates a store with one pack of several groups, and encodes that pack.
pub(crate) fn source(dir: &Path, bytes: usize) -> (Store, SnapshotId, EncodedPack) {
    let store = create(dir);
    let report = push(&store, "mail", &regions(&[("ram", noise(1, bytes))]));
    let encoded = cut(&store, "mail", report.packs[0].id, CUT);
    (store, report.snapshot, encoded)
}

#[test]
fn a_pack_is_encoded_rebuilt_and_imported() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, snapshot, encoded) = source(a.path(), 900_000);
    assert_eq!(encoded.fragments.iter().map(Vec::len).collect::<BTreeSet<_>>().len(), 1);
    for (id, bytes) in encoded.sheet.sheet.fragments.iter().zip(&encoded.fragments) {
        assert_eq!(*id, FragmentId::of(bytes));
        assert_eq!(bytes.len() as u64, CUT.fragment_bytes(encoded.pack.bytes));
    }
    let to = create(b.path());
    let fragments = to.fragments().unwrap();
    let held = fragments.put(&encoded.sheet, 5, &encoded.fragments[5]).unwrap();
    fragments.sync(&[held]).unwrap();
    // One fragment is held, and two arrive in any order.
    let builder = fragments.build_pack(&encoded.sheet.sheet).unwrap();
    for index in [6, 1] {
        let here = builder.add(index, list(&encoded.fragments[usize::from(index)])).unwrap();
        assert!(here.iter().all(|here| !here));
    }
    let (one, other) = (&encoded.fragments[6], &encoded.fragments[1]);
    for ((group, bytes), (back, late)) in groups(one).zip(groups(other).rev()) {
        assert_eq!(builder.write(6, group, bytes).unwrap(), Received::New);
        assert_eq!(builder.write(6, group, bytes).unwrap(), Received::Known);
        assert_eq!(builder.write(1, back, &vec![1; late.len()]).unwrap(), Received::Wrong);
        assert!(!builder.is_whole().unwrap());
        assert_eq!(builder.write(1, back, late).unwrap(), Received::New);
    }
    assert_eq!(builder.decoded(), encoded.pack.bytes);
    assert_eq!(builder.finish().unwrap(), encoded.pack);
    assert_eq!(files(b.path()).iter().filter(|path| path.ends_with("incoming")).count(), 0);
    let manifests = from.manifests_for(snapshot).unwrap();
    assert_eq!(to.packs_lacking(&manifests).unwrap(), []);
    let reader = to.read_pack(encoded.pack.id).unwrap();
    let mut bytes = vec![0; reader.len() as usize];
    reader.read_at(0, &mut bytes).unwrap();
    assert!(bytes == encoded.bytes);
}

#[test]
fn held_fragments_survive_a_reopen() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 400_000);
    let signed =
        StoredSheet { bytes: b"a sheet, its maker, and his signature".to_vec(), ..encoded.sheet.clone() };
    let mut store = create(b.path());
    for _ in 0..3 {
        let fragments = store.fragments().unwrap();
        let appended = fragments.put(&signed, 3, &encoded.fragments[3]).unwrap();
        assert_eq!(appended.fragment(), encoded.sheet.sheet.fragments[3]);
        fragments.sync(&[appended]).unwrap();
        let held = fragments.held(&service("mail"));
        assert_eq!(held.len(), 1);
        assert_eq!((held[0].pack, held[0].cut, held[0].index), (encoded.pack, CUT, Some(3)));
        assert!(read(&fragments, &held[0].fragment).unwrap() == encoded.fragments[3]);
        assert_eq!(fragments.sheet(&service("mail"), &encoded.pack.id).unwrap(), Some(signed.bytes.clone()));
        let usage = fragments.usage()[&service("mail")];
        assert_eq!((usage.fragments, usage.aside), (1, 0));
        assert!(usage.bytes > held[0].bytes && usage.bytes < held[0].bytes + 1_000);
        drop(fragments);
        drop(store);
        store = create(b.path());
    }
}

#[test]
fn unsynced_fragments_do_not_count() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 100_000);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let appended = fragments.put(&encoded.sheet, 0, &encoded.fragments[0]).unwrap();
    assert_eq!(fragments.held(&service("mail")), []);
    assert_eq!(fragments.open(&appended.fragment()).unwrap_err().kind(), ErrorKind::NotFound);
    fragments.sync(&[]).unwrap();
    assert_eq!(fragments.held(&service("mail")).len(), 1);
    fragments.sync(&[appended]).unwrap();
}

#[test]
fn many_threads_put_and_sync_at_once() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 300_000);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    std::thread::scope(|scope| {
        for (index, bytes) in (0..).zip(&encoded.fragments) {
            let (fragments, sheet) = (&fragments, &encoded.sheet);
            scope.spawn(move || {
                for _ in 0..3 {
                    let appended = fragments.put(sheet, index, bytes).unwrap();
                    let id = appended.fragment();
                    fragments.sync(&[appended]).unwrap();
                    assert!(read(fragments, &id).unwrap() == *bytes);
                }
            });
        }
    });
    drop((fragments, store));
    let held = create(b.path()).fragments().unwrap().held(&service("mail"));
    assert_eq!(held.len(), encoded.fragments.len(), "each fragment must be stored once");
}

#[test]
fn an_interrupted_transfer_resumes() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 1_500_000);
    let bytes = &encoded.fragments[4];
    let store = create(b.path());
    {
        let fragments = store.fragments().unwrap();
        let receiver = fragments.receive(encoded.sheet.clone(), 4, list(bytes)).unwrap();
        let again = fragments.receive(encoded.sheet.clone(), 4, list(bytes)).unwrap_err();
        assert_eq!(again.kind(), ErrorKind::Busy);
        for (group, bytes) in groups(bytes).rev().step_by(2) {
            assert_eq!(receiver.write(group, bytes).unwrap(), Received::New);
        }
        assert_eq!(receiver.write(99, b"").unwrap(), Received::Wrong);
        assert!(matches!(receiver.finish(), Err(FragmentError::Incomplete { .. })));
    }
    drop(store);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let receiver = fragments.receive(encoded.sheet.clone(), 4, list(bytes)).unwrap();
    let here = receiver.here();
    assert!(here.iter().filter(|here| **here).count() >= here.len() / 2);
    for (group, bytes) in groups(bytes).filter(|(group, _)| !here[*group]) {
        assert_eq!(receiver.write(group, bytes).unwrap(), Received::New);
    }
    let appended = receiver.finish().unwrap();
    fragments.sync(std::slice::from_ref(&appended)).unwrap();
    assert!(read(&fragments, &appended.fragment()).unwrap() == *bytes);
    assert!(!files(b.path()).iter().any(|path| path.extension().is_some_and(|end| end == "fragment")));
}

#[test]
fn a_fragment_is_built_from_others() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 700_000);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let builder = fragments.build_fragment(encoded.sheet.clone(), 6).unwrap();
    for index in [0_u8, 4, 5] {
        assert!(!builder.is_whole().unwrap());
        let bytes = &encoded.fragments[usize::from(index)];
        builder.add(index, list(bytes)).unwrap();
        for (group, bytes) in groups(bytes) {
            builder.write(index, group, bytes).unwrap();
        }
    }
    let appended = builder.finish().unwrap();
    fragments.sync(std::slice::from_ref(&appended)).unwrap();
    assert!(read(&fragments, &appended.fragment()).unwrap() == encoded.fragments[6]);
}

#[test]
fn fragments_are_encoded_on_demand() {
    let a = tempfile::tempdir().unwrap();
    let (store, _, encoded) = source(a.path(), 300_000);
    for (index, expected) in (0..).zip(&encoded.fragments) {
        let reader = store.open_cut(encoded.pack.id, CUT, index).unwrap();
        assert_eq!(reader.bytes(), expected.len() as u64);
        assert_eq!(reader.groups().unwrap(), list(expected));
        for (start, bytes) in [(0, 10), (10_000, 30_000), (expected.len() - 7, 7), (5, 0)] {
            let mut buffer = vec![0; bytes];
            reader.read_at(start as u64, &mut buffer).unwrap();
            assert!(buffer == expected[start..start + bytes], "{index}: {start}");
        }
        assert!(reader.read_at(expected.len() as u64 - 1, &mut [0; 2]).is_err());
    }
    assert!(matches!(store.open_cut(encoded.pack.id, CUT, 7), Err(FragmentError::NoIndex { .. })));
    let mut made = Vec::new();
    let mut sink = |index: u8, bytes: &[u8]| {
        made.extend_from_slice(bytes);
        assert_eq!(index, 5);
        Ok(())
    };
    store.make_fragments(&encoded.sheet.sheet, &[5], Pace::Behind, &mut sink).unwrap();
    assert!(made == encoded.fragments[5]);
    let mut wrong: Sheet = encoded.sheet.sheet.clone();
    wrong.fragments[5] = FragmentId::of(b"other");
    let error = store.make_fragments(&wrong, &[5], Pace::Full, &mut |_, _| Ok(())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(store.has_pack(&encoded.pack.id), "the pack is intact and must not be quarantined");
}

/// The fragment manifest of a damaged pack would list fragments that do not decode to any valid pack.
#[test]
fn a_damaged_pack_is_not_encoded() {
    let a = tempfile::tempdir().unwrap();
    let (store, _, encoded) = source(a.path(), 300_000);
    flip(&pack_file(a.path(), encoded.pack.id), 100_000);
    let cut = store.cut_pack(&service("mail"), encoded.pack.id, CUT, &[], Pace::Full, &mut |_, _| Ok(()));
    assert_eq!(cut.unwrap_err().kind(), ErrorKind::Corrupt);
    assert!(!store.has_pack(&encoded.pack.id), "the pack must be quarantined");
}

#[test]
fn data_that_does_not_match_its_fragment_manifest_is_refused() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 300_000);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let wrong =
        |outcome: Result<_, FragmentError>| assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Corrupt);
    wrong(fragments.put(&encoded.sheet, 1, &encoded.fragments[2]).map(drop));
    wrong(fragments.receive(encoded.sheet.clone(), 1, list(&encoded.fragments[2])).map(drop));
    wrong(fragments.build_pack(&encoded.sheet.sheet).unwrap().add(1, list(&encoded.fragments[2])).map(drop));
    assert!(matches!(fragments.put(&encoded.sheet, 7, b""), Err(FragmentError::NoIndex { .. })));
    let mut large = encoded.sheet.clone();
    large.bytes = vec![0; 1 << 20];
    assert!(matches!(fragments.put(&large, 1, b""), Err(FragmentError::SheetTooLarge { .. })));
    // A fragment manifest whose fragments decode to a different pack than it claims.
    let mut other = encoded.sheet.sheet.clone();
    other.pack.id = PackId::of(b"another pack");
    let builder = fragments.build_pack(&other).unwrap();
    for index in [0_u8, 1, 2] {
        let bytes = &encoded.fragments[usize::from(index)];
        builder.add(index, list(bytes)).unwrap();
        groups(bytes).for_each(|(group, bytes)| _ = builder.write(index, group, bytes).unwrap());
    }
    assert_eq!(builder.finish().unwrap_err().kind(), ErrorKind::Corrupt);
    assert!(!store.has_pack(&other.pack.id));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn any_needed_fragments_build_any_pack(
        (needed, total, order) in (2_u8..7, 0_u8..8).prop_flat_map(|(needed, more)| {
            let all: Vec<u8> = (0..needed + more).collect();
            (Just(needed), Just(needed + more), Just(all).prop_shuffle())
        }),
        extent_bytes in 4_096_u32..40_000,
        bytes in 1_usize..300_000,
        seed in any::<u64>(),
    ) {
        let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let from = create(a.path());
        let pack = push(&from, "mail", &regions(&[("ram", noise(seed, bytes))])).packs[0].id;
        let encoded = cut(&from, "mail", pack, Cut { needed, total, extent_bytes });
        let store = create(b.path());
        let fragments = store.fragments().unwrap();
        let builder = fragments.build_pack(&encoded.sheet.sheet).unwrap();
        for index in &order[..usize::from(needed)] {
            let bytes = &encoded.fragments[usize::from(*index)];
            builder.add(*index, list(bytes)).unwrap();
            for (group, bytes) in groups(bytes) {
                builder.write(*index, group, bytes).unwrap();
            }
        }
        prop_assert_eq!(builder.finish().unwrap(), encoded.pack);
    }
}
