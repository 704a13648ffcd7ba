//! Bans peers that violate the protocol, and records why a peer refuses to talk to this node.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, TransportErrorCode};
use sustain_proto::NodeId;

use crate::error::RequestError;
use crate::net::Net;
use crate::net::peer_score::{PeerScores, ShutOut, What};
use crate::net::quic;

/// Maximum characters kept of the reason that a peer gives for banning this node.
const REASON_CHARS_MAX: usize = 200;

/// The scores of all peers, and the known obstacles to talking with them.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    conduct: Mutex<PeerScores>,
    obstacles: Mutex<BTreeMap<NodeId, String>>,
}

impl Standing {
    /// The known reason why this node and a peer cannot communicate.
    pub(crate) fn obstacle(&self, peer: &NodeId) -> Option<String> {
        self.obstacles.lock().get(peer).cloned()
    }

    /// Clears the obstacle, because the peer has responded.
    pub(crate) fn talks(&self, peer: &NodeId) {
        self.obstacles.lock().remove(peer);
    }

    /// Forgets a peer.
    pub(crate) fn forget(&self, peer: &NodeId) {
        self.conduct.lock().forget(peer);
        self.talks(peer);
    }
}

impl Net {
    /// Records a protocol violation, and bans the peer temporarily if its score reaches the limit.
    ///
    /// A ban closes the peer's connections, refuses new ones and stops requests to it. The peer keeps its place in
    /// the overlay, because it is not dead.
    pub(crate) fn misbehaved(&self, peer: NodeId, what: What) {
        let Some(known) = self.peers.get(&peer) else { return };
        let (node, name, reason) = (peer.short(), known.name, what.words());
        tracing::debug!(node, name, reason, "protocol violation");
        let now_ms = self.now_ms();
        let news = self.standing.conduct.lock().misbehaved(peer, what, now_ms);
        let Some(ShutOut { until_ms, times, .. }) = news else { return };
        let time = Duration::from_millis(until_ms.saturating_sub(now_ms));
        let seconds = time.as_secs();
        tracing::warn!(node, name, reason, seconds, times, "node temporarily banned for protocol violations");
        self.served.close(peer, quic::CLOSE_SHUT_OUT, reason.as_bytes());
        self.links.bar(peer, time, quic::CLOSE_SHUT_OUT, &format!("it is banned: {reason}"));
        self.observer.banned(peer, reason, time);
    }

    /// The peer's current ban, if any.
    pub(crate) fn shut_out(&self, peer: &NodeId) -> Option<ShutOut> {
        self.standing.conduct.lock().shut_out(peer, self.now_ms())
    }

    /// Acts on the reason why a connection was closed.
    pub(crate) fn look_at_end(&self, peer: NodeId, connection: &Connection) {
        match connection.close_reason() {
            Some(ConnectionError::TransportError(error)) if breaks_rules(error.code) => {
                self.misbehaved(peer, What::Transport);
            }
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == quic::CLOSE_SHUT_OUT => {
                let said: String =
                    String::from_utf8_lossy(&close.reason).chars().take(REASON_CHARS_MAX).collect();
                let said = said.replace(char::is_control, " ");
                self.hindered(peer, format!("has temporarily banned this node: {said}"));
            }
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == quic::CLOSE_DUPLICATE => {
                crate::net::duplicates::refused(self, peer, &close.reason);
            }
            _ => {}
        }
    }

    /// Records the reason for a failed dial, if it is a version mismatch.
    pub(crate) fn unreachable(&self, peer: NodeId, error: &RequestError) {
        if let RequestError::Version { mismatch, .. } = error {
            self.hindered(peer, mismatch.clone());
        }
    }

    fn hindered(&self, peer: NodeId, why: String) {
        let Some(known) = self.peers.get(&peer) else { return };
        let before = self.standing.obstacles.lock().insert(peer, why.clone());
        if before.as_ref() != Some(&why) {
            tracing::warn!(node = %peer.short(), name = known.name, "the node {why}");
        }
    }
}

/// Whether the peer exceeded the stream or flow control limits that it was given.
fn breaks_rules(code: TransportErrorCode) -> bool {
    code == TransportErrorCode::STREAM_LIMIT_ERROR || code == TransportErrorCode::FLOW_CONTROL_ERROR
}
