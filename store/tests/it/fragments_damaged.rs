//! Damaged and torn fragments and segments.

use std::path::Path;

use sustain_store::{Depth, FragmentError, NoProgress, VerifyOptions};

use crate::common::*;
use crate::fragments::{EncodedPack, GROUP, read, source};

/// The offset of a held fragment's bytes in its segment.
fn place_of(segment: &Path, bytes: &[u8]) -> usize {
    let all = std::fs::read(segment).unwrap();
    (0..all.len() - 100).find(|at| all[*at..at + 100] == bytes[..100]).unwrap()
}

#[test]
fn a_damaged_fragment_is_not_served_and_can_be_replaced() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 900_000);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let appended =
        [2, 3].map(|index| fragments.put(&encoded.sheet, index, &encoded.fragments[index as usize]).unwrap());
    fragments.sync(&appended).unwrap();
    let segment = b.path().join("fragments/mail/00000001.segment");
    let start = place_of(&segment, &encoded.fragments[2]);
    let id = encoded.sheet.sheet.fragments[2];
    let reader = fragments.open(&id).unwrap();
    flip(&segment, start + 2 * GROUP + 5);
    let mut buffer = vec![0; 3 * GROUP];
    // Intact groups are still readable, and an out-of-range read is not damage.
    reader.read_at(0, &mut buffer[..2 * GROUP]).unwrap();
    assert!(reader.read_at(reader.bytes(), &mut buffer).is_err());
    assert_eq!(fragments.usage()[&service("mail")].aside, 0);
    assert!(matches!(reader.read_at(9, &mut buffer), Err(FragmentError::Damaged { .. })));
    assert!(matches!(fragments.open(&id), Err(FragmentError::NotFound { .. })));
    assert_eq!(fragments.usage()[&service("mail")].aside, 1);
    drop((reader, fragments, store));
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    assert_eq!(fragments.held(&service("mail")).len(), 1, "the fragment must stay quarantined");
    let again = fragments.put(&encoded.sheet, 2, &encoded.fragments[2]).unwrap();
    fragments.sync(&[again]).unwrap();
    assert!(read(&fragments, &id).unwrap() == encoded.fragments[2]);
}

/// Writes three fragments into a closed segment, and returns it with the offsets of its records.
fn closed(dir: &Path, encoded: &EncodedPack) -> (std::path::PathBuf, Vec<usize>) {
    let store = create(dir);
    let fragments = store.fragments().unwrap();
    let put =
        |index: u8| fragments.put(&encoded.sheet, index, &encoded.fragments[usize::from(index)]).unwrap();
    let appended = [0, 1, 2].map(put);
    fragments.sync(&appended).unwrap();
    drop((fragments, store));
    let segment = dir.join("fragments/mail/00000001.segment");
    let bytes = std::fs::read(&segment).unwrap();
    let places = (0..bytes.len() - 4).step_by(8).filter(|at| bytes[*at..].starts_with(b"SUSr")).collect();
    (segment, places)
}

#[test]
fn records_after_a_damaged_one_are_found() {
    let a = tempfile::tempdir().unwrap();
    let (_, _, encoded) = source(a.path(), 300_000);
    for damaged in 0..3 {
        let b = tempfile::tempdir().unwrap();
        let (segment, places) = closed(b.path(), &encoded);
        assert_eq!(places.len(), 4, "three fragments and a mark");
        flip(&segment, places[damaged] + 50);
        let store = create(b.path());
        let fragments = store.fragments().unwrap();
        let indices =
            || -> Vec<u8> { fragments.held(&service("mail")).iter().filter_map(|held| held.index).collect() };
        let left: Vec<u8> = (0..3).filter(|index| usize::from(*index) != damaged).collect();
        assert_eq!(indices(), left);
        assert_eq!(fragments.bad().len(), 1, "{:?}", fragments.bad());
        assert_eq!(store.verify(&NoProgress).unwrap().bad.len(), 1);
        let index = damaged as u8;
        let again = fragments.put(&encoded.sheet, index, &encoded.fragments[damaged]).unwrap();
        fragments.sync(&[again]).unwrap();
        drop((fragments, store));
        let store = create(b.path());
        let fragments = store.fragments().unwrap();
        assert_eq!(fragments.held(&service("mail")).len(), 3);
        for (id, bytes) in encoded.sheet.sheet.fragments.iter().zip(&encoded.fragments).take(3) {
            assert!(read(&fragments, id).unwrap() == *bytes);
        }
    }
}

