//! Both ends of the socket, and the receiver beside a faulty disk server.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use proptest::prelude::*;
use sustain_proto::DiskChange;

use super::client::HoldClient;
use super::receiver::Receiver;
use super::server::serve;
use super::wire::{self, Head, Kind};
use crate::driver::Writes;
use crate::limits::{DISCARDS_PER_GRANT_MAX, DISK_BLOCK_BYTES, STREAM_BLOCKS_MAX};
use crate::spec::{OutputHold, SharedHold};
use crate::sys::label::Label;
use crate::sys::socket_server::SocketServer;

const BLOCK: usize = DISK_BLOCK_BYTES as usize;
const LAYER: u64 = 2;
const DISK_BLOCKS: u64 = 10_000;

#[derive(Debug, Default)]
struct Calls(Mutex<Vec<Option<DiskChange>>>);

impl OutputHold for Calls {
    fn ticket(&self) -> u64 {
        0
    }

    fn released(&self) -> u64 {
        0
    }

    fn watch(&self, _: Weak<dyn Fn() + Send + Sync>) {}

    fn flush(&self) {
        self.0.lock().push(None);
    }

    fn admit(&self, change: DiskChange) -> u64 {
        self.0.lock().push(Some(change));
        if change == DiskChange::Zeros { 32 << 20 } else { 3 * DISK_BLOCK_BYTES }
    }
}

fn following() -> Arc<Receiver> {
    let receiver = Arc::new(Receiver::default());
    receiver.expect(LAYER, DISK_BLOCKS);
    receiver.follow(LAYER);
    receiver
}

struct Ends {
    client: HoldClient,
    calls: Arc<Calls>,
    receiver: Arc<Receiver>,
    server: SocketServer,
    dir: tempfile::TempDir,
}

fn connected() -> Ends {
    let dir = tempfile::tempdir().unwrap();
    let calls = Arc::new(Calls::default());
    let receiver = following();
    let server = serve(dir.path(), Label::NO_VM, SharedHold(calls.clone()), receiver.clone()).unwrap();
    let client = HoldClient::find(dir.path(), LAYER - 1).unwrap();
    client.begin_layer(LAYER, true);
    Ends { client, calls, receiver, server, dir }
}

fn data(first_block: u64, fill: u8) -> Vec<u8> {
    let mut records = Vec::new();
    wire::add_data(&mut records, first_block, &[fill; BLOCK]);
    records
}

fn receive(receiver: &Receiver, position: usize, records: &[u8]) -> bool {
    let position = Some(position as u64);
    receiver
        .receive(Head { kind: Kind::Flush, layer: LAYER, position, records_bytes: records.len() }, records)
}

#[test]
fn the_node_hears_of_every_flush_and_of_writes_beyond_their_credit() {
    let Ends { client, calls, server: _server, dir: _dir, .. } = connected();
    assert!(!client.try_admit(1));
    assert_eq!(client.admit(DiskChange::Data, 512).unwrap(), 512);
    assert!(!client.try_admit(3));
    assert!(client.try_admit(1));
    assert_eq!(client.admit(DiskChange::Data, 1 << 20).unwrap(), DISK_BLOCK_BYTES);
    client.flush().unwrap();
    assert_eq!(client.admit(DiskChange::Zeros, 1 << 30).unwrap(), 32 << 20);
    assert_eq!(*calls.0.lock(), [Some(DiskChange::Data), None, Some(DiskChange::Zeros)]);
}

#[test]
fn a_large_grant_admits_only_few_small_discards() {
    let ends = connected();
    for _ in 0..=DISCARDS_PER_GRANT_MAX {
        assert_eq!(ends.client.admit(DiskChange::Zeros, DISK_BLOCK_BYTES).unwrap(), DISK_BLOCK_BYTES);
    }
    assert_eq!(ends.calls.0.lock().len(), 2);
}

#[test]
fn a_flush_fails_if_the_node_cannot_be_told() {
    let Ends { client, server, dir: _dir, .. } = connected();
    drop(server);
    assert!(client.flush().is_err());
    assert!(!client.is_streaming());
}

#[test]
fn a_flush_delivers_the_effect_of_the_writes_before_it() {
    let ends = connected();
    ends.client.record_data(5, &[1; 3 * BLOCK]);
    ends.client.record_zeros(6..500);
    ends.client.record_data(7, &[2; BLOCK]);
    ends.client.flush().unwrap();
    let blocks = [(5, vec![1; BLOCK]), (7, vec![2; BLOCK])].into();
    assert_eq!(ends.receiver.take(), Some(Writes { zeroed: std::iter::once(6..500).collect(), blocks }));
    assert_eq!(ends.receiver.take(), Some(Writes::default()));

    ends.client.record_data(9, &[3; BLOCK]);
    let end = ends.client.deliver(ends.client.begin_layer(LAYER + 1, false));
    assert_eq!(ends.receiver.finish(LAYER, end).unwrap().blocks, [(9, vec![3; BLOCK])].into());
}

#[test]
fn the_first_flush_of_a_restarted_server_ends_the_stream() {
    let ends = connected();
    ends.client.record_data(5, &[1; BLOCK]);
    HoldClient::find(ends.dir.path(), LAYER).unwrap().flush().unwrap();
    assert_eq!(ends.receiver.take(), None);
}

#[test]
fn writes_that_no_cut_takes_end_the_stream_at_both_ends() {
    let ends = connected();
    for block in (0..=STREAM_BLOCKS_MAX as u64).step_by(256) {
        assert!(ends.client.is_streaming());
        ends.client.record_data(block, &vec![1; 256 * BLOCK]);
        ends.client.flush().unwrap();
    }
    assert!(!ends.client.is_streaming());
    assert_eq!(ends.receiver.take(), None);
}

#[test]
fn a_request_that_has_overtaken_another_waits_for_it() {
    let receiver = following();
    let first = data(5, 1);
    std::thread::scope(|scope| {
        let later = scope.spawn(|| receive(&receiver, first.len(), &data(5, 2)));
        assert!(receive(&receiver, 0, &first));
        assert!(later.join().unwrap());
    });
    assert_eq!(receiver.take().unwrap().blocks, [(5, vec![2; BLOCK])].into());
}

#[test]
fn gaps_repetitions_and_invalid_records_end_the_stream() {
    let first = data(5, 1);
    let faults = [
        (first.len() + 1, Vec::new()),
        (0, first.clone()),
        (first.len(), data(DISK_BLOCKS, 1)),
        (first.len(), data(u64::MAX, 1)),
        (first.len(), first[..100].to_vec()),
    ];
    for (position, records) in faults {
        let receiver = following();
        assert!(receive(&receiver, 0, &first));
        assert!(!receive(&receiver, position, &records));
        assert_eq!(receiver.take(), None);
    }
    assert_eq!(following().finish(LAYER, Some(1)), None);
    assert_eq!(following().finish(LAYER, None), None);
}

proptest! {
    #[test]
    fn a_mutated_request_yields_only_writes_within_the_disk(
        changes in prop::collection::vec((prop_oneof![0_usize..34, 8_226_usize..8_239], any::<u8>()), 0..4),
    ) {
        let mut request = wire::fuzz_seed();
        for (at, byte) in changes {
            request[at] = byte;
        }
        wire::fuzz(&request);
    }
}
