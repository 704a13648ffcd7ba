//! The status of peers, for display.

use serde::Serialize;
use sustain_mesh::config::Peer;
use sustain_mesh::membership::Health;
use sustain_mesh::membership::witness::Ports;

use crate::cluster::Layers;

/// The status of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerStatus {
    /// The peer.
    pub peer: Peer,
    /// Whether the peer answers probes.
    pub reachable: bool,
    /// Time since `reachable` last changed.
    pub for_ms: u64,
    /// Round-trip time of the last answered probe.
    pub rtt_ms: Option<u64>,
    /// Whether the peer is an overlay neighbour of this node.
    pub neighbour: bool,
    /// The peer's health according to SWIM.
    pub health: Health,
    /// Time since `health` last changed.
    pub health_for_ms: u64,
    /// The reason that the peer reports for not holding its full share of the data for which this node is the
    /// primary.
    pub refuses: Option<String>,
    /// The reason for this node's ban of the peer, and its remaining milliseconds.
    pub shut_out: Option<(String, u64)>,
    /// Whether the peer fails audits. Its acknowledgements then do not count towards durability.
    pub fails_audits: bool,
    /// The known reason why the two nodes cannot communicate: a version mismatch, or a ban of this node by the peer.
    pub obstacle: Option<String>,
    /// The ports to which the peer may pass clients, if it is restricted as a node without the cluster's secret.
    pub granted_ports: Option<Ports>,
}

/// The status of all peers, sorted by id.
pub(crate) fn all(layers: &Layers) -> Vec<PeerStatus> {
    let now_ms = layers.net.now_ms();
    let neighbours = layers.membership.neighbours();
    let status = |peer: Peer| {
        let view = layers.net.reachability.view(&peer.id);
        let (health, since_ms) = layers.membership.health_table.view(&peer.id).unwrap_or((Health::Down, 0));
        PeerStatus {
            reachable: view.reachable,
            for_ms: now_ms.saturating_sub(view.since_ms),
            rtt_ms: view.rtt_ms,
            neighbour: neighbours.contains(&peer.id),
            health,
            health_for_ms: now_ms.saturating_sub(since_ms),
            refuses: layers.replication.refusal(&peer.id),
            shut_out: layers.net.ban_of(&peer.id).map(|it| it.status(now_ms)),
            fails_audits: !layers.replication.audits.lock().counts(&peer.id),
            obstacle: layers.net.bans.obstacle(&peer.id),
            granted_ports: layers.membership.registry.restriction(&peer.id).map(|it| it.ports),
            peer,
        }
    };
    layers.net.peers.list().into_iter().map(status).collect()
}
