//! Connections that close just when they are needed.

use std::time::Duration;

use sustain_mesh::net::inbound::{Inbound, InboundConnection};
use sustain_mesh::net::quic;
use sustain_proto::wire::Lane;

use super::harness;
use crate::Tuning;

/// Regression: a gather dropped its other dials once it had a response, and soon dialled again. On a busy machine the
/// peer admitted the dropped connection last, and closed the wanted one.
#[tokio::test]
async fn a_connection_admitted_late_does_not_close_its_successor() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (links, peer) = (&nodes[0].cluster.layers().net.links, nodes[1].id());
    let first = links.get(peer, Lane::Control).await.unwrap();
    let second = links.get(peer, Lane::Bulk).await.unwrap();
    let served = Inbound::default();
    served.replace(peer, Lane::Bulk.into(), InboundConnection { number: 2, connection: second.clone() });
    served.replace(peer, Lane::Bulk.into(), InboundConnection { number: 1, connection: first.clone() });
    assert!(first.close_reason().is_some() && second.close_reason().is_none());
    served.remove(peer, Lane::Bulk.into(), 1);
    assert!(served.live(peer, Lane::Bulk).is_some(), "removing the old connection keeps the new one");
    harness::stop(&nodes).await;
}

/// Regression: a query whose connection had closed was retried immediately, and failed on the backoff.
#[tokio::test]
async fn the_retry_delay_accounts_for_a_closed_connection() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (links, peer) = (&nodes[0].cluster.layers().net.links, nodes[1].id());
    let connection = links.get(peer, Lane::Bulk).await.unwrap();
    assert_eq!(links.pause(peer, Lane::Bulk), Duration::ZERO);
    connection.close(quic::CLOSE_REPLACED, b"replaced by a newer connection");
    tokio::time::sleep(links.pause(peer, Lane::Bulk)).await;
    assert!(links.get(peer, Lane::Bulk).await.is_ok());
    harness::stop(&nodes).await;
}