#[test]
fn a_torn_tail_is_truncated_and_overwritten() {
    let a = tempfile::tempdir().unwrap();
    let (_, _, encoded) = source(a.path(), 300_000);
    let b = tempfile::tempdir().unwrap();
    let (segment, places) = closed(b.path(), &encoded);
    let bytes = std::fs::read(&segment).unwrap();
    // Any prefix of a record may remain after a power cut.
    for torn in [1, 100, 144, 5_000, places[1] - places[0] - 1] {
        let mut with_end = bytes.clone();
        with_end.extend_from_slice(&bytes[places[0]..places[0] + torn]);
        std::fs::write(&segment, &with_end).unwrap();
        let store = create(b.path());
        let fragments = store.fragments().unwrap();
        assert_eq!((fragments.bad().len(), fragments.held(&service("mail")).len()), (0, 3));
        assert_eq!(std::fs::metadata(&segment).unwrap().len(), bytes.len() as u64, "{torn} bytes");
    }
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let more = fragments.put(&encoded.sheet, 3, &encoded.fragments[3]).unwrap();
    fragments.sync(&[more]).unwrap();
    drop((fragments, store));
    assert_eq!(create(b.path()).fragments().unwrap().held(&service("mail")).len(), 4);
}

#[test]
fn an_unreadable_segment_affects_no_other() {
    let a = tempfile::tempdir().unwrap();
    let (_, _, encoded) = source(a.path(), 300_000);
    let b = tempfile::tempdir().unwrap();
    let (segment, _) = closed(b.path(), &encoded);
    // Pretend that a future version wrote it.
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[4] = 2;
    std::fs::write(&segment, &bytes).unwrap();
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    assert!(fragments.bad()[0].reason.contains("version 2"), "{:?}", fragments.bad());
    let put = fragments.put(&encoded.sheet, 3, &encoded.fragments[3]).unwrap();
    fragments.sync(&[put]).unwrap();
    fragments.sweep().unwrap();
    drop((fragments, store));
    // The segment is unchanged, and a build that can read it finds all its fragments.
    assert!(std::fs::read(&segment).unwrap() == bytes);
    bytes[4] = 1;
    std::fs::write(&segment, &bytes).unwrap();
    assert_eq!(create(b.path()).fragments().unwrap().held(&service("mail")).len(), 3);
}

#[test]
fn verification_finds_and_quarantines_damaged_fragments() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, _, encoded) = source(a.path(), 900_000);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let appended =
        [2, 3].map(|index| fragments.put(&encoded.sheet, index, &encoded.fragments[index as usize]).unwrap());
    fragments.sync(&appended).unwrap();
    let report = store.verify(&NoProgress).unwrap();
    assert_eq!((report.bad.len(), report.fragments), (0, 2));
    let segment = b.path().join("fragments/mail/00000001.segment");
    flip(&segment, place_of(&segment, &encoded.fragments[3]));
    for depth in [Depth::Contents, Depth::Packs] {
        let report =
            store.verify_with(&VerifyOptions { depth, ..VerifyOptions::default() }, &NoProgress).unwrap();
        assert_eq!((report.bad.len(), report.fragments), (1, 1), "{:?}", report.bad);
        assert_eq!(report.bad[0].path, segment);
        assert!(report.bad[0].reason.contains(&encoded.sheet.sheet.fragments[3].short()));
    }
    // Verification also works while another process owns the fragments.
    drop(fragments);
    let other = create(b.path());
    let _kept = other.fragments().unwrap();
    assert_eq!(store.verify(&NoProgress).unwrap().bad.len(), 1);
    let options = VerifyOptions { set_aside: true, ..VerifyOptions::default() };
    other.verify_with(&options, &NoProgress).unwrap();
    assert_eq!(other.fragments().unwrap().usage()[&service("mail")].aside, 1);
}
