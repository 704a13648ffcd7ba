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
use crate::file::LogFile;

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

/// Opens a replica whose file is rewritten often. One that already has segments keeps them.
fn open_unsegmented(disk: &Simulated, incarnation: u64) -> LogFile {
    let mut log = LogFile::open(Arc::new(disk.clone()), Path::new(PATH), 1, incarnation).unwrap();
    log.slack_bytes = 2_000;
    log.segment_bytes = 1_024;
    log
}

/// Opens a replica whose segments are recycled often.
fn open(disk: &Simulated, incarnation: u64) -> LogFile {
    let mut log = open_unsegmented(disk, incarnation);
    log.has_segments = true;
    log
}
