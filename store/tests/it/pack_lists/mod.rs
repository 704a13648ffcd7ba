//! The bookkeeping of format 2 pack lists. A store without the key never looks inside a pack, so these tests use
//! invented bases over tiny packs, with pages of any shape and lists of any length.

pub(crate) mod counting;
mod model;
mod scale;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use sustain_proto::{
    BaseTree, Cut, ListedPack, ManifestV2, NodeId, PackId, PackPage, PackRef, PackUse, SnapshotId,
    StoreFormat, VersionedManifest,
};
use sustain_store::disk::Disk;
use sustain_store::{
    ErrorKind, ImportError, KeySource, NoProgress, OpenError, RebaseError, Store, StoreOptions,
};

use crate::common::*;

/// The manifest and the pack of a real snapshot, from which the invented ones are derived.
static TEMPLATE: LazyLock<(sustain_proto::Manifest, Vec<u8>)> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { create: true, ..StoreOptions::default() };
    let store = Store::open_as(dir.path(), options, StoreFormat::V1).unwrap();
    let report = push(&store, "mail", &regions(&[("ram", b"hello".to_vec())]));
    let pack = std::fs::read(pack_file(dir.path(), report.packs[0].id)).unwrap();
    (store.manifest(report.snapshot).unwrap().0, pack)
});

/// The bytes of the invented pack with this number.
fn pack_bytes(number: u64) -> Vec<u8> {
    let mut bytes = TEMPLATE.1.clone();
    bytes[8..16].copy_from_slice(&number.to_le_bytes());
    bytes
}

fn reference(bytes: &[u8]) -> PackRef {
    PackRef { id: PackId::of(bytes), bytes: bytes.len() as u64 }
}

fn pack(number: u64) -> PackRef {
    reference(&pack_bytes(number))
}

/// An invented base.
#[derive(Debug, Clone)]
struct Base {
    id: SnapshotId,
    encoded: Vec<u8>,
    /// The encoded pages.
    pages: Vec<Vec<u8>>,
    /// The numbers of all its packs.
    packs: Vec<u64>,
}

impl Base {
    /// Lists the packs with these numbers in pages, and then directly.
    fn new(seq: u64, pages: &[Vec<u64>], direct: &[u64]) -> Self {
        let mut common = sustain_proto::Manifest { seq, indexes: Vec::new(), ..TEMPLATE.0.clone() };
        common.packs = direct.iter().copied().map(pack).collect();
        // Numbering by place lets a page that keeps its place and its packs keep its id.
        let first = |place: usize| place as u64 * 4_096;
        let uses = (first(pages.len())..).map(|number| PackUse { number, live_bytes: 1, is_full: true });
        let mut tree = BaseTree { direct: uses.take(direct.len()).collect(), ..BaseTree::default() };
        tree.next_number = first(pages.len() + 1);
        let mut encoded_pages = Vec::new();
        for (place, numbers) in pages.iter().enumerate() {
            let entry = |(number, it)| ListedPack { number, pack: pack(it), live_bytes: 1, is_full: true };
            let page = PackPage { packs: (first(place)..).zip(numbers.iter().copied()).map(entry).collect() };
            let (file, encoded) = page.encode().unwrap();
            common.packs.push(file);
            tree.pages.push(page.summary());
            encoded_pages.push(encoded);
        }
        let v2 = ManifestV2 { tree: Some(tree), ..ManifestV2::default() };
        let (id, encoded) = VersionedManifest::new(common, Some(v2)).encode().unwrap();
        Self { id, encoded, pages: encoded_pages, packs: [pages.concat(), direct.to_vec()].concat() }
    }

    fn manifests(&self) -> &[Vec<u8>] {
        std::slice::from_ref(&self.encoded)
    }

    /// The contents of its pages and packs.
    fn files(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.pages.iter().cloned().chain(self.packs.iter().copied().map(pack_bytes))
    }

    fn ids(&self) -> BTreeSet<PackId> {
        self.files().map(|bytes| PackId::of(&bytes)).collect()
    }

