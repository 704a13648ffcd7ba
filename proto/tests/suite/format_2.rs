//! Manifests of store format 2 and the pages of their pack lists.

use proptest::prelude::*;
use sustain_proto::{
    BaseTree, ChunkId, Extension, ListedPack, Manifest, ManifestError, ManifestV2, PackId, PackPage, PackRef,
    PackUse, PageSummary, PlacedChunk, SnapshotKind, StoreFormat, VersionedManifest, limits,
};

use crate::limits::largest_manifest;
use crate::strategies;

/// Makes a manifest a format 2 base whose numbers are as long as possible.
fn base(mut common: Manifest, direct: usize, pages: usize) -> VersionedManifest {
    if common.base().is_some() {
        common.kind = SnapshotKind::Base { came_from: Vec::new(), held: Vec::new() };
    }
    let pack = |bytes| PackRef { id: PackId::from_bytes([9; 32]), bytes };
    common.indexes.clear();
    common.packs =
        [vec![pack(limits::PACK_BYTES_MAX); direct], vec![pack(limits::PAGE_BYTES_MAX as u64); pages]]
            .concat();
    let mut numbers = limits::PACK_NUMBER_MAX - (direct + pages) as u64..;
    let bytes = limits::PACK_BYTES_MAX * limits::PAGE_PACKS_MAX as u64;
    let page =
        |first| PageSummary { first, packs: limits::PAGE_PACKS_MAX as u32, bytes, live_share_min: 1_000 };
    let tree = BaseTree {
        root: Some(PlacedChunk {
            id: ChunkId::from_bytes([8; 32]),
            pack: u64::MAX,
            record: u32::MAX,
            weight: u32::MAX,
        }),
        pages: numbers.by_ref().take(pages).map(page).collect(),
        direct: numbers
            .take(direct)
            .map(|number| PackUse { number, live_bytes: u64::MAX, is_full: true })
            .collect(),
        next_number: limits::PACK_NUMBER_MAX,
        sweep: (u8::MAX, u64::MAX),
    };
    let extensions = vec![Extension { tag: u32::MAX, bytes: vec![7; limits::EXTENSIONS_BYTES_MAX] }];
    VersionedManifest::new(common, Some(ManifestV2 { tree: Some(tree), chunks: u64::MAX, extensions }))
}

fn manifests() -> impl Strategy<Value = VersionedManifest> {
    (strategies::manifest(), 0..4_usize, 0..4_usize).prop_map(|(common, direct, pages)| match common.base() {
        Some(_) => VersionedManifest::new(common, Some(ManifestV2 { chunks: 5, ..ManifestV2::default() })),
        None => base(common, direct, pages),
    })
}

fn listed(number: u64, live_bytes: u64) -> ListedPack {
    let pack = PackRef { id: PackId::from_bytes([number as u8; 32]), bytes: limits::PACK_BYTES_MAX };
    ListedPack { number, pack, live_bytes, is_full: number.is_multiple_of(2) }
}

#[test]
fn the_largest_base_and_the_largest_page_fit() {
    let manifest = base(largest_manifest(), limits::DIRECT_PACKS_MAX, limits::PAGES_MAX);
    assert_eq!(VersionedManifest::decode(&manifest.encode().unwrap().1).unwrap().1, manifest);
    assert_eq!(
        (manifest.direct_packs().len(), manifest.pages().len()),
        (limits::DIRECT_PACKS_MAX, limits::PAGES_MAX)
    );
    let numbers = limits::PACK_NUMBER_MAX - limits::PAGE_PACKS_MAX as u64..limits::PACK_NUMBER_MAX;
    let mut page = PackPage { packs: numbers.map(|number| listed(number, u64::MAX)).collect() };
    assert_eq!(PackPage::decode(&page.encode().unwrap().1).unwrap(), page);
    page.packs.insert(0, listed(0, 1));
    page.encode().unwrap_err();
}

