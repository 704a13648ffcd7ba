//! A server whose store has less than others keep for it: what it has not dropped stays, and comes back.

use std::collections::BTreeSet;

use super::world::*;
use crate::replication::logic::{Entry, Part};
use sustain_proto::SnapshotId;

fn ids(entries: &[Entry]) -> BTreeSet<SnapshotId> {
    entries.iter().map(|entry| entry.id).collect()
}

/// A server with three snapshots.
fn server() -> (Node, Vec<(SnapshotId, Vec<u8>)>) {
    let server = Node::new(1);
    let pushed =
        (1..=3).map(|seed| noise(seed, 3 * GROUP)).map(|bytes| (server.push(&bytes), bytes)).collect();
    (server, pushed)
}

/// It was installed anew, published its empty store, and everybody dropped what was durable.
#[test]
fn a_server_with_an_empty_store_lists_what_others_keep_for_it_and_gets_it_back() {
    let (server, pushed) = server();
    let catalog = published(&server, None, None, &[]);
    let anew = Node::knowing(1, &catalog);
    let entries = anew.depot().entries(&service(SERVICE), term(1, 1), None, None).unwrap();
    assert_eq!(ids(&entries), ids(&catalog.entries));
    let lacking: Vec<Part> = anew.depot().lacking(&entries);
    assert_eq!(lacking.len(), catalog.packs().len());
    for pack in catalog.packs() {
        receive(server.depot(), anew.depot(), &pack.whole(), &pack).unwrap();
    }
    assert_eq!(anew.depot().sync(&lacking).imported.len(), 3);
    for (id, bytes) in &pushed {
        assert_eq!(anew.restored(*id), *bytes);
    }
}

/// Another node had fetched the newest one only, went on from there, and its catalog replaced the first one's.
#[test]
fn who_goes_on_from_another_s_newest_snapshot_has_the_older_ones_kept_too() {
    let (server, pushed) = server();
    let catalog = published(&server, None, None, &[]);
    let next = Node::knowing(2, &catalog);
    let newest = catalog.entries.iter().find(|entry| entry.id == pushed[2].0).unwrap();
    for pack in catalog.needed_by(newest).into_values() {
        receive(server.depot(), next.depot(), &pack.whole(), &pack).unwrap();
        next.depot().sync(&[pack.whole()]);
    }
    next.push(&noise(4, 3 * GROUP));
    let newest = next.store.snapshots(Some(&service(SERVICE))).unwrap().pop().unwrap();
    assert_eq!(newest.term.node, next.me);
    let entries = next.depot().entries(&service(SERVICE), newest.term, None, Some(&catalog)).unwrap();
    assert_eq!(entries.len(), 4);
    assert!(ids(&entries).is_superset(&ids(&catalog.entries)));
}

#[test]
fn what_a_rebase_has_dropped_does_not_come_back() {
    let (server, _) = server();
    let catalog = published(&server, None, None, &[]);
    server.store.rebase(&service(SERVICE), None).unwrap();
    let list = |server: &Node| {
        let entries = server.depot().entries(&service(SERVICE), term(1, 1), None, Some(&catalog));
        ids(&entries.unwrap())
    };
    let left = list(&server);
    assert!(left.len() == 1 && left.is_disjoint(&ids(&catalog.entries)));
    published(&server, Some(&catalog), None, &[]);
    assert_eq!(list(&server.again()), left, "also not when nobody remembers having had it");
}

/// A second collection right after the first found the catalog of that one, and had back what it had dropped.
#[test]
fn what_is_dropped_before_any_catalog_listed_it_does_not_come_back_either() {
    let (server, pushed) = server();
    let list = |known| server.depot().entries(&service(SERVICE), term(1, 1), None, known).unwrap();
    let entries = list(None);
    server.store.rebase(&service(SERVICE), None).unwrap();
    // Only now is it published what there was before.
    let late = catalog(1, None, entries, &[]);
    assert!(late.entries.iter().any(|entry| entry.id == pushed[0].0));
    server.depot().remember(&late).unwrap();
    assert_eq!(list(Some(&late)).len(), 1);
    assert_eq!(server.store.snapshots(Some(&service(SERVICE))).unwrap().len(), 1);
}
