//! Nodes of different versions negotiate a common wire version, and a cluster can be upgraded one node at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use sustain_mesh::net::protocol;
use sustain_proto::NodeId;
use sustain_proto::wire::{Call, Lane, Request, Versions};

use super::gathering::silent;
use super::harness::{self, TIMEOUT, TestNode, service_name};
use super::membership::until;
use crate::{Cluster, ClusterConfig, RequestError, Tuning};

fn versions(least: u16, greatest: u16) -> Versions {
    Versions::new(least, greatest).unwrap()
}

fn tuning(versions: Versions) -> Tuning {
    Tuning { versions, ..Tuning::default() }
}

/// The wire version of the control connection between two nodes.
fn version(from: &Cluster, to: NodeId) -> Option<u16> {
    from.layers().net.links.live(to, Lane::Control).map(|connection| protocol::version(&connection))
}

/// Restarts a node with these wire versions.
async fn upgrade(node: &mut TestNode, versions: Versions) {
    node.cluster.shutdown().await;
    node.config.tuning.versions = versions;
    node.cluster = node.restart().await;
}

async fn wait_for_all(nodes: &[TestNode]) {
    let all = || nodes.iter().all(|node| node.cluster.peers().iter().all(|peer| peer.reachable));
    until("everyone", all).await;
}

/// Retries until the attempt succeeds.
async fn soon<E: std::fmt::Display>(attempt: impl AsyncFn() -> Result<(), E>) {
    let until = tokio::time::Instant::now() + TIMEOUT;
    while let Err(error) = attempt().await {
        assert!(tokio::time::Instant::now() < until, "{error}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

/// Gathers a new snapshot from one node to another, and forwards a client.
async fn data_flow(from: &TestNode, to: &TestNode, seed: u64) {
    let bytes = harness::noise(seed, 200_000);
    let id = from.push(&format!("s{seed}"), &bytes).snapshot;
    // The connection to the holder may still be re-establishing.
    soon(async || to.cluster.gather(id, silent()).await.map(drop)).await;
    assert_eq!(to.restored(id), bytes);
    soon(async || to.cluster.forward(from.id(), service_name("echo"), harness::ECHO_PORT).await.map(drop))
        .await;
}

/// Continuous requests from one node to another, all of which must succeed.
struct Traffic {
    stop: Arc<AtomicBool>,
    answers: Arc<AtomicUsize>,
    tasks: tokio::task::JoinSet<()>,
}

impl Traffic {
    fn between(from: &Cluster, to: NodeId) -> Self {
        let (stop, answers) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let (from, ended, counted) = (from.clone(), stop.clone(), answers.clone());
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            while !ended.load(Ordering::SeqCst) {
                let request = Request::Snapshots { service: service_name("mail") };
                from.request(to, request, TIMEOUT).await.unwrap();
                counted.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        });
        Self { stop, answers, tasks }
    }

    async fn end(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        self.tasks.join_next().await.unwrap().unwrap();
        assert!(self.answers.load(Ordering::SeqCst) > 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_node_by_node_while_data_flows() {
    upgrade_node_by_node(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; make test-long runs it"]
async fn long_five_nodes_are_upgraded_one_by_one_while_data_flows() {
    upgrade_node_by_node(5).await;
}

async fn upgrade_node_by_node(count: usize) {
    let (old, both, new) = (versions(8, 8), versions(8, 9), versions(9, 9));
    let mut nodes = harness::start(count, &tuning(old)).await;
    let mut seed = 0;
    for step in [both, new] {
        for number in 0..count {
            let (one, other) = ((number + 1) % count, (number + 2) % count);
            let traffic = Traffic::between(&nodes[one].cluster, nodes[other].id());
            nodes[number].cluster.shutdown().await;
            data_flow(&nodes[one], &nodes[other], seed).await;
            upgrade(&mut nodes[number], step).await;
            wait_for_all(&nodes).await;
            data_flow(&nodes[number], &nodes[one], seed + 1).await;
            data_flow(&nodes[other], &nodes[number], seed + 2).await;
            seed += 3;
            traffic.end().await;
            for peer in &nodes {
                let expected = nodes[number].config.tuning.versions.common(peer.config.tuning.versions);
                let negotiated = version(&nodes[number].cluster, peer.id());
                assert!(
                    peer.id() == nodes[number].id() || negotiated == expected,
                    "{negotiated:?} and not {expected:?}"
                );
            }
        }
    }
    for node in &nodes {
        assert!(node.cluster.peers().iter().all(|peer| peer.obstacle.is_none() && peer.shut_out.is_none()));
    }
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_a_common_version_report_the_remedy_until_upgraded() {
    let mut configs = harness::configs(2, &Tuning::default());
    configs[0].1.tuning.versions = versions(7, 7);
    configs[1].1.tuning.versions = versions(8, 9);
    let start = |(number, (socket, config)): (u32, (std::net::UdpSocket, ClusterConfig))| {
        TestNode::start(number, socket, config)
    };
    let mut nodes: Vec<TestNode> = (0..).zip(configs).map(start).collect();
    let obstacle = |node: &TestNode| node.cluster.peers()[0].obstacle.clone().unwrap_or_default();
    let words = "speaks version 7 of the wire, this node versions 8 and 9 of the wire; upgrade it first, to \
        release 0.4 or later";
    until("the newer node's message", || obstacle(&nodes[1]) == words).await;
    until("the older node's message", || obstacle(&nodes[0]).ends_with("upgrade this one")).await;
    assert_eq!(nodes[1].cluster.incompatible_peers(), [nodes[0].id()]);
    let request = Request::Snapshots { service: service_name("mail") };
    let error = nodes[1].cluster.request(nodes[0].id(), request, TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("upgrade it first"), "{error}");
    assert!(nodes.iter().all(|node| node.cluster.peers().iter().all(|peer| peer.shut_out.is_none())));
    upgrade(&mut nodes[0], versions(8, 8)).await;
    wait_for_all(&nodes).await;
    assert_eq!((obstacle(&nodes[0]), obstacle(&nodes[1])), (String::new(), String::new()));
    assert_eq!(version(&nodes[1].cluster, nodes[0].id()), Some(8));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_peer_receives_no_unknown_call() {
    let nodes = harness::start(2, &tuning(versions(8, 8))).await;
    let call = nodes[1].cluster.call(nodes[0].id(), service_name("mail"), Call::Leaving, TIMEOUT);
    let error = call.await.unwrap_err();
    assert!(matches!(error, RequestError::Unspoken { version: 8, .. }), "{error}");
    harness::stop(&nodes).await;
}
