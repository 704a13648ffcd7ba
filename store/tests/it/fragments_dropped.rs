//! How long fragments are kept, which process owns them, and the space that dropping them frees.

use std::collections::BTreeSet;
use std::path::Path;

use sustain_store::{ErrorKind, FragmentError};

use crate::common::*;
use crate::fragments::{CUT, EncodedPack, cut, read, source};

#[test]
fn fragments_are_dropped_when_no_kept_manifest_lists_their_pack() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let from = create(a.path());
    let mut content = regions(&[("ram", noise(5, 300_000))]);
    let base = push(&from, "mail", &content);
    content.get_mut("ram").unwrap()[7] ^= 1;
    let delta = push(&from, "mail", &content);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let manifests = from.manifests_for(delta.snapshot).unwrap();
    // The delta arrives first, so the packs of its base are unknown.
    assert_eq!(fragments.keep_manifests(&manifests[1..]).unwrap(), [delta.snapshot]);
    let packs = from.packs_needed(delta.snapshot).unwrap();
    assert_eq!(packs.len(), 2);
    let encoded_packs: Vec<EncodedPack> = packs.iter().map(|pack| cut(&from, "mail", pack.id, CUT)).collect();
    for encoded in &encoded_packs {
        let appended = fragments.put(&encoded.sheet, 1, &encoded.fragments[1]).unwrap();
        fragments.sync(&[appended]).unwrap();
    }
    assert_eq!(fragments.sweep().unwrap().uncertain, BTreeSet::from([service("mail")]));
    assert_eq!(fragments.held(&service("mail")).len(), 2);
    fragments.keep_manifests(&manifests).unwrap();
    assert_eq!(fragments.packs_without(&service("mail")), []);
    assert_eq!(fragments.sweep().unwrap().fragments, 0);
    let needed = fragments.release(&BTreeSet::from([base.snapshot]));
    assert!(matches!(needed, Err(FragmentError::BaseNeeded { .. })));
    let reader = fragments.open(&encoded_packs[1].sheet.sheet.fragments[1]).unwrap();
    let freed = fragments.release(&BTreeSet::from([delta.snapshot])).unwrap();
    assert_eq!(freed.fragments, 1);
    assert!(reader.read_at(0, &mut [0; 9]).is_err_and(|error| error.kind() == ErrorKind::NotFound));
    let held = fragments.held(&service("mail"));
    assert_eq!((held.len(), held[0].pack), (1, encoded_packs[0].pack));
    assert!(read(&fragments, &held[0].fragment).unwrap() == encoded_packs[0].fragments[1]);
    // Dropping is durable, and dropping the last fragment removes the segment.
    drop((reader, fragments, store));
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    assert_eq!(fragments.held(&service("mail")).len(), 1);
    assert_eq!(fragments.manifests(&service("mail")).len(), 1);
    fragments.release(&BTreeSet::from([base.snapshot])).unwrap();
    assert_eq!(fragments.held(&service("mail")), []);
    let segments = || -> Vec<_> {
        files(b.path())
            .into_iter()
            .filter(|path| path.extension().is_some_and(|end| end == "segment"))
            .collect()
    };
    assert!(segments().is_empty());
    // The next segment does not reuse the number of one that may be awaiting removal.
    let appended = fragments.put(&encoded_packs[0].sheet, 1, &encoded_packs[0].fragments[1]).unwrap();
    fragments.sync(&[appended]).unwrap();
    assert!(segments()[0].ends_with("00000002.segment"), "{:?}", segments());
}

/// The number of disk blocks allocated to a file.
fn blocks(path: &Path) -> u64 {
    std::os::unix::fs::MetadataExt::blocks(&std::fs::metadata(path).unwrap())
}