    /// Receives what the store says it lacks, as a replica does, and imports the base.
    fn send(&self, store: &Store) -> Result<(), ImportError> {
        loop {
            let missing = store.packs_missing(self.manifests())?;
            if missing.is_empty() {
                return store.import(self.manifests()).map(drop);
            }
            // The newest files come last, and are usually the only ones that are missing.
            let mut missing: BTreeSet<PackId> = missing.into_iter().map(|pack| pack.id).collect();
            let mut files =
                self.pages.iter().cloned().chain(self.packs.iter().rev().copied().map(pack_bytes));
            while !missing.is_empty() {
                let bytes = files.next().expect("the store asked for a pack that the base does not list");
                if missing.remove(&PackId::of(&bytes)) {
                    receive(store, &bytes)?;
                }
            }
        }
    }

    fn drop_from(&self, store: &Store) -> Result<(), RebaseError> {
        store.let_go(&service("mail"), &[self.id].into(), NodeId::from_bytes([0; 32])).map(drop)
    }
}

fn receive(store: &Store, bytes: &[u8]) -> Result<(), ImportError> {
    let mut receiver = store.receive_pack(PackId::of(bytes), bytes.len() as u64)?;
    receiver.write(bytes)?;
    receiver.finish().map(drop)
}

fn open_on(disk: Arc<dyn Disk>, dir: &Path, node: bool) -> Result<Store, OpenError> {
    Store::open(
        dir,
        StoreOptions { key: KeySource::None, create: true, disk, node, ..StoreOptions::default() },
    )
}

fn keyless(dir: &Path) -> Store {
    open_on(Arc::new(sustain_store::disk::RealDisk), dir, false).unwrap()
}

fn stored(dir: &Path) -> BTreeSet<PackId> {
    files(&dir.join("packs"))
        .iter()
        .map(|path| path.file_stem().unwrap().to_str().unwrap().parse().unwrap())
        .collect()
}

fn is_complete(store: &Store, base: &Base) -> bool {
    let known = store.snapshots_known(&service("mail"));
    known.iter().find(|(info, _)| info.id == base.id).expect("the base must be known").1
}

#[test]
fn a_base_is_imported_only_once_its_pages_and_their_packs_are_here() {
    let dir = tempfile::tempdir().unwrap();
    let (store, base) = (keyless(dir.path()), Base::new(1, &[vec![1, 2]], &[3]));
    let page = reference(&base.pages[0]);
    assert_eq!(store.packs_missing(base.manifests()).unwrap(), [page, pack(3)]);
    assert!(
        matches!(store.import_remote(base.manifests()), Err(ImportError::PackMissing { id }) if id == page.id)
    );
    for bytes in [&base.pages[0], &pack_bytes(3), &pack_bytes(1)] {
        receive(&store, bytes).unwrap();
    }
    assert_eq!(store.packs_missing(base.manifests()).unwrap(), [pack(2)]);
    assert!(
        matches!(store.import(base.manifests()), Err(ImportError::PackMissing { id }) if id == pack(2).id)
    );
    base.send(&store).unwrap();
    assert_eq!(store.packs_listed(), base.ids());
    assert_eq!(store.snapshots(None).unwrap()[0].bytes_new, store.packs_bytes());
}

#[test]
fn a_page_that_is_invalid_or_gives_a_wrong_size_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, honest) = (keyless(dir.path()), Base::new(1, &[vec![1, 2]], &[]));
    honest.send(&store).unwrap();
    let mut lying = PackPage::decode(&honest.pages[0]).unwrap();
    lying.packs[0].pack.bytes += 1;
    for bytes in [lying.encode().unwrap().1, b"SUSl and then anything".to_vec(), pack_bytes(9)] {
        let (_, mut manifest) = VersionedManifest::decode(&honest.encoded).unwrap();
        manifest.common.packs = vec![reference(&bytes)];
        receive(&store, &bytes).unwrap();
        let error = store.import(&[manifest.encode().unwrap().1]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{error:?}");
    }
    assert_eq!(store.packs_listed(), honest.ids());
}

