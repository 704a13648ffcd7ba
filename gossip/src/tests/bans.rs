//! Members that violate the protocol are reported and banned, the resources that they hold are bounded, and other
//! members are still served.

use std::time::Duration;

use bytes::Bytes;
use foca::{Header, Message as Packets};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use sustain_mesh::membership::{Health, Incarnation, Packet};
use sustain_mesh::net::frames;
use sustain_mesh::net::quic::{CLOSE_BANNED, CLOSE_REMOVED};
use sustain_proto::wire::{Heartbeat, Lane, Message, Request};
use sustain_proto::{FRAME_HEADER_BYTES, NodeId, SnapshotId, Term, encode_frame};

use super::gathering::silent;
use super::harness::{self, Event, TIMEOUT, TestNode, service_name};
use super::malformed_input::{ask, connect};
use crate::{Tuning, limits};

/// Waits until the other side closes a connection, and returns the close code.
pub(super) async fn ended(connection: &Connection) -> VarInt {
    match tokio::time::timeout(TIMEOUT, connection.closed()).await.expect("the connection is closed") {
        ConnectionError::ApplicationClosed(close) => close.error_code,
        other => panic!("{other:?}"),
    }
}

/// Asserts that the first node has reported and banned the last one for `reason`, without treating it as dead.
pub(super) async fn assert_banned(nodes: &[TestNode], reason: &str) {
    let (first, last) = (&nodes[0], nodes.last().unwrap());
    first.recorder.wait_for(Event::Ban(last.id(), reason.to_owned())).await;
    let events = first.recorder.events();
    let named = events.iter().filter(|event| matches!(event, Event::Ban(..))).count();
    assert_eq!(named, 1, "the ban is reported once: {events:?}");
    let peers = first.cluster.peers();
    let status = peers.iter().find(|peer| peer.peer.id == last.id()).unwrap();
    let (said, left_ms) = status.shut_out.clone().unwrap();
    assert!(said == reason && left_ms > 30_000, "{said}, {left_ms} ms");
    assert!(status.neighbour, "a banned node keeps its place in the overlay");
    let call = connect(first, last, Lane::Bulk).await;
    assert_eq!(ended(&call).await, CLOSE_BANNED, "a banned node's connections are refused");
    let request = Request::Snapshots { service: service_name("mail") };
    let answer = first.cluster.request(last.id(), request, TIMEOUT).await.unwrap_err();
    assert!(answer.to_string().contains("banned"), "no request is sent to a banned node: {answer}");
}

/// Asserts that the first two nodes still serve each other.
pub(super) async fn others_are_served(nodes: &[TestNode]) {
    let bytes = harness::noise(77, 300_000);
    let id = nodes[1].push("others", &bytes).snapshot;
    nodes[0].cluster.gather(id, silent()).await.unwrap();
    assert_eq!(nodes[0].restored(id), bytes);
    let echo = nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), harness::ECHO_PORT).await;
    echo.unwrap();
}

/// Starts three nodes; the test uses the last one's key. That node is stopped if it would otherwise redial the lane
/// and replace the test's connection.
pub(super) async fn three(lane: Lane) -> Vec<TestNode> {
    let nodes = harness::start(3, &Tuning::default()).await;
    if lane != Lane::Forward {
        nodes[2].cluster.shutdown().await;
    }
    nodes
}

