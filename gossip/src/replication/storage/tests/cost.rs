//! Measures the replica store's overhead over direct store calls. It has no pass criterion; run it in a release build
//! with `--ignored --nocapture`.

use std::sync::Arc;
use std::time::Instant;

use sustain_proto::{GroupList, PackRef};

use super::world::*;
use crate::replication::logic::{Catalog, Pack, Part};
use crate::replication::storage::PartList;

/// A primary and its catalog after `pushes` pushes of `bytes` new bytes each.
fn offer(pushes: usize, bytes: usize) -> (Node, Arc<Catalog>) {
    let primary = Node::new(1);
    let mut content = vec![0; pushes.min(100) * bytes];
    let parts = content.len() / bytes;
    for push in 0..pushes {
        let at = push % parts * bytes;
        content[at..at + bytes].copy_from_slice(&noise(push as u64, bytes));
        primary.push(&content);
    }
    let catalog = published(&primary, None, None, &[]);
    (primary, catalog)
}

type PackData = Vec<(Pack, PartList, Vec<u8>)>;

fn packs_with_data(primary: &Node, catalog: &Catalog) -> PackData {
    let load = |pack: Pack| {
        let list = primary.replica().list(&pack.whole(), &pack).unwrap().unwrap();
        (pack, list, bytes_of(primary.replica(), &pack.whole(), &pack).unwrap())
    };
    catalog.packs().into_iter().map(load).collect()
}

/// Times the same work with direct store calls.
fn time_store(packs_with_data: &PackData, catalog: &Catalog, batch: usize) -> f64 {
    let node = Node::new(2);
    let started = Instant::now();
    for some in packs_with_data.chunks(batch) {
        let receivers: Vec<_> = some
            .iter()
            .map(|(pack, list, bytes)| {
                let list = GroupList::check(*pack.id.as_bytes(), pack.bytes, list.values.clone()).unwrap();
                let reference = PackRef { id: pack.id, bytes: pack.bytes };
                let receiver = node.store.receive_groups(reference, list).unwrap().unwrap();
                for (group, bytes) in bytes.chunks(GROUP).enumerate() {
                    receiver.write(group, bytes).unwrap();
                }
                receiver
            })
            .collect();
        node.store.keep_received(&receivers).unwrap();
    }
    let manifests: Vec<Vec<u8>> = catalog.entries.iter().map(|entry| entry.manifest.to_vec()).collect();
    node.store.import(&manifests).unwrap();
    started.elapsed().as_secs_f64()
}

fn time_replica_store(packs_with_data: &PackData, catalog: &Arc<Catalog>, batch: usize) -> (f64, f64) {
    let node = Node::new(2);
    let started = Instant::now();
    node.replica().save_catalog(catalog).unwrap();
    let remembered = started.elapsed().as_secs_f64();
    let mut imported = 0;
    for some in packs_with_data.chunks(batch) {
        for (pack, list, bytes) in some {
            let receiver = node.replica().receive(pack, &pack.whole(), list.clone()).unwrap();
            for (group, bytes) in bytes.chunks(GROUP).enumerate() {
                receiver.write(group, bytes).unwrap();
            }
        }
        let parts: Vec<Part> = some.iter().map(|(pack, ..)| pack.whole()).collect();
        imported += node.replica().sync(&parts).imported.len();
    }
    assert_eq!(imported, catalog.entries.len());
    (started.elapsed().as_secs_f64(), remembered)
}

#[test]
#[ignore = "a measurement; run cargo test -r -p sustain-gossip --lib tests::cost -- --ignored --nocapture"]
#[allow(clippy::print_stderr)]
fn receiving_syncing_and_importing() {
    for (pushes, bytes, batch) in [(500, 64 << 10, 16), (500, 64 << 10, 500), (100, 4 << 20, 16)] {
        let (primary, catalog) = offer(pushes, bytes);
        let packs_with_data = packs_with_data(&primary, &catalog);
        let packs = packs_with_data.len();
        let all: u64 = packs_with_data.iter().map(|(pack, ..)| pack.bytes).sum();
        for round in 0..2 {
            let store = time_store(&packs_with_data, &catalog, batch);
            let (replica, remembered) = time_replica_store(&packs_with_data, &catalog, batch);
            eprintln!(
                "{packs} packs, {all} bytes, batches of {batch}, round {round}: store {store:.2} s, \
                 replica store {replica:.2} s, including {remembered:.3} s for the catalog"
            );
        }
    }
}
