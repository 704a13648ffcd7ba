//! A store with more snapshots than a catalog lists.

use std::collections::BTreeSet;

use sustain_proto::SnapshotId;

use super::world::{Node, SERVICE, service, term};
use crate::limits;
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
        essential,
        staged: None,
    };
    let listed: Vec<SnapshotId> =
        primary.replica().entries_for(&request).unwrap().iter().map(|entry| entry.id).collect();
    assert_eq!(listed[..3], [ids[0], ids[2], ids[4]], "the base, the pin and a replica's target");
    assert_eq!(listed[3..], ids[count + 3 - limits::ENTRIES_DENSE_MAX..]);
}
