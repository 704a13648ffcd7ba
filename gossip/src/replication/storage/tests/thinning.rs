//! A store with more snapshots than a catalog lists.

use std::collections::BTreeSet;

use sustain_proto::{SnapshotId, VersionedManifest};

use super::world::{Node, SERVICE, catalog, published, service, term};
use crate::limits;
use crate::replication::logic::Entry;
use crate::replication::storage::EntriesRequest;

#[test]
fn catalog_lists_the_newest_deltas_and_those_that_are_needed() {
    let primary = Node::new(1);
    let count = limits::ENTRIES_DENSE_MAX + 10;
    let ids: Vec<SnapshotId> = (0..count).map(|number| primary.push(&(number + 1).to_le_bytes())).collect();
    primary.store.pin(ids[2], &"before".parse().unwrap()).unwrap();
    let essential = BTreeSet::from([ids[4]]);
    let request = EntriesRequest {
        service: service(SERVICE),
        term: term(1, 1),
        cut: None,
        known: None,
        is_periodic: true,
        essential,
        staged: None,
    };
    let listed: Vec<SnapshotId> =
        primary.replica().entries_for(&request).unwrap().iter().map(|entry| entry.id).collect();
    assert_eq!(listed[..3], [ids[0], ids[2], ids[4]], "the base, the pin and a replica's target");
    assert_eq!(listed[3..], ids[count + 3 - limits::ENTRIES_DENSE_MAX..]);
    // Regression: pushes of plain files were thinned too, and lost their fragments.
    assert_eq!(published(&primary, None, None, &[]).entries.len(), count);
}

/// Manifests that differ from a snapshot's only in their numbers.
fn renumbered(node: &Node, id: SnapshotId, numbers: std::ops::Range<u64>) -> Vec<(SnapshotId, Vec<u8>)> {
    let (_, mut manifest) = VersionedManifest::decode(&node.store.manifest(id).unwrap().1).unwrap();
    let encode = |seq| {
        manifest.common.seq = seq;
        manifest.encode().unwrap()
    };
    numbers.map(encode).collect()
}

/// Regression: every base was listed, so a store with too many could publish nothing.
#[test]
fn catalog_has_room_for_the_newest_snapshot_however_many_bases_there_are() {
    let primary = Node::new(1);
    let first = primary.push(b"one");
    let bases = renumbered(&primary, first, 2..limits::ENTRIES_MAX as u64 + 2);
    primary.store.import(&bases.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>()).unwrap();
    let newest = primary.push(b"two");
    let entries = primary.replica().entries(&service(SERVICE), term(1, 1), None, None).unwrap();
    assert!((limits::ENTRIES_MAX / 2..limits::ENTRIES_MAX).contains(&entries.len()), "{}", entries.len());
    let last = entries.last().unwrap();
    assert!(last.id == newest && last.base.is_none_or(|base| entries.iter().any(|entry| entry.id == base)));
}

/// Regression: the snapshots that a new primary lacked were added without regard to the limit.
#[test]
fn snapshots_that_only_peers_have_leave_room_for_new_ones() {
    let primary = Node::new(1);
    let ids: Vec<SnapshotId> = (1..=4_u8).map(|number| primary.push(&[number])).collect();
    let mut entries = primary.replica().entries(&service(SERVICE), term(1, 1), None, None).unwrap();
    entries.truncate(2);
    let mut template = entries[1].clone();
    template.packs[0].id = sustain_proto::PackId::of(b"elsewhere");
    for (id, manifest) in renumbered(&primary, ids[1], 100..limits::ENTRIES_MAX as u64 + 98) {
        entries.push(Entry {
            id,
            manifest: manifest.into(),
            seq: entries.len() as u64 + 98,
            ..template.clone()
        });
    }
    let full = catalog(1, None, entries, &[]);
    primary.replica().save_catalog(&full).unwrap();
    let entries = primary.replica().entries(&service(SERVICE), term(1, 1), None, Some(&full)).unwrap();
    assert!((limits::ENTRIES_MAX / 2..limits::ENTRIES_MAX).contains(&entries.len()), "{}", entries.len());
    for id in [ids[0], ids[3], full.entries.last().unwrap().id] {
        assert!(entries.iter().any(|entry| entry.id == id));
    }
}
