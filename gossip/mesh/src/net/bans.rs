//! Bans peers that violate the protocol, and records why a peer refuses to talk to this node.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, TransportErrorCode};
use sustain_proto::NodeId;

use crate::error::RequestError;
use crate::net::Net;
use crate::net::peer_score::{Ban, PeerScores, Violation};
use crate::net::quic;

/// Maximum characters kept of the reason that a peer gives for banning this node.
const REASON_CHARS_MAX: usize = 200;

/// The scores of all peers, and the known obstacles to talking with them.
#[derive(Debug, Default)]
pub struct Bans {
    scores: Mutex<PeerScores>,
    obstacles: Mutex<BTreeMap<NodeId, (Cause, String)>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Ban,
    Version,
}

impl Bans {
    /// The known reason why this node and a peer cannot communicate.
    pub fn obstacle(&self, peer: &NodeId) -> Option<String> {
        self.obstacles.lock().get(peer).map(|(_, why)| why.clone())
    }

    /// The peers whose last answer was that they share no wire version with this node.
    pub fn incompatible_peers(&self) -> Vec<NodeId> {
        let obstacles = self.obstacles.lock();
        obstacles.iter().filter(|(_, (cause, _))| *cause == Cause::Version).map(|(peer, _)| *peer).collect()
    }

    /// Clears the obstacle, because the peer has responded.
    pub(crate) fn clear_obstacle(&self, peer: &NodeId) {
        self.obstacles.lock().remove(peer);
    }

    /// Forgets a peer.
    pub fn forget(&self, peer: &NodeId) {
        self.scores.lock().forget(peer);
        self.clear_obstacle(peer);
    }
}

impl Net {
    /// Records a protocol violation, and bans the peer temporarily if its score reaches the limit.
    ///
    /// A ban closes the peer's connections, refuses new ones and stops requests to it. The peer keeps its place in
    /// the overlay, because it is not dead.
    pub fn misbehaved(&self, peer: NodeId, violation: Violation) {
        let Some(known) = self.peers.get(&peer) else { return };
        let (node, name, reason) = (peer.short(), known.name, violation.description());
        tracing::debug!(node, name, reason, "protocol violation");
        let now_ms = self.now_ms();
        let news = self.bans.scores.lock().misbehaved(peer, violation, now_ms);
        let Some(Ban { until_ms, times, .. }) = news else { return };
        let time = Duration::from_millis(until_ms.saturating_sub(now_ms));
        let seconds = time.as_secs();
        tracing::warn!(node, name, reason, seconds, times, "node temporarily banned for protocol violations");
        self.inbound.close(peer, quic::CLOSE_BANNED, reason.as_bytes());
        self.links.bar(peer, time, quic::CLOSE_BANNED, &format!("it is banned: {reason}"));
        self.observer.banned(peer, reason, time);
    }

    /// The peer's current ban, if any.
    pub fn ban_of(&self, peer: &NodeId) -> Option<Ban> {
        self.bans.scores.lock().ban_of(peer, self.now_ms())
    }

    /// Acts on the reason why a connection was closed.
    pub fn inspect_close(&self, peer: NodeId, connection: &Connection) {
        match connection.close_reason() {
            Some(ConnectionError::TransportError(error)) if breaks_rules(error.code) => {
                self.misbehaved(peer, Violation::Transport);
            }
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == quic::CLOSE_BANNED => {
                let said: String =
                    String::from_utf8_lossy(&close.reason).chars().take(REASON_CHARS_MAX).collect();
                let said = said.replace(char::is_control, " ");
                self.record_obstacle(peer, Cause::Ban, format!("has temporarily banned this node: {said}"));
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
            self.record_obstacle(peer, Cause::Version, mismatch.clone());
        }
    }

    fn record_obstacle(&self, peer: NodeId, cause: Cause, why: String) {
        let Some(known) = self.peers.get(&peer) else { return };
        let before = self.bans.obstacles.lock().insert(peer, (cause, why.clone()));
        if before.is_none_or(|(_, before)| before != why) {
            tracing::warn!(node = %peer.short(), name = known.name, "the node {why}");
        }
    }
}

/// Whether the peer exceeded the stream or flow control limits that it was given.
fn breaks_rules(code: TransportErrorCode) -> bool {
    code == TransportErrorCode::STREAM_LIMIT_ERROR || code == TransportErrorCode::FLOW_CONTROL_ERROR
}
