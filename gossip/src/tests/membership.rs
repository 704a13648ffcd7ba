//! Nodes that join, move and are removed while the others run.

use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quinn::{ClientConfig, Endpoint};
use sustain_mesh::membership::Health;
use sustain_mesh::membership::driver::startup;
use sustain_mesh::net::tls;
use sustain_proto::join::{JOIN_ALPN, JoinRefusal, JoinRequest, Token};
use sustain_proto::wire::{Lane, WIRE_VERSION};
use sustain_proto::{NodeId, encode_frame};

use super::authentication::call;
use super::harness::{self, Event, TIMEOUT, TestNode};
use crate::{ClusterConfig, JoinError, NodeKey, Peer, StartError, Tuning, join, limits};

const DAY: Duration = Duration::from_secs(86_400);

/// Waits until a condition holds.
pub(super) async fn until(what: &str, holds: impl Fn() -> bool) {
    let end = tokio::time::Instant::now() + TIMEOUT;
    while !holds() {
        assert!(tokio::time::Instant::now() < end, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn keep_rosters(nodes: &mut [(UdpSocket, ClusterConfig)], directory: &Path) {
    for (number, (_, config)) in nodes.iter_mut().enumerate() {
        config.roster = Some(directory.join(format!("{number}.roster")));
    }
}

/// Joins, and returns the configuration that `snapctl join` would write: it lists only the inviter.
async fn join_by(
    inviter: &TestNode,
    token: &Token,
    name: &str,
) -> Result<(UdpSocket, ClusterConfig), JoinError> {
    let key = NodeKey::generate().unwrap();
    let socket = harness::bind();
    let listen = socket.local_addr().unwrap();
    let mut own = inviter.config.own.clone();
    own.name = name.to_owned();
    own.address = listen;
    let welcome = join(&key, token, own).await?;
    assert_eq!(welcome.cluster, "test");
    let inviter = Peer::of(inviter.id(), &inviter.config.own);
    let config = ClusterConfig {
        key,
        cluster: welcome.cluster,
        listen,
        own: welcome.details,
        peers: vec![inviter],
        roster: None,
        share: crate::Share::default(),
        tuning: Tuning::default(),
    };
    Ok((socket, config))
}

fn knows(node: &TestNode, other: NodeId) -> bool {
    node.cluster.peers().iter().any(|peer| peer.peer.id == other)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_joins_through_any_member_and_all_learn_of_it() {
    let mut nodes = harness::start(3, &Tuning::default()).await;
    let bytes = harness::noise(1, 100_000);
    nodes[0].push("mail", &bytes);
    let token = nodes[2].cluster.invite(false, DAY).await.unwrap();
    let (socket, config) = join_by(&nodes[2], &token, "fourth").await.unwrap();
    let joined = TestNode::start(3, socket, config);
    let others: Vec<NodeId> = nodes.iter().map(TestNode::id).collect();
    // The node is configured with one peer and learns of the others.
    joined.wait_reachable(&others).await;
    for node in &nodes {
        node.wait_reachable(&[joined.id()]).await;
        until("the name", || node.cluster.peers().iter().any(|peer| peer.peer.name == "fourth")).await;
    }
    nodes.push(joined);
    until("everyone's health", || {
        nodes.iter().all(|node| {
            let peers = node.cluster.peers();
            peers.len() == 3 && peers.iter().all(|peer| peer.health == Health::Alive && peer.neighbour)
        })
    })
    .await;
    // The new node takes part in replication.
    let snapshot = nodes[0].push("mail", &bytes).snapshot;
    nodes[0].retain("mail", 2);
    nodes[0].wait_level(snapshot, 2).await;
    assert_eq!(nodes[3].restored(snapshot), bytes);
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invitation_works_once_and_only_at_its_issuer() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let stranger = NodeKey::generate().unwrap();
    let own = Peer::of(stranger.node_id(), &nodes[0].config.own);
    let mut own = own.details();
    own.name = "third".to_owned();
    own.address = "0.0.0.0:9".parse().unwrap();
    let forged = Token { inviter: nodes[0].id(), addresses: vec![nodes[0].address()], secret: [1; 16] };
    let error = join(&stranger, &forged, own.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::NoInvitation { .. }), "TLS rejects unknown keys: {error:?}");
    let token = nodes[0].cluster.invite(false, DAY).await.unwrap();
    let error = join(&stranger, &forged, own.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::Refused(JoinRefusal::Unknown)), "{error:?}");
    // A member would relay to the inviter.
    let foreign = harness::start(1, &Tuning::default()).await;
    let elsewhere = Token { addresses: vec![foreign[0].address()], ..token.clone() };
    let error = join(&stranger, &elsewhere, own.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::OtherNode { .. }), "{error:?}");
    let nowhere = Token { addresses: vec![harness::bind().local_addr().unwrap()], ..token.clone() };
    let error = join(&stranger, &nowhere, own.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::Unreachable { .. }), "{error:?}");
    let mut taken = own.clone();
    taken.name = "node1".to_owned();
    let error = join(&stranger, &token, taken).await.unwrap_err();
    assert!(matches!(error, JoinError::Refused(JoinRefusal::NameTaken { .. })), "{error:?}");
    // None of these attempts has consumed the invitation.
    let welcome = join(&stranger, &token, own.clone()).await.unwrap();
    assert_eq!(
        welcome.details.address,
        "127.0.0.1:9".parse().unwrap(),
        "the caller's address replaces the unspecified one"
    );
    join(&stranger, &token, own.clone()).await.expect("the same node may ask again");
    let other = NodeKey::generate().unwrap();
    own.name = "fourth".to_owned();
    own.address.set_port(10);
    let error = join(&other, &token, own.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::NoInvitation { .. }), "no invitation is open: {error:?}");
    nodes[0].cluster.invite(false, DAY).await.unwrap();
    let error = join(&other, &token, own).await.unwrap_err();
    assert!(matches!(error, JoinError::Refused(JoinRefusal::Used)), "{error:?}");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_is_told_and_refused_even_after_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = harness::configs(3, &Tuning::default());
    keep_rosters(&mut configs, directory.path());
    let nodes = harness::start_with(configs).await;
    let removed = nodes[1].id();
    nodes[0].cluster.remove(removed).await.unwrap();
    assert!(!knows(&nodes[0], removed));
    until("the removal at the other member", || !knows(&nodes[2], removed)).await;
    // The removed node receives its signed removal.
    until("the removal at the removed node", || !nodes[1].cluster.removed().is_empty()).await;
    nodes[1].cluster.shutdown().await;
    let socket = harness::bind_again(nodes[1].address()).await;
    let error = crate::Cluster::start_on(
        socket,
        nodes[1].config.clone(),
        nodes[1].store.clone(),
        nodes[1].recorder.clone(),
    );
    assert!(matches!(error, Err(StartError::Removed { .. })), "{error:?}");
    // Even after the removed node has lost its roster and all others have restarted, their saved rosters refuse it.
    for node in [&nodes[0], &nodes[2]] {
        node.cluster.shutdown().await;
        node.recorder.forget();
    }
    let again = [nodes[0].restart().await, nodes[2].restart().await];
    std::fs::remove_file(nodes[1].config.roster.as_ref().unwrap()).unwrap();
    nodes[1].recorder.forget();
    let outcast = nodes[1].restart().await;
    until("the removal after the restart", || !outcast.removed().is_empty()).await;
    for cluster in &again {
        assert!(cluster.peers().iter().all(|peer| peer.peer.id != removed));
    }
    for event in nodes[0].recorder.events() {
        assert!(event != Event::Changed(removed, true), "the removed node became reachable");
    }
    outcast.shutdown().await;
    for cluster in again {
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_moves_is_found_by_all() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = harness::configs(3, &Tuning::default());
    keep_rosters(&mut configs, directory.path());
    let nodes = harness::start_with(configs).await;
    let (id, old) = (nodes[2].id(), nodes[2].address());
    nodes[2].cluster.shutdown().await;
    for node in &nodes[..2] {
        node.recorder.wait_for(Event::Changed(id, false)).await;
        node.recorder.forget();
    }
    let socket = harness::bind();
    let address = socket.local_addr().unwrap();
    assert_ne!(address, old);
    let mut config = nodes[2].config.clone();
    (config.listen, config.own.address) = (address, address);
    let moved = TestNode::start(2, socket, config);
    for node in &nodes[..2] {
        node.wait_reachable(&[id]).await;
        assert!(node.cluster.peers().iter().any(|peer| peer.peer.address == address));
    }
    // The new address survives a restart of the nodes that learned it.
    nodes[0].cluster.shutdown().await;
    let again = nodes[0].restart().await;
    until("the moved node", || again.peers().iter().all(|peer| peer.reachable)).await;
    again.shutdown().await;
    moved.cluster.shutdown().await;
    nodes[1].cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_roster_file_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = harness::configs(1, &Tuning::default());
    keep_rosters(&mut configs, directory.path());
    let (_, config) = &configs[0];
    let path = config.roster.clone().unwrap();
    std::fs::write(&path, b"SURf\x01\x00 something else").unwrap();
    let error = startup::roster(config, config.listen).unwrap_err();
    assert_eq!(error.kind(), crate::ErrorKind::Corrupt, "{error}");
    std::fs::remove_file(&path).unwrap();
    startup::roster(config, config.listen).unwrap();
    startup::roster(config, config.listen).unwrap();
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file is left");
}

