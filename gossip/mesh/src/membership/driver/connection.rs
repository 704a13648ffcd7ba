//! Maintains the outbound control connection to each peer.

use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use sustain_proto::NodeId;
use sustain_proto::wire::{Lane, Message};
use tokio::time::timeout;

use super::health::HealthEvent;
use super::prober::ProbeEvent;
use super::registry;
use crate::limits;
use crate::membership::driver::Membership;
use crate::net::frames;
use crate::net::paths::Side;
use crate::net::peer_score::Violation;
use crate::net::responder::penalize_frame_error;

/// Dials a peer's control connection, receives probe replies on it, and redials whenever it closes.
pub(crate) async fn maintain_connection(membership: Arc<Membership>, peer: NodeId) {
    loop {
        match membership.net.links.get(peer, Lane::Control).await {
            Ok(connection) => {
                let _hop = membership.net.paths.authenticate(peer, Side::Client, &connection);
                membership.health_table.tell(HealthEvent::Connected { peer });
                membership.net.send(peer, membership.registry.greeting());
                take_answers(&membership, peer, &connection).await;
                registry::check_removal(&membership, peer, &connection);
                membership.net.inspect_close(peer, &connection);
                if left(&connection) {
                    let gone = ProbeEvent::Left { peer };
                    if membership.probe_events.send(gone).await.is_err() {
                        return;
                    }
                }
            }
            Err(error) => {
                tracing::trace!(%error, "not connected yet");
                membership.net.unreachable(peer, &error);
                let shortest = Duration::from_millis(1);
                tokio::time::sleep(membership.net.links.pause(peer, Lane::Control).max(shortest)).await;
            }
        }
    }
}

async fn take_answers(membership: &Arc<Membership>, peer: NodeId, connection: &Connection) {
    let mut previous = None;
    while let Ok(mut stream) = connection.accept_uni().await {
        // The end of a stream may follow in a later packet, but has arrived by the next reply.
        if let Some(mut previous) = previous.take() {
            frames::take_end(&mut previous).await;
        }
        // Replies are tiny, so they are read one at a time. A peer that stalls one harms only itself.
        let read = frames::read::<Message>(&mut stream, Lane::Control.frame_bytes_max());
        match timeout(limits::FRAME_TIMEOUT, read).await {
            Ok(Ok(Message::ProbeReply { nonce })) => {
                membership.net.bans.clear_obstacle(&peer);
                let event = ProbeEvent::Answered { peer, nonce, at_ms: membership.net.now_ms() };
                if membership.probe_events.send(event).await.is_err() {
                    return;
                }
            }
            Ok(Ok(_)) => membership.net.misbehaved(peer, Violation::Improper),
            Ok(Err(error)) => penalize_frame_error(&membership.net, peer, &error),
            Err(_) => {}
        }
        previous = Some(stream);
    }
}

/// Whether the peer closed the connection because it is shutting down.
fn left(connection: &Connection) -> bool {
    matches!(
        connection.close_reason(),
        Some(quinn::ConnectionError::ApplicationClosed(close))
            if close.error_code == crate::net::quic::CLOSE_LEAVING
    )
}
