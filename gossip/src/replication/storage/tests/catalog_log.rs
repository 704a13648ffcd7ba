//! Catalogs in their files: what a new one costs, and what is left of damaged ones.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::{PackId, SnapshotId};

use super::world::*;
use crate::replication::logic::{Catalog, Entry, Pack};

/// A snapshot with a manifest of 4 KB, of a pack that nobody has.
fn entry(number: u64) -> Entry {
    let manifest = noise(number, 4_000);
    let pack =
        Pack { id: PackId::of(&number.to_le_bytes()), bytes: 70_000, cut: None, sheet: None, added: 0 };
    let id = SnapshotId::of_manifest(&manifest);
    let manifest = Arc::from(manifest);
    Entry {
        id,
        term: term(1, 1),
        origin: None,
        seq: number,
        added: 0,
        base: None,
        manifest,
        packs: vec![pack],
    }
}

/// What a server retained, one after the other: dozens of snapshots, each time one more and the oldest no longer.
fn catalogs(count: u64) -> Vec<Arc<Catalog>> {
    let mut all: Vec<Arc<Catalog>> = Vec::new();
    for first in 0..count {
        let entries = (first..first + 90).map(entry).collect();
        all.push(catalog(1, all.last().map(|known| &**known), entries, &[]));
    }
    all
}

fn file(node: &Node, end: &str) -> PathBuf {
    let mut files = fs::read_dir(node.file("")).unwrap().map(|entry| entry.unwrap().path());
    files.find(|path| path.to_str().unwrap().ends_with(end)).unwrap()
}

/// Each of them was written whole: over a megabyte for a snapshot of a service with hundreds.
#[test]
fn a_snapshot_costs_its_own_entry_and_not_all_of_the_catalog() {
    let node = Node::new(2);
    let all = catalogs(150);
    let (mut written, mut changes, mut whole) = (0, 0, (0, 0));
    for catalog in &all {
        node.depot().remember(catalog).unwrap();
        for file in fs::read_dir(node.file("")).unwrap() {
            let file = file.unwrap();
            let metadata = file.metadata().unwrap();
            if file.file_name().to_str().unwrap().ends_with(".changes") {
                // Where it is smaller, it has begun anew.
                let before = if metadata.len() < changes { 0 } else { changes };
                written += metadata.len() - before;
                changes = metadata.len();
            } else if metadata.ino() != whole.0 {
                written += metadata.len();
                whole = (metadata.ino(), metadata.len());
            }
        }
    }
    assert!(written < 5 * whole.1, "{written} bytes for {} catalogs of {}", all.len(), whole.1);
    assert_eq!(node.again().kept.catalogs, all[all.len() - 1..]);
}

#[test]
fn what_was_not_written_to_its_end_is_no_damage() {
    let node = Node::new(2);
    let all = catalogs(4);
    all[..3].iter().for_each(|catalog| _ = node.depot().remember(catalog).unwrap());
    let changes = file(&node, ".changes");
    let bytes = fs::read(&changes).unwrap();
    fs::write(&changes, &bytes[..bytes.len() - 9]).unwrap();
    let node = node.again();
    assert_eq!(node.kept.catalogs, all[1..2]);
    node.depot().remember(&all[3]).unwrap();
    assert_eq!(node.again().kept.catalogs, all[3..]);
}

#[test]
fn of_damaged_changes_the_catalog_before_them_is_left_until_a_new_one_comes() {
    let node = Node::new(2);
    let all = catalogs(5);
    all[..4].iter().for_each(|catalog| _ = node.depot().remember(catalog).unwrap());
    let changes = file(&node, ".changes");
    let mut bytes = fs::read(&changes).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&changes, &bytes).unwrap();
    let node = node.again();
    assert_eq!(node.kept.catalogs, all[1..2], "what was before the damage");
    assert!(file(&node, ".changes.damaged").exists());
    assert!(!node.depot().known().is_certain(&service(SERVICE)), "nobody knows what else was listed");
    node.depot().remember(&all[4]).unwrap();
    assert!(node.depot().known().is_certain(&service(SERVICE)));
    assert_eq!(node.again().kept.catalogs, all[4..]);
}
