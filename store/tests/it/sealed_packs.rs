//! Bulk data is written once, and a small read decodes one chunk of it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{PackRef, SnapshotId};
use sustain_store::{FileSource, PackSealer, PushReport, Store};

use crate::common::*;
use crate::replication::{copy_pack, open};

const BYTES: usize = 32 * CHUNK_BYTES;

/// Writes a pack of these chunks beside a store, as its log would.
fn seal(store: &Store, parent: SnapshotId, directory: &Path, data: &[u8]) -> (PackRef, PathBuf) {
    let key = store.service_key(manifest(store, parent).key).unwrap();
    let mut bytes = Vec::new();
    let mut sealer = PackSealer::begin(&key, 1, &mut bytes).unwrap();
    for chunk in data.chunks(CHUNK_BYTES) {
        sealer.seal(chunk, &mut bytes).unwrap().unwrap();
    }
    sealer.end_piece(&bytes);
    let pack = sealer.finish(&mut bytes).unwrap();
    let path = directory.join(pack.id.to_string());
    fs::write(&path, bytes).unwrap();
    (pack, path)
}

fn push_with(store: &Store, disk: &[u8], packs: &[(PackRef, PathBuf)]) -> PushReport {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, disk).unwrap();
    let mut push = begin(store, "mail").unwrap();
    push.offer_packs(packs).unwrap();
    push.ingest(&region("disk"), &FileSource::open(file.path()).unwrap()).unwrap();
    push.commit().unwrap()
}

#[test]
fn a_push_and_a_replica_share_the_files_of_the_sealed_packs_that_the_snapshot_needs() {
    let [here, there, log] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = [&here, &there].map(open);
    let base = push(&from, "mail", &regions(&[("disk", noise(0, BYTES))]));
    base.packs.iter().for_each(|pack| copy_pack(&from, &to, pack.id));
    let mut disk = noise(1, BYTES);
    let used = seal(&from, base.snapshot, log.path(), &disk);
    let overwritten = seal(&from, base.snapshot, log.path(), &noise(2, BYTES));
    disk[5] ^= 1;
    let delta = push_with(&from, &disk, &[used.clone(), overwritten.clone()]);
    assert!(delta.bytes_new < used.0.bytes + 2 * CHUNK_BYTES as u64, "{delta:?}");
    assert!(!pack_file(from.path(), overwritten.0.id).exists());

    to.adopt_pack(used.0, &overwritten.1).unwrap_err();
    to.adopt_pack(used.0, &used.1).unwrap();
    assert_eq!(used.1.metadata().unwrap().nlink(), 3);
    drop(log);
    delta.packs.iter().filter(|pack| **pack != used.0).for_each(|pack| copy_pack(&from, &to, pack.id));
    to.import(&from.manifests_for(delta.snapshot).unwrap()).unwrap();
    for store in [&from, &to] {
        assert!(restore(store, delta.snapshot) == regions(&[("disk", disk.clone())]));
        verify_good(store);
    }
}

#[test]
fn the_chunks_of_a_damaged_or_missing_sealed_pack_are_stored_again() {
    let [here, log] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = open(&here);
    let base = push(&store, "mail", &regions(&[("disk", noise(0, BYTES))]));
    let disk = noise(1, BYTES);
    let packs = disk.chunks(BYTES / 2).map(|half| seal(&store, base.snapshot, log.path(), half));
    let packs: Vec<_> = packs.collect();
    flip(&packs[0].1, 5_000);
    fs::remove_file(&packs[1].1).unwrap();
    let delta = push_with(&store, &disk, &packs);
    assert!(restore(&store, delta.snapshot) == regions(&[("disk", disk)]));
    verify_good(&store);
}

#[test]
fn a_rebase_copies_no_sealed_pack_of_its_base_or_of_a_later_snapshot() {
    let [here, log] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = open(&here);
    let mut disk = vec![0; 4 * BYTES];
    disk[0] = 1;
    let mut ids = vec![push(&store, "mail", &regions(&[("disk", disk.clone())])).snapshot];
    for number in 1..4 {
        let data = noise(number as u64, BYTES);
        disk[number * BYTES..][..BYTES].copy_from_slice(&data);
        disk[number] = 1;
        ids.push(push_with(&store, &disk, &[seal(&store, ids[0], log.path(), &data)]).snapshot);
    }
    for promote in [Some(ids[1]), None] {
        let report = store.rebase(&service("mail"), promote).unwrap();
        assert!(report.bytes_rewritten < CHUNK_BYTES as u64, "{report:?}");
        let newest = store.snapshots(None).unwrap().pop().unwrap().id;
        assert!(restore(&store, newest) == regions(&[("disk", disk.clone())]));
        verify_good(&store);
    }
}

#[test]
fn a_read_of_an_uncompressed_chunk_needs_no_other_chunk_of_its_block() {
    let here = tempfile::tempdir().unwrap();
    let store = open(&here);
    let disk = noise(0, 4 * CHUNK_BYTES);
    push(&store, "mail", &regions(&[("disk", vec![0; disk.len()])]));
    // A delta's block has many chunks, as have the blocks of all bases of earlier releases.
    let delta = push(&store, "mail", &regions(&[("disk", disk.clone())]));
    let reader = store.open_snapshot(delta.snapshot).unwrap();
    flip(&pack_file(store.path(), delta.packs[0].id), CHUNK_BYTES + 100);
    let mut chunk = vec![0; CHUNK_BYTES];
    for position in [0, 2, 3] {
        assert!(reader.is_read_alone(&region("disk"), position));
        reader.read_chunk(&region("disk"), position, &mut chunk).unwrap();
        assert!(chunk == disk[position as usize * CHUNK_BYTES..][..CHUNK_BYTES]);
    }
    reader.read_chunk(&region("disk"), 1, &mut chunk).unwrap_err();
}
