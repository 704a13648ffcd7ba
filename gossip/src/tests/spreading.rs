//! Replication from one node to the others.

use std::time::Duration;

use super::harness::{self, Event, TestNode};
use crate::Tuning;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_reach_all_peers_and_restore_identically() {
    let nodes = harness::start(5, &Tuning::default()).await;
    let mut bytes = harness::noise(1, 3_000_000);
    for round in 0..3_u8 {
        bytes[usize::from(round) * 500_000..][..100_000].fill(round);
        let snapshot = nodes[0].push("mail", &bytes).snapshot;
        nodes[0].retain("mail", 1);
        nodes[0].wait_level(snapshot, 1).await;
        nodes[0].wait_marked(snapshot).await;
        for node in &nodes[1..] {
            node.recorder.wait("import", |events| imported(events, snapshot)).await;
            assert_eq!(node.restored(snapshot), bytes, "round {round}");
        }
    }
    let known = nodes[1].cluster.reported_snapshots(&harness::service_name("mail")).await;
    assert_eq!(known.len(), 4);
    assert!(known.iter().all(|(_, list)| list.len() == 3 && list[2].seq > list[0].seq), "{known:?}");
    harness::stop(&nodes).await;
}

fn imported(events: &[Event], snapshot: sustain_proto::SnapshotId) -> bool {
    events.iter().any(|event| matches!(event, Event::Imported(ids) if ids.contains(&snapshot)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_becomes_durable_only_once_enough_peers_exist() {
    let mut configs = harness::configs(3, &Tuning::default()).into_iter().zip(0..);
    let mut start =
        || configs.next().map(|((socket, config), n)| TestNode::start(n, socket, config)).unwrap();
    let (primary, peer) = (start(), start());
    primary.wait_reachable(&[peer.id()]).await;
    let bytes = harness::noise(1, 300_000);
    let first = primary.push("mail", &bytes).snapshot;
    primary.retain("mail", 1);
    primary.wait_level(first, 0).await;
    assert_eq!(peer.restored(first), bytes);
    // There are two copies including the primary's, but only one on another node.
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert!(!primary.is_marked(first));
    let mut changed = bytes.clone();
    changed[5] ^= 1;
    let second = primary.push("mail", &changed).snapshot;
    primary.retain("mail", 1);
    primary.wait_level(second, 0).await;
    let third = start();
    primary.wait_level(second, 1).await;
    assert_eq!(third.restored(second), changed);
    primary.wait_level(first, 1).await;
    primary.wait_marked(first).await;
    primary.wait_marked(second).await;
    harness::stop(&[primary, peer, third]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_peer_fetches_the_retained_snapshots() {
    let nodes = harness::start(3, &Tuning::default()).await;
    nodes[2].cluster.shutdown().await;
    let mut bytes = harness::noise(1, 400_000);
    let mut last = None;
    for round in 0..4 {
        bytes[round] ^= 0xff;
        let snapshot = nodes[0].push("mail", &bytes).snapshot;
        nodes[0].retain("mail", 0);
        nodes[0].wait_level(snapshot, 0).await;
        last = Some(snapshot);
    }
    let last = last.unwrap();
    let again = nodes[2].restart().await;
    nodes[2].recorder.wait("import", |events| imported(events, last)).await;
    assert_eq!(nodes[2].restored(last), bytes);
    // The newest delta needs only the base, so it may be imported before the others.
    let has_all = || nodes[2].store.snapshots(None).unwrap().len() == 4;
    super::membership::until("the base and all its deltas", has_all).await;
    again.shutdown().await;
    harness::stop(&nodes).await;
}

/// Regression: only the newest snapshot was replicated, so older ones that a rebase had kept existed only on the
/// primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_kept_by_a_rebase_reach_all_peers_including_a_returning_one() {
    let nodes = harness::start(3, &Tuning::default()).await;
    nodes[2].cluster.shutdown().await;
    let mut states = vec![harness::noise(1, 400_000)];
    for round in 1..4 {
        let mut next = states[round - 1].clone();
        next[round * 70_000] ^= 0xff;
        states.push(next);
    }
    states.iter().for_each(|state| drop(nodes[0].push("mail", state)));
    let service = harness::service_name("mail");
    let retention = sustain_store::Retention { keep_last: 3, ..sustain_store::Retention::NOTHING };
    let options = sustain_store::RebaseOptions { retention, ..sustain_store::RebaseOptions::default() };
    let prepared = nodes[0].store.prepare_rebase_with(&service, options, &sustain_store::NoProgress).unwrap();
    let report = prepared.commit(Duration::from_secs(5)).unwrap();
    assert_eq!(report.held.len(), 2);
    nodes[0].retain("mail", 0);
    let again = nodes[2].restart().await;
    for node in &nodes[1..] {
        for (held, state) in report.held.iter().zip([&states[2], &states[1]]) {
            node.recorder.wait("import", |events| imported(events, *held)).await;
            assert_eq!(&node.restored(*held), state);
        }
        assert_eq!(node.restored(report.base), states[3]);
    }
    again.shutdown().await;
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_without_snapshots_is_harmless() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (origin, warm, merged) = (None, Vec::new(), std::collections::BTreeSet::new());
    let term = sustain_proto::Term { counter: 1, node: nodes[0].id(), nonce: 1 };
    let service = harness::service_name("mail");
    nodes[0].cluster.retain(crate::Retain { service, term, origin, tolerance: 0, warm, merged });
    let snapshot = nodes[0].push("mail", b"small").snapshot;
    nodes[0].retain("mail", 0);
    nodes[0].wait_level(snapshot, 0).await;
    assert_eq!(nodes[1].restored(snapshot), b"small");
    harness::stop(&nodes).await;
}
