//! Two branches of one service in one store, which may have stored the same chunks differently.

use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};
use sustain_store::{PushLineage, PushRequest, Store};

use crate::common::*;
use crate::replication::replicate;
use crate::simulated_disk::Simulated;
use crate::world::open;

const CHUNK: usize = 65_536;
const PAGE: usize = 4_096;
const CHUNKS: usize = 6;

/// Sets one or two pages of each chunk to one of a few values, so that two branches reach the same chunks by
/// different steps.
fn step(ram: &mut [u8], seed: u64) {
    for (chunk, random) in noise(seed, 3 * CHUNKS).chunks(3).enumerate() {
        for at in [random[0] % 4, random[1] % 4] {
            let (page, which) = (usize::from(at), u64::from(random[2] % 2));
            let start = chunk * CHUNK + page * PAGE;
            ram[start..start + PAGE].copy_from_slice(&noise(1_000 + 10 * u64::from(at) + which, PAGE));
        }
    }
}

/// One of the two primaries in a network partition.
struct Side {
    store: Store,
    term: Term,
    ram: Vec<u8>,
    last: (SnapshotId, u64),
}

impl Side {
    fn save(&mut self, seed: u64, origin: TermOrigin) {
        step(&mut self.ram, seed);
        let (parent, seq) = self.last;
        let lineage = PushLineage::Explicit {
            term: self.term,
            origin: Some(origin),
            parents: vec![parent],
            seq: seq + 1,
        };
        let request = PushRequest { service: service("mail"), lineage, time_ms: seed };
        let mut push = self.store.begin_push(request).unwrap();
        push.ingest(&region("ram"), &Bytes(&self.ram)).unwrap();
        self.last = (push.commit().unwrap().snapshot, seq + 1);
    }
}

/// Regression test: after a merge, snapshots listed packs of both primaries. A chunk present in both was read from
/// the pack that lacked its shared pages, so the snapshots could not be restored.
#[test]
pub(crate) fn snapshots_after_a_partition_are_readable_whatever_the_other_primary_stored() {
    diverge_and_merge(1);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_snapshots_after_a_partition_are_readable_whatever_the_other_primary_stored() {
    diverge_and_merge(3);
}

fn diverge_and_merge(seeds: u64) {
    for seed in 0..seeds {
        let disks = [(); 3].map(|()| Simulated::default());
        let [north, south, third] = [0, 1, 2].map(|at| open(&disks[at]).unwrap());
        let ram = noise(seed + 1, CHUNKS * CHUNK);
        let base = push(&north, "mail", &regions(&[("ram", ram.clone())]));
        for other in [&south, &third] {
            replicate(&north, other, base.snapshot);
        }
        let info = north.snapshots(Some(&service("mail"))).unwrap().remove(0);
        let origin = TermOrigin { parent: info.term, seq: info.seq };
        let side = |store: Store, counter: u64| Side {
            store,
            term: Term { counter, node: NodeId::from_bytes([counter as u8; 32]), nonce: counter },
            ram: ram.clone(),
            last: (info.id, info.seq),
        };
        let (mut north, mut south) = (side(north, 7), side(south, 8));
        for number in 0..40 {
            let now = seed * 1_000 + number;
            if number < 15 {
                north.save(now, origin);
                south.save(now + 500, origin);
                // The third store is on the southern side.
                replicate(&south.store, &third, south.last.0);
                continue;
            }
            if number == 15 {
                replicate(&north.store, &south.store, north.last.0);
            }
            if number % 5 == 0 {
                // Reopen the store to clear the state cached by earlier pushes.
                south.store = open(&disks[1]).unwrap();
            }
            south.save(now, origin);
            replicate(&south.store, &third, south.last.0);
            assert!(restore(&third, south.last.0)["ram"] == south.ram, "seed {seed}, snapshot {number}");
        }
        verify_good(&south.store);
    }
}
