//! Connections that end just when they are wanted.

use std::time::Duration;

use sustain_proto::wire::Lane;

use super::harness;
use crate::Tuning;
use crate::net::inbound::{Call, Served};
use crate::net::quic;

/// A gathering that had its answer dropped its other calls, and soon called again. On a busy machine the peer admitted
/// the dropped call last, and closed the one that was wanted.
#[tokio::test]
async fn a_call_that_is_admitted_late_does_not_end_the_one_after_it() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (links, peer) = (&nodes[0].cluster.layers().net.links, nodes[1].id());
    let first = links.get(peer, Lane::Control).await.unwrap();
    let second = links.get(peer, Lane::Bulk).await.unwrap();
    let served = Served::default();
    served.replace(peer, Lane::Bulk, Call { number: 2, connection: second.clone() });
    served.replace(peer, Lane::Bulk, Call { number: 1, connection: first.clone() });
    assert!(first.close_reason().is_some() && second.close_reason().is_none());
    served.remove(peer, Lane::Bulk, 1);
    assert!(served.live(peer, Lane::Bulk).is_some(), "the end of the first is not that of the second");
    harness::stop(&nodes).await;
}

/// A question whose connection was closed was asked again at once, which only brought to light that there was none.
#[tokio::test]
async fn who_asks_again_knows_of_the_pause_after_a_connection_that_was_closed() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (links, peer) = (&nodes[0].cluster.layers().net.links, nodes[1].id());
    let connection = links.get(peer, Lane::Bulk).await.unwrap();
    assert_eq!(links.pause(peer, Lane::Bulk), Duration::ZERO);
    connection.close(quic::CLOSE_REPLACED, b"dialled anew");
    tokio::time::sleep(links.pause(peer, Lane::Bulk)).await;
    assert!(links.get(peer, Lane::Bulk).await.is_ok());
    harness::stop(&nodes).await;
}
