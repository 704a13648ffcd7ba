//! Reproducing another store's packs from replayed chunks.

use std::sync::Arc;

use sustain_proto::SnapshotId;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::{Reproduction, Store};

use crate::common::*;
use crate::receive_groups::bytes_of;
use crate::replication::{copy_pack, open};

/// Imports a snapshot, and returns the share of its new packs that could not be reproduced.
fn reproduce(from: &Store, to: &Store, id: SnapshotId) -> f64 {
    let mut total = 0;
    let mut fetched = 0;
    for pack in from.packs_needed(id).unwrap().into_iter().filter(|pack| !to.has_pack(&pack.id)) {
        let original = bytes_of(from, pack.id);
        let directory = to.open_directory(pack, &original).unwrap();
        let Reproduction { mut bytes, gaps } = to.reproduce_pack(&service("mail"), &directory).unwrap();
        for gap in gaps {
            fetched += gap.len();
            bytes[gap.clone()].copy_from_slice(&original[gap]);
        }
        total += bytes.len();
        let mut receiver = to.receive_pack(pack.id, pack.bytes).unwrap();
        receiver.write(&bytes).unwrap();
        receiver.finish().unwrap();
    }
    to.import(&from.manifests_for(id).unwrap()).unwrap();
    fetched as f64 / total as f64
}

fn reproduces_deltas() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = directories.each_ref().map(open);
    let mut ram = memory_like(0, 40 * CHUNK_BYTES - 100);
    let base = push(&from, "mail", &regions(&[("ram", ram.clone())]));
    for pack in &base.packs {
        copy_pack(&from, &to, pack.id);
    }
    to.import(&from.manifests_for(base.snapshot).unwrap()).unwrap();
    let key = manifest(&to, base.snapshot).key;
    for round in 1..10 {
        let mut offered = ram.clone();
        for (seed, chunk) in (100 * round..).zip(ram.chunks_mut(CHUNK_BYTES)) {
            let start = (seed as usize * 7_919) % 50_000;
            chunk[start..start + 3_000].copy_from_slice(&noise(seed, 3_000));
            chunk[start + 3_000..start + 12_000].fill((seed % 2) as u8);
        }
        let content = regions(&[("disk", noise(round, CHUNK_BYTES)), ("ram", ram.clone())]);
        // Every third replay yields outdated chunks, which must not be used.
        let is_current = round % 3 > 0;
        if is_current {
            offered = [noise(round, CHUNK_BYTES), ram.clone()].concat();
        }
        let chunks = offered.chunks(CHUNK_BYTES).map(|chunk| Arc::new(chunk.to_vec())).collect();
        let _offered = to.offer_chunks(key, chunks).unwrap();
        let id = push(&from, "mail", &content).snapshot;
        let share = reproduce(&from, &to, id);
        assert!(if is_current { share < 0.02 } else { share > 0.9 }, "{share} in round {round}");
        assert!(restore(&to, id) == content);
        let mut chunk = vec![0; CHUNK_BYTES];
        to.open_snapshot(id).unwrap().read_chunk(&region("ram"), 0, &mut chunk).unwrap();
        assert!(ram.starts_with(&chunk));
    }
    verify_good(&to);
}

#[test]
fn a_delta_is_reproduced_from_exactly_its_chunks_in_both_formats() {
    reproduces_deltas();
    in_format_1(reproduces_deltas);
}