#[test]
fn a_damaged_page_keeps_every_pack_until_it_is_received_again() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (Base::new(1, &[vec![1, 2, 3]], &[]), Base::new(2, &[vec![2, 3, 4]], &[]));
    let store = keyless(dir.path());
    [&old, &new].into_iter().for_each(|base| base.send(&store).unwrap());
    drop(store);
    let page = PackId::of(&old.pages[0]);
    flip(&pack_file(dir.path(), page), 20);
    let store = keyless(dir.path());
    assert_eq!(store.verify(&NoProgress).unwrap().bad.len(), 1);
    assert!(store.set_aside_if_damaged(page).unwrap());
    drop(store);
    let store = keyless(dir.path());
    assert_eq!(store.bad_packs().iter().map(|bad| bad.id).collect::<Vec<_>>(), [page]);
    assert!(store.remove_unlisted(false).unwrap().uncertain);
    new.drop_from(&store).unwrap();
    receive(&store, &old.pages[0]).unwrap();
    assert!(is_complete(&store, &old), "the packs that only the damaged page knew of must have stayed");
    drop(store);
    verify_good(&keyless(dir.path()));
    assert_eq!(stored(dir.path()), old.ids());
}

#[test]
fn dropping_a_base_whose_page_is_damaged_removes_nothing_that_another_needs() {
    let dir = tempfile::tempdir().unwrap();
    let bases = [vec![1, 2], vec![2, 3], vec![2, 4]].map(|packs| Base::new(packs[1], &[packs], &[]));
    let store = keyless(dir.path());
    bases.iter().for_each(|base| base.send(&store).unwrap());
    drop(store);
    flip(&pack_file(dir.path(), PackId::of(&bases[1].pages[0])), 20);
    let store = keyless(dir.path());
    bases[1].drop_from(&store).unwrap();
    bases[0].drop_from(&store).unwrap();
    verify_good(&store);
    store.remove_unlisted(false).unwrap();
    assert_eq!(stored(dir.path()), bases[2].ids());
}

#[test]
fn verification_finds_a_paged_pack_that_vanished_while_the_store_was_closed() {
    let dir = tempfile::tempdir().unwrap();
    let base = Base::new(1, &[vec![1, 2]], &[3]);
    base.send(&keyless(dir.path())).unwrap();
    std::fs::remove_file(pack_file(dir.path(), pack(1).id)).unwrap();
    let store = keyless(dir.path());
    let options = sustain_store::VerifyOptions { set_aside: true, ..Default::default() };
    let report = store.verify_with(&options, &NoProgress).unwrap();
    assert_eq!((report.bad.len(), report.damaged.len()), (1, 1), "{report:?}");
    assert_eq!(store.packs_absent(base.id, 9).unwrap(), [pack(1)]);
    base.send(&store).unwrap();
    verify_good(&store);
}

#[test]
fn packs_that_are_expected_one_by_one_are_not_limited() {
    let disk = crate::simulated_disk::Simulated::default();
    let store = open_on(Arc::new(disk), Path::new("/store"), true).unwrap();
    let count = sustain_store::limits::RECEIVED_PACKS_MAX as u64 + 10;
    let ids: Vec<PackId> = (0..count).map(|number| pack(number).id).collect();
    store.expect_packs(&ids, &[]);
    (0..=count).for_each(|number| receive(&store, &pack_bytes(number)).unwrap());
    assert!(ids.iter().chain([&pack(count).id]).all(|id| store.has_pack(id)));
}

