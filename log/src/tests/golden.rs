//! The frozen encodings of the log's file and messages.

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Term, TermOrigin};

use super::{frozen, node, snapshot, summary};
use crate::entry::{Entry, Header, Point, Position, Voter};
use crate::file::v1::load;
use crate::protocol::messages::{Reply, Request, Standing, decode, encode};
use crate::protocol::replica::Replica;

fn term(counter: u64) -> Term {
    Term { counter, node: node(0x11), nonce: 300 }
}

fn position(index: u64) -> Position {
    Position { term: term(3), index }
}

fn voters(number: usize) -> Vec<Voter> {
    vec![Voter { node: node(number), incarnation: 7 }]
}

fn point() -> Point {
    Point { position: position(200), hash: [0x33; 32], snapshot: snapshot(41), voters: voters(0x22) }
}

/// A checkpoint from which a snapshot is written, and a change of voters. The second holds the hash of the first.
fn entries() -> Vec<Entry> {
    let (previous, snapshot) = (point().hash, Some(snapshot(42)));
    let header = Header { position: position(201), previous, voters: Vec::new(), snapshot };
    let first = Entry::new(header, b"payload".to_vec());
    let header =
        Header { position: position(202), previous: first.hash(), voters: voters(0x44), snapshot: None };
    vec![first, Entry::new(header, Vec::new())]
}

fn requests() -> [Request; 4] {
    [
        Request::Probe { term: term(3), committed: 199, points: vec![point()], awaits_snapshot: true },
        Request::Append { term: term(3), committed: 200, entries: entries() },
        Request::Promise { term: term(4) },
        Request::Fetch { term: term(4), after: 201 },
    ]
}

#[test]
fn the_frozen_file_of_log_format_1_is_read() {
    let place = 5;
    let (bytes, mut replica) = (frozen::samples("log-file", &[Vec::new()]).remove(0), Replica::new(0));
    assert_eq!(load(&mut replica, place, &bytes).unwrap().end, bytes.len());
    assert_eq!((replica.incarnation, replica.promised), (7, Some(term(4))));
    let chain = replica.chain.unwrap();
    assert_eq!((chain.start(), chain.entries().cloned().collect()), (&point(), entries()));
}

#[test]
fn messages_are_frozen() {
    frozen::assert_values(
        "log-request",
        &requests(),
        |it| encode(it).unwrap(),
        |it| decode(&it[4..]).unwrap(),
    );
    let origin = Some(TermOrigin { parent: term(2), seq: 40 });
    let standing = Standing {
        incarnation: 7,
        last: Some(position(202)),
        voters: voters(0x44),
        samples: vec![(201, [0x55; 32])],
        is_full: false,
        points: vec![point()],
        held: vec![SnapshotSummary { origin, ..summary(snapshot(41)) }],
    };
    let replies = [
        Reply::Standing(Box::new(standing)),
        Reply::Entries(entries()),
        Reply::Appended(202),
        Reply::Rejected,
        Reply::Superseded(term(4)),
        Reply::Failed("full".to_owned()),
    ];
    frozen::assert_values("log-reply", &replies, |it| encode(it).unwrap(), |it| decode(&it[4..]).unwrap());
}

fn bookmark() -> Point {
    Point::bookmark(position(200), point().hash, voters(0x22))
}

fn probe_of_witness() -> Request {
    Request::Probe { term: term(3), committed: 199, points: vec![bookmark()], awaits_snapshot: false }
}

#[test]
fn a_bookmark_is_frozen() {
    frozen::assert_values(
        "log-bookmark",
        &[probe_of_witness()],
        |it| encode(it).unwrap(),
        |it| decode(&it[4..]).unwrap(),
    );
}

#[test]
fn the_frozen_file_of_a_witness_is_read() {
    let place = 5;
    let bytes = frozen::samples("witness-log-file", &[Vec::new()]).remove(0);
    let mut replica = Replica::new(0);
    assert_eq!(load(&mut replica, place, &bytes).unwrap().end, bytes.len());
    let chain = replica.chain.unwrap();
    assert!(chain.start().is_bookmark());
    assert_eq!((chain.start(), chain.entries().cloned().collect()), (&bookmark(), entries()));
}
