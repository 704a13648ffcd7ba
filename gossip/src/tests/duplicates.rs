//! Two processes with one key, and restarts and moves that must not be mistaken for that.

use std::time::Duration;

use sustain_proto::wire::Lane;

use super::harness::{self, Event, TestNode};
use super::membership::until;
use crate::{ClusterConfig, Tuning};

/// Findings last about 2 s, a withdrawal 6 to 8 s.
fn tuning() -> Tuning {
    Tuning { idle_timeout_ms: 2_000, keep_alive_ms: 200, retry_ms_max: 100, ..Tuning::default() }
}

fn start_elsewhere(config: &ClusterConfig) -> TestNode {
    let (socket, mut config) = (harness::bind(), config.clone());
    config.listen = socket.local_addr().unwrap();
    config.own.address = config.listen;
    TestNode::start(9, socket, config)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_is_refused_and_reported_everywhere_until_it_stops() {
    let nodes = harness::start(3, &tuning()).await;
    let (peer, original) = (&nodes[0].cluster.layers().net, nodes[2].id());
    let connections = [peer.inbound.live(original, Lane::Control), peer.links.live(original, Lane::Control)];
    let copy = start_elsewhere(&nodes[2].config);
    until("the refusal", || copy.cluster.is_refused_as_duplicate()).await;
    let names = |node: &TestNode, other: &TestNode| {
        node.cluster.duplicate_identities().concat().contains(&other.address().to_string())
    };
    assert!(names(&copy, &nodes[2]));
    until("the reports", || nodes.iter().all(|node| names(node, &copy))).await;
    assert!(nodes.iter().all(|node| !node.cluster.is_refused_as_duplicate()));
    copy.cluster.shutdown().await;
    until("the end of the reports", || nodes.iter().all(|node| !names(node, &copy))).await;
    assert_eq!(connections.map(|connection| connection.unwrap().close_reason()), [None, None]);
    assert_eq!(copy.recorder.events(), []);
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_stays_out_during_a_restart_and_takes_over_when_the_original_is_gone() {
    let nodes = harness::start(2, &tuning()).await;
    let copy = start_elsewhere(&nodes[1].config);
    until("the refusal", || copy.cluster.is_refused_as_duplicate()).await;
    nodes[1].cluster.shutdown().await;
    // The copy dials several times meanwhile.
    tokio::time::sleep(Duration::from_millis(400)).await;
    nodes[1].recorder.forget();
    let restarted = nodes[1].restart().await;
    nodes[1].wait_reachable(&[nodes[0].id()]).await;
    assert_eq!(copy.recorder.events(), []);
    restarted.shutdown().await;
    copy.wait_reachable(&[nodes[0].id()]).await;
    assert!(!copy.cluster.is_refused_as_duplicate() && copy.cluster.duplicate_identities().is_empty());
    let address = || nodes[0].cluster.peers()[0].peer.address;
    until("the copy's address", || address() == copy.address()).await;
    copy.cluster.shutdown().await;
    let returned = nodes[1].restart().await;
    until("the original's address", || address() == nodes[1].address()).await;
    returned.shutdown().await;
    nodes[0].cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_crashes_and_restarts_elsewhere_is_not_a_duplicate() {
    // The old connection outlives the test, so admission cannot rely on its timeout.
    let mut configs = harness::configs(2, &Tuning { idle_timeout_ms: 60_000, ..Tuning::default() });
    let (socket, config) = configs.pop().unwrap();
    let peer = harness::launch(configs).remove(0);
    let id = peer.id();
    // Nothing drives this runtime afterwards: the node falls silent without closing its connections.
    let crash = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let node = runtime.block_on(async {
            let node = TestNode::start(1, socket, config);
            node.wait_reachable(&[id]).await;
            node
        });
        (runtime, node)
    });
    let (runtime, crashed) = crash.await.unwrap();
    let moved = start_elsewhere(&crashed.config);
    moved.recorder.wait_for(Event::Changed(id, true)).await;
    runtime.shutdown_background();
    assert!(peer.cluster.duplicate_identities().is_empty() && !moved.cluster.is_refused_as_duplicate());
    until("the new address", || peer.cluster.peers()[0].peer.address == moved.address()).await;
    harness::stop(&[peer, moved]).await;
}