/// Sends `bytes` on new streams until the connection closes. Returns the number of streams.
async fn repeat(connection: &Connection, lane: Lane, bytes: &[u8]) -> usize {
    for count in 0..1_000 {
        let stream = if lane == Lane::Control && count % 2 == 0 {
            connection.open_uni().await
        } else {
            connection.open_bi().await.map(|(send, _)| send)
        };
        let Ok(mut stream) = stream else { return count };
        if stream.write_all(bytes).await.is_err() {
            return count;
        }
        let _ = stream.finish();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the node never closed the connection");
}

async fn garbage_on(lane: Lane, bytes: &[u8], reason: &str) {
    let nodes = three(lane).await;
    let connection = connect(&nodes[0], &nodes[2], lane).await;
    // If the real third node is running, it has its own connections on the other lanes.
    let other_lane = (lane != Lane::Forward).then_some(Lane::Forward);
    let other = match other_lane {
        Some(other_lane) => Some(connect(&nodes[0], &nodes[2], other_lane).await),
        None => None,
    };
    let count = repeat(&connection, lane, bytes).await;
    assert!((5..60).contains(&count), "the ban follows several violations, not one: {count}");
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    if let Some(other) = other {
        assert_eq!(ended(&other).await, CLOSE_BANNED, "all of the node's connections are closed");
    }
    assert_banned(&nodes, reason).await;
    others_are_served(&nodes).await;
    // The real third node learns why it gets no responses.
    let knows = || {
        let peers = nodes[2].cluster.peers();
        let first = peers.iter().find(|peer| peer.peer.id == nodes[0].id()).unwrap();
        first.obstacle.clone().is_some_and(|it| it.contains("banned this node") && it.contains(reason))
    };
    if lane == Lane::Forward {
        super::membership::until("the reason", knows).await;
    }
    harness::stop(&nodes).await;
}

const NO_MESSAGE: &str = "it sends malformed messages";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_control_lane_causes_a_ban_and_others_are_served() {
    garbage_on(Lane::Control, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", NO_MESSAGE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_bulk_lane_causes_a_ban_and_others_are_served() {
    let mut frame =
        encode_frame(&Request::GetManifest { id: SnapshotId::from_bytes([1; 32]) }, 1_000).unwrap();
    // An unknown request type.
    frame[FRAME_HEADER_BYTES + 6] = 99;
    garbage_on(Lane::Bulk, &frame, NO_MESSAGE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn huge_frames_on_the_forward_lane_cause_a_ban_and_others_are_served() {
    let mut frame =
        encode_frame(&Request::GetManifest { id: SnapshotId::from_bytes([1; 32]) }, 1_000).unwrap();
    frame[6..10].copy_from_slice(&u32::MAX.to_le_bytes());
    garbage_on(Lane::Forward, &frame, "it exceeds the protocol limits").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_requests_on_the_wrong_lane_cause_a_ban() {
    let frame = encode_frame(&Request::GetManifest { id: SnapshotId::from_bytes([1; 32]) }, 1_000).unwrap();
    garbage_on(Lane::Forward, &frame, "it sends requests on the wrong lane").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_for_another_primary_are_ignored_and_cause_a_ban() {
    let nodes = three(Lane::Control).await;
    let term = Term { counter: 99, node: nodes[1].id(), nonce: 1 };
    let heartbeat = Message::Heartbeat(Heartbeat {
        service: service_name("mail"),
        term,
        origin: None,
        running_seq: 9,
        durable: None,
        level: 0,
    });
    let connection = connect(&nodes[0], &nodes[2], Lane::Control).await;
    let frame = encode_frame(&heartbeat, 10_000).unwrap();
    for _ in 0..3 {
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(&frame).await.unwrap();
        let _ = stream.finish();
    }
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    assert_banned(&nodes, "it impersonates other nodes").await;
    assert!(!nodes[0].recorder.events().iter().any(|event| matches!(event, Event::Message(..))));
    harness::stop(&nodes).await;
}

fn packet(from: NodeId, to: NodeId) -> Bytes {
    let incarnation = |node| Incarnation { node, number: 0 };
    let header =
        Header { src: incarnation(from), src_incarnation: 0, dst: incarnation(to), message: Packets::Gossip };
    Packet { header, updates: Some(Vec::new()) }.encode().unwrap().into()
}

/// Sends up to `count` datagrams, stopping if the connection closes.
async fn send_datagrams(connection: &Connection, datagram: &Bytes, count: usize) {
    for _ in 0..count {
        if connection.send_datagram_wait(datagram.clone()).await.is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spoofed_packets_are_ignored_and_cause_a_ban() {
    let nodes = three(Lane::Control).await;
    let is_alive = || {
        let peers = nodes[0].cluster.peers();
        peers.iter().any(|peer| peer.peer.id == nodes[1].id() && peer.health == Health::Alive)
    };
    super::membership::until("the second node", is_alive).await;
    let connection = connect(&nodes[0], &nodes[2], Lane::Control).await;
    send_datagrams(&connection, &packet(nodes[1].id(), nodes[0].id()), 50).await;
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    assert_banned(&nodes, "it impersonates other nodes").await;
    assert!(is_alive());
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_datagrams_cause_a_ban() {
    let nodes = three(Lane::Control).await;
    let connection = connect(&nodes[0], &nodes[2], Lane::Control).await;
    send_datagrams(&connection, &vec![7; 1_150].into(), 50).await;
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    assert_banned(&nodes, "it sends malformed datagrams").await;
    others_are_served(&nodes).await;
    harness::stop(&nodes).await;
}

/// Valid packets, but so many that they would displace those of other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_packets_causes_a_ban() {
    let nodes = three(Lane::Control).await;
    let connection = connect(&nodes[0], &nodes[2], Lane::Control).await;
    let proper = packet(nodes[2].id(), nodes[0].id());
    let flood = async {
        while connection.close_reason().is_none() {
            send_datagrams(&connection, &proper, 100).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, flood).await.unwrap();
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    assert_banned(&nodes, "it sends too many messages").await;
    harness::stop(&nodes).await;
}

type Endless = (SendStream, Option<RecvStream>);

/// Opens as many streams as allowed, and fills each as far as allowed without finishing it. Returns the streams and
/// the bytes sent.
async fn fill(connection: &Connection, lane: Lane, body_bytes: u32) -> (Vec<Endless>, usize) {
    let mut header = encode_frame(&Message::Probe { nonce: 0 }, 1_000).unwrap();
    header.truncate(FRAME_HEADER_BYTES);
    header[6..10].copy_from_slice(&body_bytes.to_le_bytes());
    let (mut open, mut sent) = (Vec::new(), 0);
    let moment = Duration::from_millis(300);
    while let Ok(stream) = tokio::time::timeout(moment, connection.open_bi()).await {
        let (mut send, receive) = stream.unwrap();
        send.write_all(&header).await.unwrap();
        open.push((send, Some(receive)));
    }
    if lane == Lane::Control {
        while let Ok(stream) = tokio::time::timeout(moment, connection.open_uni()).await {
            open.push((stream.unwrap(), None));
        }
    }
    let chunk = vec![0; 64 * 1024];
    for (stream, _) in &mut open {
        // Write until the stream blocks or the other side times it out.
        while let Ok(Ok(written)) = tokio::time::timeout(moment / 10, stream.write(&chunk)).await {
            sent += written;
        }
    }
    (open, sent)
}

/// On each lane, opens the maximum number of streams and sends the maximum number of bytes without finishing any. The
/// node holds no more than its limits allow, and still serves other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_streams_stay_within_the_limits_and_block_no_other_member() {
    for lane in Lane::ALL {
        let nodes = three(lane).await;
        let connection = connect(&nodes[0], &nodes[2], lane).await;
        let (streams_max, window) = match lane {
            Lane::Control => (2 * limits::CONTROL_STREAMS_MAX, limits::CONTROL_WINDOW_BYTES),
            Lane::Bulk => (limits::BULK_STREAMS_MAX, limits::DATA_WINDOW_BYTES),
            Lane::Forward => (limits::FORWARD_STREAMS_MAX, limits::DATA_WINDOW_BYTES),
        };
        let (open, sent) = fill(&connection, lane, lane.frame_bytes_max() as u32).await;
        assert_eq!(open.len(), streams_max as usize, "{lane:?}: the number of streams is limited");
        // The frames being read, plus the unread window.
        let held_max = streams_max as usize * lane.frame_bytes_max() + window as usize;
        assert!(sent <= held_max, "{lane:?}: {sent} bytes were accepted, more than {held_max}");
        others_are_served(&nodes).await;
        harness::stop(&nodes).await;
    }
}

/// A removed node must not keep using its existing connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_node_closes_its_connections_at_once() {
    let nodes = three(Lane::Control).await;
    let (target, caller) = (&nodes[0], &nodes[2]);
    let mut standing = Vec::new();
    for lane in Lane::ALL {
        let connection = connect(target, caller, lane).await;
        // Leave a request in progress.
        let streams = ask(&connection, b"SUSf").await;
        standing.push((connection, streams));
    }
    let before = tokio::time::Instant::now();
    target.cluster.remove(caller.id()).await.unwrap();
    for (connection, (mut send, mut receive)) in standing {
        assert_eq!(ended(&connection).await, CLOSE_REMOVED);
        assert!(send.write_all(b"more").await.is_err());
        let answer = frames::read::<sustain_proto::wire::Response>(&mut receive, 10_000).await;
        assert!(answer.is_err(), "{answer:?}");
    }
    assert!(
        before.elapsed() < sustain_testkit::timed::time_max(Duration::from_secs(2)),
        "{:?}",
        before.elapsed()
    );
    let call = connect(target, caller, Lane::Bulk).await;
    assert_eq!(ended(&call).await, CLOSE_REMOVED);
    others_are_served(&nodes).await;
    harness::stop(&nodes).await;
}
