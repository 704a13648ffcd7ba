//! A primary whose store has less than its replicas: snapshots that it has not pruned stay listed and are restored.

use std::collections::BTreeSet;

use super::world::*;
use crate::replication::logic::{Entry, Part};
use sustain_proto::SnapshotId;

fn ids(entries: &[Entry]) -> BTreeSet<SnapshotId> {
    entries.iter().map(|entry| entry.id).collect()
}

/// A primary with three snapshots.
fn primary() -> (Node, Vec<(SnapshotId, Vec<u8>)>) {
    let primary = Node::new(1);
    let pushed =
        (1..=3).map(|seed| noise(seed, 3 * GROUP)).map(|bytes| (primary.push(&bytes), bytes)).collect();
    (primary, pushed)
}

/// Regression: a reinstalled primary published its empty store, and every node dropped durable snapshots.
#[test]
fn primary_with_empty_store_lists_and_recovers_replicated_snapshots() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let reinstalled = Node::with_catalog(1, &catalog);
    let entries = reinstalled.replica().entries(&service(SERVICE), term(1, 1), None, None).unwrap();
    assert_eq!(ids(&entries), ids(&catalog.entries));
    let lacking: Vec<Part> = reinstalled.replica().lacking(&entries);
    assert_eq!(lacking.len(), catalog.packs().len());
    for pack in catalog.packs() {
        receive(primary.replica(), reinstalled.replica(), &pack.whole(), &pack).unwrap();
    }
    assert_eq!(reinstalled.replica().sync(&lacking).imported.len(), 3);
    for (id, bytes) in &pushed {
        assert_eq!(reinstalled.restored(*id), *bytes);
    }
}

/// Regression: a new primary had fetched only the newest snapshot, and its catalog replaced the complete one.
#[test]
fn new_primary_keeps_ancestors_listed() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let next = Node::with_catalog(2, &catalog);
    let newest = catalog.entries.iter().find(|entry| entry.id == pushed[2].0).unwrap();
    for pack in catalog.needed_by(newest).into_values() {
        receive(primary.replica(), next.replica(), &pack.whole(), &pack).unwrap();
        next.replica().sync(&[pack.whole()]);
    }
    next.push(&noise(4, 3 * GROUP));
    let newest = next.store.snapshots(Some(&service(SERVICE))).unwrap().pop().unwrap();
    assert_eq!(newest.term.node, next.me);
    let entries = next.replica().entries(&service(SERVICE), newest.term, None, Some(&catalog)).unwrap();
    assert_eq!(entries.len(), 4);
    assert!(ids(&entries).is_superset(&ids(&catalog.entries)));
}

#[test]
fn rebased_snapshots_do_not_come_back() {
    let (primary, _) = primary();
    let catalog = published(&primary, None, None, &[]);
    primary.store.rebase(&service(SERVICE), None).unwrap();
    let list = |primary: &Node| {
        let entries = primary.replica().entries(&service(SERVICE), term(1, 1), None, Some(&catalog));
        ids(&entries.unwrap())
    };
    let left = list(&primary);
    assert!(left.len() == 1 && left.is_disjoint(&ids(&catalog.entries)));
    published(&primary, Some(&catalog), None, &[]);
    assert_eq!(list(&primary.reopen()), left, "not even after a restart");
}

/// Regression: a second GC right after the first found the older catalog and restored the pruned snapshots.
#[test]
fn snapshots_pruned_before_publication_do_not_come_back() {
    let (primary, pushed) = primary();
    let list = |known| primary.replica().entries(&service(SERVICE), term(1, 1), None, known).unwrap();
    let entries = list(None);
    primary.store.rebase(&service(SERVICE), None).unwrap();
    // The earlier state is published only now.
    let late = catalog(1, None, entries, &[]);
    assert!(late.entries.iter().any(|entry| entry.id == pushed[0].0));
    primary.replica().save_catalog(&late).unwrap();
    assert_eq!(list(Some(&late)).len(), 1);
    assert_eq!(primary.store.snapshots(Some(&service(SERVICE))).unwrap().len(), 1);
}
