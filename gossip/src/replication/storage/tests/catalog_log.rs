//! Catalog files: the cost of an update, and recovery from damage.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::{PackId, SnapshotId};

use super::world::*;
use crate::replication::logic::{Catalog, Entry, Pack};

/// An entry with a 4 KB manifest and a pack that no node has.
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

/// Successive catalogs of 90 snapshots; each adds one and drops the oldest.
fn catalogs(count: u64) -> Vec<Arc<Catalog>> {
    let mut all: Vec<Arc<Catalog>> = Vec::new();
    for first in 0..count {
        let entries = (first..first + 90).map(entry).collect();
        all.push(catalog(1, all.last().map(|known| &**known), entries, &[]));
    }
    all
}

fn file(node: &Node, suffix: &str) -> PathBuf {
    let mut files = fs::read_dir(node.file("")).unwrap().map(|entry| entry.unwrap().path());
    files.find(|path| path.to_str().unwrap().ends_with(suffix)).unwrap()
}

/// Regression: every catalog was written in full, over a megabyte per snapshot for a service with hundreds.
#[test]
fn update_writes_only_the_new_entry() {
    let node = Node::new(2);
    let all = catalogs(150);
    let (mut written, mut changes, mut whole) = (0, 0, (0, 0));
    for catalog in &all {
        node.replica().save_catalog(catalog).unwrap();
        for file in fs::read_dir(node.file("")).unwrap() {
            let file = file.unwrap();
            let metadata = file.metadata().unwrap();
            if file.file_name().to_str().unwrap().ends_with(".changes") {
                // A shorter log has been restarted.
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
    assert_eq!(node.reopen().persisted.catalogs, all[all.len() - 1..]);
}

#[test]
fn torn_write_is_not_damage() {
    let node = Node::new(2);
    let all = catalogs(4);
    all[..3].iter().for_each(|catalog| _ = node.replica().save_catalog(catalog).unwrap());
    let changes = file(&node, ".changes");
    let bytes = fs::read(&changes).unwrap();
    fs::write(&changes, &bytes[..bytes.len() - 9]).unwrap();
    let node = node.reopen();
    assert_eq!(node.persisted.catalogs, all[1..2]);
    node.replica().save_catalog(&all[3]).unwrap();
    assert_eq!(node.reopen().persisted.catalogs, all[3..]);
}

#[test]
fn damaged_log_falls_back_to_earlier_catalog() {
    let node = Node::new(2);
    let all = catalogs(5);
    all[..4].iter().for_each(|catalog| _ = node.replica().save_catalog(catalog).unwrap());
    let changes = file(&node, ".changes");
    let mut bytes = fs::read(&changes).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&changes, &bytes).unwrap();
    let node = node.reopen();
    assert_eq!(node.persisted.catalogs, all[1..2], "the catalog before the damaged frame");
    assert!(file(&node, ".changes.damaged").exists());
    assert!(!node.replica().known().is_intact(&service(SERVICE)), "later entries are unknown");
    node.replica().save_catalog(&all[4]).unwrap();
    assert!(node.replica().known().is_intact(&service(SERVICE)));
    assert_eq!(node.reopen().persisted.catalogs, all[4..]);
}
