//! Roster statements that are forged, replayed or flooded.

use quinn::Connection;
use sustain_mesh::membership::sign;
use sustain_mesh::net::quic::CLOSE_BANNED;
use sustain_proto::wire::{Lane, Message};
use sustain_proto::{Details, NodeId, Record, Signed, encode_frame};

use super::bans::{assert_banned, ended, others_are_served, three};
use super::harness::TestNode;
use super::malformed_input::connect;
use crate::NodeKey;

fn record(key: &NodeKey, like: &Details, version: u64, priority: u32) -> Signed<Record> {
    let details = Details { priority, ..like.clone() };
    sign(key, Record { node: key.node_id(), version, details }).unwrap()
}

/// Sends a record, as in the greeting on a new connection.
async fn introduce(connection: &Connection, record: Signed<Record>) {
    // The digest matches no roster; `is_reply` stops the node from answering with its own.
    let message = Message::Roster { digest: [9; 32], is_reply: true, record: Some(Box::new(record)) };
    let Ok(mut stream) = connection.open_uni().await else { return };
    // Fails if the other side has closed the connection.
    let _ = stream.write_all(&encode_frame(&message, 10_000).unwrap()).await;
    let _ = stream.finish();
}

fn priority(node: &TestNode, of: NodeId) -> u32 {
    let peers = node.cluster.peers();
    peers.iter().find(|peer| peer.peer.id == of).unwrap().peer.priority
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_statements_are_ignored_and_forged_ones_cause_a_ban() {
    let nodes = three(Lane::Control).await;
    let (signer, like) = (&nodes[2].config.key, &nodes[2].config.own);
    let connection = connect(&nodes[0], &nodes[2], Lane::Control).await;
    introduce(&connection, record(signer, like, 20, 220)).await;
    super::membership::until("the new record", || priority(&nodes[0], signer.node_id()) == 220).await;
    for version in 1..20 {
        introduce(&connection, record(signer, like, version, 7)).await;
    }
    others_are_served(&nodes).await;
    assert_eq!(priority(&nodes[0], signer.node_id()), 220);
    assert!(connection.close_reason().is_none(), "an honest node may replay old records");
    for _ in 0..3 {
        let mut forged = record(&nodes[1].config.key, &nodes[1].config.own, 21, 221);
        forged.body.version += 1;
        introduce(&connection, forged).await;
    }
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    assert_banned(&nodes, "it forwards forged statements").await;
    assert_eq!(priority(&nodes[0], nodes[1].id()), nodes[1].config.own.priority);
    super::harness::stop(&nodes).await;
}

/// Otherwise every node would sync each version to disk and forward it to every other node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_records_causes_a_ban_and_few_versions_spread() {
    let nodes = three(Lane::Control).await;
    let (key, like) = (&nodes[2].config.key, &nodes[2].config.own);
    let connection = connect(&nodes[0], &nodes[2], Lane::Control).await;
    let mut seen = std::collections::BTreeSet::new();
    for version in 100..1_000 {
        introduce(&connection, record(key, like, version, version as u32)).await;
        seen.extend(nodes[..2].iter().map(|node| priority(node, key.node_id())));
        if connection.close_reason().is_some() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    assert_eq!(ended(&connection).await, CLOSE_BANNED);
    assert_banned(&nodes, "it sends too many messages").await;
    assert!(seen.len() < 12, "{seen:?}");
    others_are_served(&nodes).await;
    super::harness::stop(&nodes).await;
}