#[test]
fn the_pack_list_holds_the_most_data_with_as_much_dead_data() {
    let packs = (limits::PAGES_MAX * limits::PAGE_PACKS_MAX / 2) as u64;
    assert!(packs * limits::PACK_BYTES_TARGET >= 2 * limits::DATA_BYTES_MAX);
}

#[test]
fn contradictory_manifests_are_refused() {
    fn v2(manifest: &mut VersionedManifest) -> &mut ManifestV2 {
        manifest.v2.as_mut().unwrap()
    }
    let changes: [fn(&mut VersionedManifest); 8] = [
        |manifest| v2(manifest).tree = None,
        |manifest| v2(manifest).extensions[0].bytes.push(0),
        |manifest| v2(manifest).tree.as_mut().unwrap().direct.reverse(),
        |manifest| v2(manifest).tree.as_mut().unwrap().next_number -= 1,
        |manifest| manifest.common.packs.truncate(1),
        |manifest| manifest.common.packs[3].bytes += 1,
        |manifest| manifest.common.indexes = largest_manifest().indexes,
        |manifest| *manifest = base(largest_manifest(), limits::DIRECT_PACKS_MAX + 1, 0),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut manifest = base(largest_manifest(), 2, 2);
        change(&mut manifest);
        assert!(matches!(manifest.encode(), Err(ManifestError::Invalid { .. })), "change {number}");
    }
}

#[test]
fn empty_and_unordered_pages_are_refused() {
    for packs in [vec![], vec![listed(2, 1), listed(2, 1)], vec![listed(2, 1), listed(1, 1)]] {
        PackPage { packs }.encode().unwrap_err();
    }
}

proptest! {
    #[test]
    fn manifests_round_trip_and_have_one_encoding(manifest in manifests(), at: usize, byte: u8) {
        let (id, mut bytes) = manifest.encode().unwrap();
        prop_assert_eq!(manifest.format(), StoreFormat::V2);
        prop_assert_eq!(Manifest::decode(&bytes).unwrap(), (id, manifest.common.clone()));
        prop_assert_eq!(VersionedManifest::decode(&bytes).unwrap(), (id, manifest));
        let at = at % bytes.len();
        prop_assert!(VersionedManifest::decode(&bytes[..at]).is_err());
        bytes[at] = byte;
        if let Ok((id, changed)) = VersionedManifest::decode(&bytes) {
            prop_assert_eq!(changed.direct_packs().len() + changed.pages().len(), changed.packs.len());
            prop_assert_eq!(changed.encode().unwrap(), (id, bytes));
        }
    }

    #[test]
    fn pages_round_trip_and_damaged_ones_are_safe(
        entries in prop::collection::btree_map(any::<u64>(), any::<u64>(), 1..20), at: usize, byte: u8,
    ) {
        let page = PackPage { packs: entries.into_iter().map(|(number, live)| listed(number, live)).collect() };
        let (file, mut bytes) = page.encode().unwrap();
        prop_assert!(PackPage::is_page(&bytes) && file.id == PackId::of(&bytes));
        prop_assert_eq!(PackPage::decode(&bytes).unwrap(), page);
        let at = at % bytes.len();
        prop_assert!(PackPage::decode(&bytes[..at]).is_err());
        bytes[at] = byte;
        if let Ok(changed) = PackPage::decode(&bytes) {
            prop_assert!(changed.summary().live_share_min <= 1_000 && changed.encode().is_ok());
        }
    }
}

#[test]
fn the_list_of_former_keys_is_frozen() {
    use sustain_proto::{FormerKey, KeyId, former_keys, set_former_keys};
    let keys = [
        FormerKey { key: KeyId::from_bytes([1; 8]), end: 300 },
        FormerKey { key: KeyId::from_bytes([2; 8]), end: 1 << 40 },
    ];
    let mut fields = ManifestV2::default();
    set_former_keys(&mut fields, &keys);
    let Extension { tag, bytes } = fields.extensions[0].clone();
    assert_eq!(tag, 1_801_812_339);
    crate::frozen::assert_bytes("former-keys", &[bytes]);
    assert_eq!(former_keys(&VersionedManifest::new(largest_manifest(), Some(fields))), keys);
}
