//! Two lines of one service in one store: what each of them stores, the other may have stored in another way.

use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};
use sustain_store::{PushLineage, PushRequest, Store};

use crate::common::*;
use crate::replication::{open, replicate};

const CHUNK: usize = 65_536;
const PAGE: usize = 4_096;
const CHUNKS: usize = 6;

/// Changes a page or two of each chunk, to one of a few contents: two lines come to the same chunks by different steps.
fn step(ram: &mut [u8], seed: u64) {
    for (chunk, random) in noise(seed, 3 * CHUNKS).chunks(3).enumerate() {
        for at in [random[0] % 4, random[1] % 4] {
            let (page, which) = (usize::from(at), u64::from(random[2] % 2));
            let start = chunk * CHUNK + page * PAGE;
            ram[start..start + PAGE].copy_from_slice(&noise(1_000 + 10 * u64::from(at) + which, PAGE));
        }
    }
}

/// One of two servers after a cut.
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

/// After a merge in a cluster, snapshots listed packs of both servers. A chunk that was in both was read from that pack
/// in which it did not have the pages which others share with it: nobody could restore them.
#[test]
fn what_a_server_saves_after_a_cut_can_be_read_whatever_the_other_one_has_stored() {
    for seed in 0..3 {
        let folders: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let [north, south, third] = [0, 1, 2].map(|at| open(&folders[at]));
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
                // The third is on the southern side.
                replicate(&south.store, &third, south.last.0);
                continue;
            }
            if number == 15 {
                replicate(&north.store, &south.store, north.last.0);
            }
            if number % 5 == 0 {
                // Nothing is known of the pushes before.
                south.store = open(&folders[1]);
            }
            south.save(now, origin);
            replicate(&south.store, &third, south.last.0);
            assert!(restore(&third, south.last.0)["ram"] == south.ram, "seed {seed}, snapshot {number}");
        }
        verify_good(&south.store);
    }
}
