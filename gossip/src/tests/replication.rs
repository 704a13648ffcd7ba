//! Replication: every node fetches its share of the retained snapshots.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::gathering::silent;
use super::harness::{self, Event, TestNode};
use crate::{ReplicationStatus, Tuning};

/// The replicators' clocks are stopped, so no step depends on a timer and a busy machine causes no retries. The first
/// snapshot arrives before any node has chosen its fragment index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_sends_each_byte_about_once_and_no_timer_is_needed() {
    let patient = Tuning { request_timeout_ms: 60_000, stall_timeout_ms: 60_000, ..Tuning::default() };
    let start = |((socket, config), number)| {
        let node = TestNode::start(number, socket, config);
        node.cluster.layers().replication.is_time_frozen.store(true, Ordering::Relaxed);
        node
    };
    let nodes: Vec<TestNode> = harness::configs(5, &patient).into_iter().zip(0..).map(start).collect();
    // A message to a node that is not yet reachable would be repeated only by a timer.
    harness::wait_connected(&nodes).await;
    let passed = || nodes[0].cluster.layers().net.uplink.passed.load(Ordering::Relaxed);
    let mut bytes = harness::noise(0, 6 << 20);
    for (round, changed) in [0, 64 << 10, 5 << 20, 5_000].into_iter().enumerate() {
        bytes[..changed].copy_from_slice(&harness::noise(round as u64, changed));
        let before = passed();
        let pushed = nodes[0].push("mail", &bytes);
        nodes[0].retain("mail", 1);
        nodes[0].wait_level(pushed.snapshot, 3).await;
        for node in &nodes[1..] {
            assert_eq!(node.restored(pushed.snapshot), bytes);
        }
        let ratio = (passed() - before) as f64 / pushed.bytes_new as f64;
        assert!((0.99..=1.01).contains(&ratio), "{ratio} in round {round}");
    }
    harness::stop(&nodes).await;
}

/// With erasure coding, a few nodes fetch the complete packs, encode the fragments and pass them on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_sends_each_byte_about_once_to_the_encoders() {
    // With 8 neighbours out of 11, almost no assignment of fragments leaves a node short.
    let patient =
        Tuning { neighbours: 8, request_timeout_ms: 60_000, stall_timeout_ms: 60_000, ..Tuning::default() };
    let nodes = harness::start(12, &patient).await;
    for node in &nodes {
        node.wait_status("enough fragments in the neighbourhood", |status| status.margin >= 0).await;
    }
    let passed = || nodes[0].cluster.layers().net.uplink.passed.load(Ordering::Relaxed);
    let before = passed();
    let pushed = nodes[0].push("files", &harness::noise(3, 6 << 20));
    nodes[0].retain("files", 1);
    for node in &nodes[1..] {
        node.wait_status("its share", |it| it.missing_parts == 0 && it.fragment_bytes > 0).await;
    }
    let ratio = (passed() - before) as f64 / pushed.bytes_new as f64;
    assert!((0.99..=1.3).contains(&ratio), "{ratio}");
    harness::stop(&nodes).await;
}

