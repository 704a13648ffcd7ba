//! Relays and host names. An IPv4 node and an IPv6 node have no direct path, and need no router to prevent one.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use sustain_proto::address::Address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::harness::{self, ECHO_PORT, TestNode, service_name};
use super::membership::until;
use crate::{Cluster, ClusterConfig, JoinError, NodeKey, Path, PathConfig, Tuning};

/// Node 0 has only IPv4, node 1 both, and node 2 only IPv6.
fn line() -> Vec<(UdpSocket, ClusterConfig)> {
    let mut nodes = harness::configs(3, &Tuning::default());
    nodes[1].0 = crate::bind((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
    nodes[2].0 = UdpSocket::bind("[::1]:0").unwrap();
    let relay = SocketAddr::from(([127, 0, 0, 1], nodes[1].0.local_addr().unwrap().port()));
    let addresses = [nodes[0].1.listen, relay, nodes[2].0.local_addr().unwrap()];
    for (number, (_, config)) in nodes.iter_mut().enumerate() {
        (config.listen, config.own.address) = (addresses[number], addresses[number]);
        config.peers.iter_mut().for_each(|peer| peer.address = addresses[peer.priority as usize]);
    }
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_relays_within_its_upload_limit_and_is_named_as_the_only_relay() {
    let mut configs = line();
    configs[1].1.share.upload_bytes_per_second = Some(1 << 20);
    let nodes = harness::start_with(configs).await;
    let relayed = Path::Relayed { relay: nodes[1].id(), is_sole: true };
    assert_eq!(nodes[0].cluster.paths()[&nodes[2].id()], relayed);
    let is_warned = |node: &TestNode| {
        let warnings = node.cluster.relay_warnings().concat();
        warnings.contains("relay node1") && warnings.contains("node0 from node2")
    };
    until("the warnings", || nodes.iter().all(is_warned)).await;
    let stream = nodes[0].cluster.forward(nodes[2].id(), service_name("echo"), ECHO_PORT).await.unwrap();
    let (sent, mut echoed, started) = (harness::noise(1, 5 << 18), vec![0; 5 << 18], Instant::now());
    let (mut read, mut write) = tokio::io::split(stream);
    let (written, received) = tokio::join!(write.write_all(&sent), read.read_exact(&mut echoed));
    assert!(written.is_ok() && received.is_ok() && echoed == sent);
    // Both directions count, and the first second is free.
    assert!(started.elapsed() > Duration::from_millis(1_200), "{:?}", started.elapsed());
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_passes_a_joining_node_on_only_while_an_invitation_is_open() {
    let nodes = harness::start_with(line()).await;
    let mut token = nodes[2].cluster.invite(false, Duration::from_secs(60)).await.unwrap();
    token.addresses = vec![nodes[1].address()];
    let join = async |name: &str| {
        let mut details = nodes[0].config.own.clone();
        (details.name, details.address) = (name.to_owned(), ([0, 0, 0, 0], details.address.port()).into());
        crate::join(&NodeKey::generate().unwrap(), &token, details).await
    };
    let is_passed_on = || nodes[1].cluster.layers().net.paths.inviters() == 1;
    until("the news of the invitation", is_passed_on).await;
    let address = join("new").await.unwrap().details.address;
    assert!(address.ip() == nodes[0].address().ip() && address != nodes[0].address(), "{address}");
    until("the news of its use", || !is_passed_on()).await;
    assert!(matches!(join("late").await, Err(JoinError::OtherNode { .. })));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_is_found_by_its_host_name_and_remembered_across_a_restart() {
    let mut configs = harness::configs(2, &Tuning::default());
    let (socket, mut config) = configs.remove(0);
    let name: Address = format!("localhost:{}", configs[0].1.listen.port()).parse().unwrap();
    // Neither node has the other's IP address, nor learns it from the roster.
    let nowhere = name.ip_or_placeholder();
    (config.peers[0].address, configs[0].1.own.address) = (nowhere, nowhere);
    config.own.address = SocketAddr::new(nowhere.ip(), 1);
    configs[0].1.peers[0].address = config.own.address;
    let (named, directory) = (harness::launch(configs).remove(0), tempfile::tempdir().unwrap());
    config.roster = Some(directory.path().join("node.roster"));
    let (store, mut paths) = (harness::store_in(&directory), PathConfig::default());
    paths.host_names.insert(named.id(), name);
    let caller =
        Cluster::start_with(socket, config.clone(), paths, store.clone(), named.recorder.clone()).unwrap();
    let is_direct =
        |cluster: &Cluster| cluster.paths().get(&named.id()) == Some(&Path::Direct(named.address()));
    until("both paths", || is_direct(&caller) && named.cluster.paths().len() == 1).await;
    until("the file", || directory.path().join("node.addresses").exists()).await;
    caller.shutdown().await;
    let restarted = Cluster::start_on(harness::bind(), config, store, named.recorder.clone()).unwrap();
    until("the path after the restart", || is_direct(&restarted)).await;
    restarted.shutdown().await;
    named.cluster.shutdown().await;
}