/// Regression test: the command that had kept the page open closed it, without knowing what the node expected.
#[test]
fn packs_that_a_node_expects_outlive_the_command_that_pinned_their_page() {
    let (dir, base) = (tempfile::tempdir().unwrap(), Base::new(1, &[vec![1, 2]], &[]));
    let node = open_on(Arc::new(sustain_store::disk::RealDisk), dir.path(), true).unwrap();
    base.send(&node).unwrap();
    node.expect_packs(&[pack(1).id], &[]);
    let drop_base = || base.drop_from(&node).unwrap();
    keyless(dir.path()).verify(&model::WhilePinned(Some(drop_base).into())).unwrap();
    receive(&node, &pack_bytes(3)).unwrap();
    assert_eq!(stored(dir.path()), [pack(1).id, pack(3).id].into());
    assert!(node.has_pack(&pack(1).id));
}

/// Regression test: the summary was cached by the log's inode number and size, and file systems reuse inode numbers.
#[test]
fn the_scrub_summary_of_a_large_store_follows_a_log_with_the_same_stamp() {
    let disk = crate::simulated_disk::Simulated::default();
    let store = open_on(Arc::new(disk.clone()), Path::new("/store"), true).unwrap();
    (0..1_025).for_each(|number| receive(&store, &pack_bytes(number)).unwrap());
    let options = sustain_store::VerifyOptions { set_aside: true, ..Default::default() };
    store.verify_with(&options, &NoProgress).unwrap();
    let before = store.scrubbed().full_ms.unwrap();
    // The lowest bit of that time follows the magic number, the version and the tags of two options.
    disk.damage(Path::new("/store/checked"), |bytes| bytes[8] ^= 1);
    assert_eq!(store.scrubbed().full_ms, Some(before ^ 1));
}

#[test]
fn fragments_stay_while_a_page_of_a_kept_manifest_lists_their_pack() {
    let (source, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (old, new) = (Base::new(1, &[vec![1, 2]], &[3]), Base::new(2, &[vec![2, 3]], &[4]));
    let from = keyless(source.path());
    [&old, &new].into_iter().for_each(|base| base.send(&from).unwrap());
    let options = StoreOptions { key: KeySource::None, create: true, ..StoreOptions::default() };
    let store = Store::open_as(dir.path(), options, StoreFormat::V1).unwrap();
    let fragments = store.fragments().unwrap();
    fragments.keep_manifests(&[old.encoded.clone(), new.encoded.clone()]).unwrap();
    assert_eq!(store.format(), StoreFormat::V2, "an older release would sweep the paged packs' fragments");
    for number in 1..=4 {
        let cut = crate::fragments::cut(
            &from,
            "mail",
            pack(number).id,
            Cut { needed: 2, total: 3, extent_bytes: 4_096 },
        );
        fragments.sync(&[fragments.put(&cut.sheet, 0, &cut.fragments[0]).unwrap()]).unwrap();
    }
    let held = |fragments: &sustain_store::Fragments| {
        let is_held = |number: &u64| !fragments.of_pack(&service("mail"), &pack(*number).id).is_empty();
        (1..=4).filter(is_held).collect::<Vec<_>>()
    };
    assert_eq!(fragments.sweep().unwrap().uncertain, [service("mail")].into(), "the pages are absent");
    [&old, &new].into_iter().for_each(|base| receive(&store, &base.pages[0]).unwrap());
    assert_eq!(fragments.sweep().unwrap(), sustain_store::FragmentsFreed::default());
    drop((fragments, store));

    let store = keyless(dir.path());
    assert_eq!(store.remove_unlisted(false).unwrap().packs, 0, "the pages must stay");
    let fragments = store.fragments().unwrap();
    fragments.sweep().unwrap();
    store.expect_packs(&[pack(1).id], &[]);
    fragments.release(&[old.id].into()).unwrap();
    assert_eq!(held(&fragments), [1, 2, 3, 4]);
    assert_eq!(stored(dir.path()), [PackId::of(&new.pages[0])].into());
    store.expect_packs(&[], &[pack(1).id]);
    fragments.sweep().unwrap();
    assert_eq!(held(&fragments), [2, 3, 4]);
    fragments.release(&[new.id].into()).unwrap();
    assert_eq!((held(&fragments), stored(dir.path())), (Vec::new(), BTreeSet::new()));
}
