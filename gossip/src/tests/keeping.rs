//! Snapshots are kept by all nodes, which fetch what they lack.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sustain_proto::wire::Lane;

use super::gathering::silent;
use super::harness::{self, Event, TestNode};
use crate::{ReplicationStatus, Tuning};

/// Bytes that a node has sent on the bulk lane, over connections that it dialled and those that it serves.
fn bulk_bytes_sent(node: &TestNode, others: &[TestNode]) -> u64 {
    let layers = node.cluster.layers();
    let dialled = others.iter().filter_map(|other| layers.net.links.live(other.id(), Lane::Bulk));
    let served = others.iter().filter_map(|other| layers.net.served.live(other.id(), Lane::Bulk));
    dialled.chain(served).map(|connection| connection.stats().udp_tx.bytes).sum()
}

/// Time stands still for the keepers, so nothing of it waits for a timer, and no request is repeated because it takes
/// long on a busy machine. The first snapshot comes before anybody has chosen what to hold of cut packs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_sends_each_byte_about_once_and_all_have_it_without_waiting() {
    let patient = Tuning { request_timeout_ms: 60_000, stall_timeout_ms: 60_000, ..Tuning::default() };
    let start = |((socket, config), number)| {
        let node = TestNode::start(number, socket, config);
        node.cluster.layers().replication.is_time_frozen.store(true, Ordering::Relaxed);
        node
    };
    let nodes: Vec<TestNode> = harness::configs(5, &patient).into_iter().zip(0..).map(start).collect();
    // What is said to a node that can't be reached yet is said again later, by the clock.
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

/// Where packs are cut, a few nodes get them whole, make the fragments and pass them on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_sends_each_byte_about_once_to_those_who_make_fragments() {
    // With 8 neighbours of 11 hardly any choice of fragments leaves one short.
    let patient =
        Tuning { neighbours: 8, request_timeout_ms: 60_000, stall_timeout_ms: 60_000, ..Tuning::default() };
    let nodes = harness::start(12, &patient).await;
    for node in &nodes {
        node.wait_status("enough fragments around it", |status| status.margin >= 0).await;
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

/// In a cluster that is larger than a neighbourhood packs are cut: only the server and warm candidates hold whole ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_larger_cluster_others_hold_fragments_only_and_a_candidate_goes_on() {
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
    // The server is lost: the candidate has all, and goes on; others can gather it.
    nodes[0].cluster.break_off();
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

/// Nobody but the server holds whole packs for good, and the server is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_held_as_fragments_alone_is_gathered_when_its_server_is_lost() {
    let tuning = Tuning { neighbours: 4, ..Tuning::default() };
    let nodes = harness::start(12, &tuning).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let bytes = harness::noise(2, 2 << 20);
    let pushed = nodes[0].push("files", &bytes);
    nodes[0].retain("files", 1);
    nodes[0].wait_level(pushed.snapshot, 1).await;
    nodes[0].cluster.break_off();
    nodes[7].cluster.gather(pushed.snapshot, silent()).await.unwrap();
    assert_eq!(nodes[7].restored(pushed.snapshot), bytes);
    harness::stop(&nodes[1..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_takes_its_copies_back() {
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
async fn a_server_keeps_and_gives_its_own_whatever_its_limit_on_storage() {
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

/// What [`measured`] measures: how many bytes a snapshot changes, and how often.
const MEASURED: [(&str, usize, usize); 3] =
    [("base", 24 << 20, 1), ("small", 64 << 10, 15), ("large", 20 << 20, 5)];

/// `make bench-keeping`: how long it takes until snapshots are durable, and what the server sends for it. The last line
/// is one JSON object of medians.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it measures"]
#[expect(clippy::print_stdout, reason = "it is what it is for")]
async fn measured() {
    let mut results = Vec::new();
    for (name, upload) in [("", None), ("limited_", Some(10_000_000))] {
        let mut configs = harness::configs(5, &Tuning::default());
        configs[0].1.share.upload_bytes_per_second = upload;
        let nodes = harness::start_with(configs).await;
        let first = durable_after(&nodes, "first", &harness::noise(0, 64 << 10)).await;
        println!("{name}first: durable after {:.1} ms", first.0);
        results.push(format!("\"{name}first_ms\":{:.1}", first.0));
        let mut bytes = harness::noise(1, 24 << 20);
        for (size, changed, rounds) in MEASURED {
            let (mut times, mut ratios) = (Vec::new(), Vec::new());
            for round in 0..rounds {
                // So that what the uplink may save up is the same each time, and nothing else is under way.
                tokio::time::sleep(Duration::from_millis(if upload.is_some() { 2_500 } else { 250 })).await;
                bytes[..changed].copy_from_slice(&harness::noise((changed + round) as u64, changed));
                let (took_ms, ratio) = durable_after(&nodes, "mail", &bytes).await;
                println!("{name}{size}: durable after {took_ms:.1} ms, sent {ratio:.2} of what is new");
                times.push(took_ms);
                ratios.push(ratio);
            }
            times.sort_by(f64::total_cmp);
            ratios.sort_by(f64::total_cmp);
            let (time, ratio) = (times[rounds / 2], ratios[rounds / 2]);
            results.push(format!("\"{name}{size}_ms\":{time:.1},\"{name}{size}_sent\":{ratio:.2}"));
        }
        harness::stop(&nodes).await;
    }
    println!("{{{}}}", results.join(","));
}

/// Pushes a snapshot into the first node: milliseconds until it survives a loss, and how many times the bytes that are
/// new that node has sent when all have them.
async fn durable_after(nodes: &[TestNode], service: &str, bytes: &[u8]) -> (f64, f64) {
    let before = bulk_bytes_sent(&nodes[0], &nodes[1..]);
    let pushed = nodes[0].push(service, bytes);
    let started = Instant::now();
    nodes[0].retain(service, 1);
    nodes[0].wait_level(pushed.snapshot, 1).await;
    let took_ms = started.elapsed().as_secs_f64() * 1e3;
    nodes[0].wait_level(pushed.snapshot, 3).await;
    let sent = bulk_bytes_sent(&nodes[0], &nodes[1..]).saturating_sub(before);
    (took_ms, sent as f64 / pushed.bytes_new as f64)
}
