//! Tests of snapshot scheduling, and of the snapshot that a rebase promotes.

use sustain_proto::{NodeId, RegionName};

use sustain_store::PushError;

use super::*;

fn term(counter: u64) -> Term {
    Term { counter, node: NodeId::from_bytes([1; 32]), nonce: 0 }
}

fn delta(counter: u64, seq: u8, durable: bool) -> SnapshotInfo {
    SnapshotInfo {
        id: SnapshotId::from_bytes([seq; 32]),
        service: ServiceName::new("counter").unwrap(),
        base: Some(SnapshotId::from_bytes([0; 32])),
        parents: Vec::new(),
        term: term(counter),
        origin: None,
        seq: seq.into(),
        time_ms: 0,
        bytes: 0,
        bytes_new: 0,
        durable,
        level: None,
        came_from: Vec::new(),
    }
}

#[test]
fn a_stall_is_reported_when_it_begins_and_when_it_ends() {
    let mut stall = Stall::default();
    let changes = [false, true, true, false, false].map(|now| {
        stall.now = now;
        stall.change()
    });
    assert_eq!(changes, [None, Some(true), None, Some(false), None]);
}

/// The VM driver wraps the sink's error, which only a rebase can cure.
#[test]
fn too_many_packs_are_seen_through_the_driver_s_own_error() {
    let service = ServiceName::new("counter").unwrap();
    let source = Box::new(PushError::TooManyPacks { service });
    let region = RegionName::new("ram").unwrap();
    assert!(is_generation_full(&SnapshotError::Sink { region, source }));
    assert!(!is_generation_full(&SnapshotError::Busy));
}

/// With too few nodes left, a rebase once promoted a snapshot that no peer had, and dropped the last durable one.
#[test]
fn a_rebase_never_promotes_past_the_newest_durable_snapshot() {
    let origin = Some(TermOrigin { parent: term(1), seq: 3 });
    let list = [delta(1, 2, true), delta(1, 3, true), delta(1, 4, true), delta(2, 5, false)];
    // Number 4 is on the other side of the fork.
    assert_eq!(to_promote(&list, &term(2), origin), Some(SnapshotId::from_bytes([3; 32])));
    assert_eq!(to_promote(&list[3..], &term(2), origin), None);
    let base = SnapshotInfo { base: None, ..delta(2, 6, true) };
    assert_eq!(to_promote(&[delta(2, 5, true), base], &term(2), origin), None);
}