/// While an invitation is open, TLS accepts any key. An unknown node can then send a join request and nothing else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_node_gets_one_request_and_only_while_an_invitation_is_open() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (target, stranger) = (&nodes[0], NodeKey::generate().unwrap());
    assert!(call(target, &stranger, target.id(), JOIN_ALPN).await.is_some(), "no invitation is open");
    let token = target.cluster.invite(false, DAY).await.unwrap();
    for lane in Lane::ALL {
        let refused = call(target, &stranger, target.id(), &lane.alpn(WIRE_VERSION))
            .await
            .expect("unknown nodes may use no lane");
        assert!(refused.contains("not in this cluster"), "{refused}");
    }
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connect = async || {
        let crypto = tls::client_with_alpn(&stranger, target.id(), vec![JOIN_ALPN.to_vec()]).unwrap();
        let config = ClientConfig::new(Arc::new(crypto));
        endpoint.connect_with(config, target.address(), tls::SERVER_NAME).unwrap().await.unwrap()
    };
    // A malformed or oversized request closes the connection.
    let details = target.config.own.clone();
    let proper = encode_frame(&JoinRequest { secret: [1; 16], details }, 1_024).unwrap();
    let mut long = proper.clone();
    long[6..10].copy_from_slice(&100_000_u32.to_le_bytes());
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &long, &proper[..proper.len() - 9]] {
        let connection = connect().await;
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        send.write_all(bytes).await.unwrap();
        send.finish().unwrap();
        tokio::time::timeout(TIMEOUT, connection.closed()).await.expect("the connection is closed");
    }
    // Endless streams are limited to one per connection, and to four connections.
    let mut open = Vec::new();
    for _ in 0..limits::JOINS_AT_ONCE {
        let connection = connect().await;
        let streams = connection.open_bi().await.unwrap();
        let second = tokio::time::timeout(Duration::from_millis(100), connection.open_bi()).await;
        assert!(second.is_err(), "only one request stream is allowed");
        let unasked = tokio::time::timeout(Duration::from_millis(50), connection.open_uni()).await;
        assert!(unasked.is_err(), "no message stream is allowed");
        open.push((connection, streams));
    }
    let reason = tokio::time::timeout(TIMEOUT, connect().await.closed()).await.unwrap().to_string();
    assert!(reason.contains("too many"), "{reason}");
    // They time out, after which an invited node can join.
    let begun = tokio::time::Instant::now();
    for (connection, _streams) in &open {
        tokio::time::timeout(TIMEOUT, connection.closed()).await.expect("the connection is closed");
    }
    assert!(begun.elapsed() <= limits::JOIN_TIMEOUT + Duration::from_secs(3));
    join_by(target, &token, "third").await.unwrap();
    assert!(nodes[1].recorder.events().iter().all(|event| !matches!(event, Event::Changed(_, false))));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_public_entry_node_can_neither_move_nor_lead_a_service() {
    use sustain_proto::wire::{Call, Message, Reply, Request, Response};
    use sustain_proto::{Held, Term};

    let mut nodes = harness::start(2, &Tuning::default()).await;
    let restriction = crate::Restriction::of_label("sustain:witness:443").unwrap();
    let token = nodes[0].cluster.invite_keyless(restriction, DAY).await.unwrap();
    let (socket, mut config) = join_by(&nodes[0], &token, "rented").await.unwrap();
    // The node claims to be an ordinary member.
    config.own.domain.clear();
    let entry = TestNode::start(2, socket, config);
    let service = || harness::service_name("mail");
    for node in &nodes {
        entry.wait_reachable(&[node.id()]).await;
        node.wait_reachable(&[entry.id()]).await;
        entry.cluster.send(node.id(), Message::Copy { service: service() });
        let term = Term {
            node: entry.id(),
            ..node.store.manifest(node.push("mail", b"x").snapshot).unwrap().0.term
        };
        let poll = Request::Poll { service: service(), lost: None };
        for request in [
            poll.clone(),
            Request::Move { service: service(), to: nodes[1].id() },
            Request::Claim { service: service(), term, origin: None },
            Request::Favour { service: service(), term },
        ] {
            let answer = format!("{:?}", entry.cluster.request(node.id(), request, TIMEOUT).await);
            assert!(answer.contains("without the cluster's secret"), "{answer}");
        }
        let resolve = Call::Resolve { keep: Held { term, seq: 1 }, force: true };
        let reply = entry.cluster.call(node.id(), service(), resolve, TIMEOUT).await.unwrap();
        assert!(matches!(reply, Reply::Refused(why) if why.contains("secret")));
        entry.cluster.open_log(node.id(), service()).await.unwrap_err();
        let ballot = node.cluster.request(entry.id(), poll, TIMEOUT).await.unwrap();
        assert!(matches!(ballot, Response::Ballot(ballot) if !ballot.eligible));
        assert!(!node.recorder.events().iter().any(|event| matches!(event, Event::Message(..))));
    }
    nodes.push(entry);
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storage_only_node_can_neither_change_the_members_nor_control_a_service() {
    use sustain_proto::wire::{Call, Reply, Request};
    use sustain_proto::{Fact, Held, Removal, Term};

    let mut nodes = harness::start(2, &Tuning::default()).await;
    let token = nodes[0].cluster.invite(true, DAY).await.unwrap();
    let (socket, config) = join_by(&nodes[0], &token, "nas").await.unwrap();
    let holder = TestNode::start(2, socket, config);
    let service = || harness::service_name("mail");
    for node in &nodes {
        holder.wait_reachable(&[node.id()]).await;
        node.wait_reachable(&[holder.id()]).await;
        let pushed = node.push("mail", b"x").snapshot;
        let term = Term { node: holder.id(), ..node.store.manifest(pushed).unwrap().0.term };
        for request in [
            Request::Move { service: service(), to: nodes[1].id() },
            Request::Claim { service: service(), term, origin: None },
            Request::Favour { service: service(), term },
        ] {
            let answer = format!("{:?}", holder.cluster.request(node.id(), request, TIMEOUT).await);
            assert!(answer.contains("without the cluster's secret"), "{answer}");
        }
        let resolve = Call::Resolve { keep: Held { term, seq: 1 }, force: true };
        let reply = holder.cluster.call(node.id(), service(), resolve, TIMEOUT).await.unwrap();
        assert!(matches!(&reply, Reply::Refused(why) if why.contains("secret")), "{reply:?}");
        let manifest = Request::GetManifest { id: pushed };
        holder.cluster.request(node.id(), manifest, TIMEOUT).await.expect("it still stores snapshots");
    }
    holder.cluster.remove(nodes[1].id()).await.unwrap_err();

    // A changed program signs the removal anyway.
    let removal = Removal { node: nodes[1].id(), by: holder.id() };
    let removal = Fact::Removal(sustain_mesh::membership::sign(&holder.config.key, removal).unwrap());
    let mut roster = startup::roster(&nodes[0].config, nodes[0].config.listen).unwrap();
    roster.merge(nodes[0].cluster.layers().membership.registry.facts_for(holder.id()));
    assert_eq!(roster.merge([removal]).refused, 1);
    assert_eq!(roster.members().len(), 3);
    nodes.push(holder);
    harness::stop(&nodes).await;
}
