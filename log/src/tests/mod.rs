//! Tests of the log, and the values that they share.

mod bad_blocks;
mod checkpoints;
mod copies;
mod crashes;
#[path = "../../../testdata/frozen/mod.rs"]
mod frozen;
mod golden;
#[path = "../../../store/tests/it/power_cut.rs"]
mod power_cut;
mod protocol;
mod routes;
mod sealing;
mod segments;
mod sim;
#[expect(dead_code, reason = "the store's tests use more of it")]
#[path = "../../../store/tests/it/simulated_disk/mod.rs"]
mod simulated_disk;
mod streams;
mod syncs;

use std::path::Path;
use std::sync::Arc;

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, NodeId, SnapshotId, Term};
use sustain_store::disk::Disk;

use self::simulated_disk::Simulated;
use crate::chain::Chain;
use crate::file::LogFile;
use crate::file::v1::checksummed;
use crate::protocol::messages::encode;
use crate::protocol::replica::{Record, Replica};

const PATH: &str = "/logs/db.log";

fn node(number: usize) -> NodeId {
    NodeId::from_bytes([number as u8; 32])
}

fn term(counter: u64) -> Term {
    Term { counter, node: node(0), nonce: 0 }
}

fn snapshot(seq: u64) -> Held {
    Held { term: term(1), seq }
}

fn summary(Held { term, seq }: Held) -> SnapshotSummary {
    SnapshotSummary {
        id: SnapshotId::from_bytes([0; 32]),
        term,
        origin: None,
        seq,
        durable: false,
        whole: true,
    }
}

fn empty_disk() -> Simulated {
    let disk = Simulated::default();
    disk.create_folder(Path::new("/logs")).unwrap();
    disk.sync_folder(Path::new("/")).unwrap();
    disk
}

/// Opens a replica whose segments are recycled often.
fn open(disk: &Simulated, incarnation: u64) -> LogFile {
    let mut log = LogFile::open(Arc::new(disk.clone()), Path::new(PATH), 1, incarnation).unwrap();
    log.slack_bytes = 1_000;
    log.segment_bytes = 1_024;
    log
}

/// Replaces the file with one of log format 2 that has a replica's contents. Its last frame was appended after the
/// file had got its name.
fn write_earlier_layout(disk: &Simulated, replica: &Replica) {
    let frame = |message: Result<Vec<u8>, _>| checksummed(&message.unwrap());
    let start = replica.chain.as_ref().map(|chain| chain.start().clone());
    let mut records = vec![Record { start, ..Record::default() }];
    for entry in replica.chain.iter().flat_map(Chain::entries) {
        records.push(Record { entries: vec![entry.loaded().unwrap()], ..Record::default() });
    }
    records.push(Record { promised: replica.promised, ..Record::default() });
    let mut bytes = frame(encode(&(replica.incarnation, 1_u64, records.len() as u64 - 1)));
    bytes.extend(records.iter().flat_map(|record| frame(encode(record))));
    let _ = disk.remove(Path::new(PATH));
    let file = disk.create(Path::new(PATH)).unwrap();
    file.write_at(0, &bytes).unwrap();
    file.sync().unwrap();
    disk.sync_folder(Path::new("/logs")).unwrap();
}