/// In a cluster larger than one neighbourhood, packs are erasure-coded. Only the primary and the warm standbys hold
/// complete packs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_larger_cluster_replicas_hold_only_fragments_and_a_standby_continues() {
    let tuning = Tuning { neighbours: 4, ..Tuning::default() };
    let nodes = harness::start(12, &tuning).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let bytes = harness::noise(1, 3 << 20);
    let pushed = nodes[0].push("mail", &bytes);
    nodes[0].retain_warm("mail", 1, vec![nodes[1].id(), nodes[2].id()]);
    nodes[0].wait_level(pushed.snapshot, 1).await;
    let settled = |statuses: &[ReplicationStatus]| {
        statuses.iter().all(|status| status.missing_parts == 0 && status.fragment_bytes > 0)
            && statuses.iter().all(|status| status.pack_bytes == 0)
    };
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let mut statuses = Vec::new();
        for node in &nodes[3..] {
            statuses.extend(node.cluster.keeping().await);
        }
        if settled(&statuses) {
            break;
        }
        assert!(Instant::now() < until, "{statuses:#?}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let held: u64 = nodes[3].cluster.keeping().await.unwrap().fragment_bytes;
    assert!(held < pushed.bytes_new / 2, "{held} of {}", pushed.bytes_new);
    assert!(nodes[3..].iter().all(|node| node.store.snapshots(None).unwrap().is_empty()));
    // The primary is lost. The standby has all data and continues, and other nodes can gather the snapshot.
    nodes[0].cluster.crash();
    assert_eq!(nodes[1].restored(pushed.snapshot), bytes);
    nodes[7].cluster.gather(pushed.snapshot, silent()).await.unwrap();
    assert_eq!(nodes[7].restored(pushed.snapshot), bytes);
    let mut changed = bytes.clone();
    changed[7] ^= 1;
    let next = nodes[1].push("mail", &changed);
    nodes[1].retain_warm("mail", 1, vec![nodes[2].id(), nodes[3].id()]);
    nodes[1].wait_level(next.snapshot, 1).await;
    nodes[1].wait_level(pushed.snapshot, 1).await;
    harness::stop(&nodes[1..]).await;
}

/// Only the primary keeps complete packs permanently, and it is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_gathered_from_fragments_after_its_primary_is_lost() {
    let tuning = Tuning { neighbours: 4, ..Tuning::default() };
    let nodes = harness::start(12, &tuning).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let bytes = harness::noise(2, 2 << 20);
    let pushed = nodes[0].push("files", &bytes);
    nodes[0].retain("files", 1);
    nodes[0].wait_level(pushed.snapshot, 1).await;
    nodes[0].cluster.crash();
    nodes[7].cluster.gather(pushed.snapshot, silent()).await.unwrap();
    assert_eq!(nodes[7].restored(pushed.snapshot), bytes);
    harness::stop(&nodes[1..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_node_lowers_the_durability_level() {
    let nodes = harness::start(4, &Tuning::default()).await;
    let snapshot = nodes[0].push("mail", &harness::noise(1, 300_000)).snapshot;
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(snapshot, 2).await;
    nodes[0].cluster.remove(nodes[3].id()).await.unwrap();
    let is_level = |event: &&Event| matches!(event, Event::Level(..));
    let falls =
        |events: &[Event]| events.iter().rev().find(is_level) == Some(&Event::Level(snapshot, Some(1)));
    nodes[0].recorder.wait("a lower level", falls).await;
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_service_has_its_own_tolerance() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let lax = nodes[0].push("lax", &harness::noise(1, 100_000)).snapshot;
    let strict = nodes[0].push("strict", &harness::noise(2, 100_000)).snapshot;
    nodes[0].retain("lax", 0);
    nodes[0].retain("strict", 1);
    nodes[0].wait_level(lax, 0).await;
    nodes[0].wait_level(strict, 0).await;
    nodes[0].wait_marked(lax).await;
    assert!(!nodes[0].is_marked(strict));
    let status = nodes[0].cluster.keeping().await.unwrap();
    let of = |id| status.snapshots.iter().find(|it| it.snapshot == id).map(|it| it.survives);
    assert_eq!((of(lax), of(strict)), (Some(Some(0)), Some(Some(0))));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_stores_and_serves_its_own_data_despite_its_storage_limit() {
    let mut configs = harness::configs(2, &Tuning::default());
    configs[0].1.share.storage_bytes = Some(1_000);
    let nodes = harness::launch(configs);
    let bytes = harness::noise(1, 300_000);
    let snapshot = nodes[0].push("mail", &bytes).snapshot;
    nodes[0].retain("mail", 0);
    nodes[0].wait_level(snapshot, 0).await;
    assert_eq!(nodes[1].restored(snapshot), bytes);
    assert_eq!(nodes[0].cluster.keeping().await.unwrap().short_bytes, 0);
    harness::stop(&nodes).await;
}
