//! The number of syncs for which an append waits.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use sustain_store::disk::{Disk, DiskFile};

use super::crashes::INCARNATION;
use super::{PATH, empty_disk, node, snapshot, summary, term};
use crate::entry::Voter;
use crate::file::packs::Packs;
use crate::file::segments::Segments;
use crate::protocol::leader::Leader;
use crate::protocol::replica::Replica;

#[derive(Debug)]
struct Counting(Box<dyn DiskFile>, Arc<AtomicU64>);

impl DiskFile for Counting {
    fn number(&self) -> io::Result<u64> {
        self.0.number()
    }

    fn bytes(&self) -> io::Result<u64> {
        self.0.bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.0.set_bytes(bytes)
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.0.punch(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.1.fetch_add(1, SeqCst);
        self.0.sync()
    }
}

#[test]
fn each_append_costs_one_sync_while_a_log_grows_and_while_it_is_recycled() {
    for payload_bytes in [10, 700, 5_000] {
        let syncs = Arc::new(AtomicU64::new(0));
        let file = Box::new(Counting(empty_disk().create(Path::new(PATH)).unwrap(), syncs.clone()));
        let (mut segments, mut replica) = Segments::create(
            file,
            Packs::new(Arc::new(empty_disk()), Path::new(PATH)),
            &Replica::new(INCARNATION),
            1,
            1_024,
        )
        .unwrap();
        let mut leader = Leader::new(0, term(1), vec![Voter { node: node(0), incarnation: INCARNATION }], 0);
        leader.restart_at(snapshot(1));
        let mut held = [summary(snapshot(1))];
        for round in 0..200 {
            let next = (round > 100 && round % 5 == 0).then(|| snapshot(round));
            leader.append(vec![1; payload_bytes], next);
            held = next.map_or(held, |next| [summary(next)]);
            syncs.store(0, SeqCst);
            while let Some(request) = leader.request_for(node(0)) {
                if let Some(record) = replica.decide(&request, &held) {
                    segments.append(record, &mut replica).unwrap();
                }
                leader.replied(node(0), replica.answer(&request, &held));
            }
            assert!(round < 2 || syncs.load(SeqCst) == 1, "{payload_bytes} bytes, round {round}: {syncs:?}");
        }
    }
}
