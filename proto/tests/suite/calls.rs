//! The calls of wire version 5, and the run records that they carry.

use proptest::option;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sustain_proto::wire::{
    AnyRequest, BranchReport, Call, Lane, Readiness, Reply, Request, RunRecord, SnapshotSummary, View,
};
use sustain_proto::{
    FRAME_HEADER_BYTES, NodeId, SnapshotId, Term, TermOrigin, decode_frame, encode_frame, limits,
};

const BYTES_MAX: usize = Lane::Control.frame_bytes_max();

/// Builds a record from its numeric fields.
fn record(numbers: [u64; 7], [origin, observed_seq, defeat]: [Option<u64>; 3]) -> RunRecord {
    let [counter, traffic_seq, durable_seq, retained_seq, settled_seq, pinned_seq, failed_seq] = numbers;
    let term = Term { counter, node: NodeId::from_bytes([1; 32]), nonce: u64::MAX };
    let (origin, defeat) =
        (origin.map(|seq| TermOrigin { parent: term, seq }), defeat.map(|seq| (seq, term)));
    RunRecord {
        term,
        origin,
        traffic_seq,
        observed_seq,
        durable_seq,
        retained_seq,
        settled_seq,
        pinned_seq,
        failed_seq,
        defeat,
    }
}

fn records() -> impl Strategy<Value = RunRecord> {
    (any::<[u64; 7]>(), proptest::array::uniform3(option::of(any::<u64>())))
        .prop_map(|(all, some)| record(all, some))
}

fn report(runs: Vec<RunRecord>) -> AnyRequest {
    let report = BranchReport { term: runs[0].term, attempt: 1, has_majority: true, priority: 2, runs };
    AnyRequest::Call("mail".parse().unwrap(), Call::Arbitrate(report))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(5), ..ProptestConfig::default() })]

    #[test]
    fn record_merge_is_order_independent(a in records(), b in records(), c in records()) {
        prop_assert_eq!(a.join(b).join(c), c.join(b.join(a)).join(a));
    }

    #[test]
    fn truncated_call_is_rejected(runs in proptest::collection::vec(records(), 1..4), cut in 1_usize..60) {
        let call = report(runs);
        let body = call.encode().unwrap().split_off(FRAME_HEADER_BYTES);
        prop_assert_eq!(AnyRequest::decode(&body, BYTES_MAX).unwrap(), call);
        prop_assert!(AnyRequest::decode(&body[..body.len() - cut], BYTES_MAX).is_err());
        prop_assert!(decode_frame::<Request>(&body, BYTES_MAX).is_err());
    }
}

#[test]
fn released_request_encoding_is_unchanged() {
    let request = Request::Mark { service: "mail".parse().unwrap() };
    let frame = encode_frame(&request, BYTES_MAX).unwrap();
    let decoded = AnyRequest::decode(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    assert_eq!((decoded.encode().unwrap(), decoded), (frame, request.into()));
}

#[test]
fn the_largest_view_fits_a_frame_and_one_more_record_is_refused() {
    let run @ RunRecord { term, origin, .. } = record([u64::MAX; 7], [Some(u64::MAX); 3]);
    let tip = SnapshotSummary {
        id: SnapshotId::from_bytes([2; 32]),
        term,
        origin,
        seq: u64::MAX,
        durable: true,
        whole: true,
    };
    let text = Some("x".repeat(limits::MESSAGE_TEXT_BYTES_MAX));
    let definition = vec![("x".repeat(20), "x".repeat(200)); limits::DEFINITION_SETTINGS_MAX];
    let readiness = Readiness {
        obstacle: text.clone(),
        is_full: true,
        problem: text,
        definition,
        ..Readiness::default()
    };
    let view = View {
        runs: vec![run; limits::RUNS_MAX],
        tips: vec![tip; limits::TIPS_MAX],
        readiness,
        ..View::default()
    };
    assert!(encode_frame(&Reply::View(view.into()), BYTES_MAX).is_ok());
    let frame = report(vec![run; limits::RUNS_MAX + 1]).encode().unwrap();
    assert!(AnyRequest::decode(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).is_err());
}