#[test]
fn dropping_fragments_frees_their_space() {
    let b = tempfile::tempdir().unwrap();
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    let mut kept = Vec::new();
    for seed in 0..3 {
        let a = tempfile::tempdir().unwrap();
        let from = create(a.path());
        let snapshot = push(&from, "mail", &regions(&[("ram", noise(seed, 600_000))]));
        fragments.keep_manifests(&from.manifests_for(snapshot.snapshot).unwrap()).unwrap();
        let encoded = cut(&from, "mail", snapshot.packs[0].id, CUT);
        let appended = fragments.put(&encoded.sheet, 0, &encoded.fragments[0]).unwrap();
        fragments.sync(&[appended]).unwrap();
        kept.push(snapshot.snapshot);
    }
    // A pack that only a local snapshot lists.
    let own = push(&store, "news", &regions(&[("ram", noise(9, 200_000))]));
    let encoded = cut(&store, "news", own.packs[0].id, CUT);
    let appended = fragments.put_sheet(&encoded.sheet).unwrap();
    fragments.sync(&[appended]).unwrap();
    let segment = b.path().join("fragments/mail/00000001.segment");
    let before = blocks(&segment);
    let bytes = fragments.usage()[&service("mail")].bytes;
    let freed = fragments.release(&BTreeSet::from([kept[1]])).unwrap();
    assert_eq!(freed.fragments, 1);
    assert!(freed.bytes > 200_000);
    assert_eq!(fragments.usage()[&service("mail")].bytes, bytes - freed.bytes);
    assert!(before - blocks(&segment) >= 190_000 / 512, "{} of {before}", blocks(&segment));
    assert!(fragments.sheet(&service("news"), &own.packs[0].id).unwrap().is_some());
    verify_good(&store);
    // Garbage collection sweeps the fragments, unless another process owns them.
    drop(fragments);
    assert_eq!(store.sweep_fragments(true).unwrap().unwrap().fragments, 0);
    std::fs::remove_file(b.path().join(format!("fragments/mail/manifests/{}.manifest", kept[0]))).unwrap();
    let swept = store.sweep_fragments(true).unwrap();
    assert_eq!(swept.as_ref().unwrap().fragments, 1);
    let other = create(b.path());
    let kept_elsewhere = other.fragments().unwrap();
    assert_eq!(store.sweep_fragments(false).unwrap(), None);
    drop(kept_elsewhere);
    assert_eq!(store.sweep_fragments(false).unwrap(), swept);
    assert_eq!(store.sweep_fragments(true).unwrap().unwrap().fragments, 0);
}

#[test]
fn a_damaged_manifest_keeps_all_fragments_until_it_is_replaced() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, snapshot, encoded) = source(a.path(), 300_000);
    let manifests = from.manifests_for(snapshot).unwrap();
    {
        let store = create(b.path());
        let fragments = store.fragments().unwrap();
        fragments.keep_manifests(&manifests).unwrap();
        let appended = fragments.put(&encoded.sheet, 0, &encoded.fragments[0]).unwrap();
        fragments.sync(&[appended]).unwrap();
    }
    let file = b.path().join(format!("fragments/mail/manifests/{snapshot}.manifest"));
    flip(&file, 30);
    let store = create(b.path());
    let fragments = store.fragments().unwrap();
    assert_eq!((fragments.bad().len(), fragments.manifests(&service("mail")).len()), (1, 0));
    assert_eq!(fragments.sweep().unwrap().uncertain.len(), 1);
    assert_eq!(fragments.held(&service("mail")).len(), 1);
    fragments.keep_manifests(&manifests).unwrap();
    let swept = fragments.sweep().unwrap();
    assert_eq!((swept.fragments, swept.uncertain.len()), (0, 0));
    assert_eq!(fragments.held(&service("mail")).len(), 1);
}

#[test]
fn one_process_owns_the_fragments_and_others_only_read() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, snapshot, encoded) = source(a.path(), 300_000);
    let (store, other) = (create(b.path()), create(b.path()));
    assert!(other.look_at_fragments().unwrap().is_none(), "the store has no fragments");
    let fragments = store.fragments().unwrap();
    fragments.keep_manifests(&from.manifests_for(snapshot).unwrap()).unwrap();
    let appended = fragments.put(&encoded.sheet, 0, &encoded.fragments[0]).unwrap();
    let id = appended.fragment();
    fragments.sync(&[appended]).unwrap();
    assert_eq!(other.fragments().unwrap_err().kind(), ErrorKind::Busy);
    let seen = other.look_at_fragments().unwrap().unwrap();
    assert!(read(&seen, &id).unwrap() == encoded.fragments[0]);
    assert_eq!(seen.put(&encoded.sheet, 1, &encoded.fragments[1]).unwrap_err().kind(), ErrorKind::ReadOnly);
    assert_eq!(seen.sweep().unwrap_err().kind(), ErrorKind::ReadOnly);
    let appended = fragments.put(&encoded.sheet, 1, &encoded.fragments[1]).unwrap();
    fragments.sync(&[appended]).unwrap();
    fragments.release(&BTreeSet::from([snapshot])).unwrap();
    assert_eq!(
        read(&seen, &id).unwrap_err().kind(),
        ErrorKind::NotFound,
        "a dropped fragment must not be reported as damaged"
    );
    // Handles in one process share their state.
    assert_eq!(store.fragments().unwrap().held(&service("mail")), fragments.held(&service("mail")));
    drop((store, fragments));
    other.fragments().unwrap();
}
