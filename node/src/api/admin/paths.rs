//! The paths to the peers, as the status and `doctor` show them.

use serde::{Deserialize, Serialize};
use sustain_gossip::{Cluster, Path};
use sustain_proto::NodeId;

/// The path to one peer. All fields are `None` while the peer is unreachable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerPath {
    /// `direct` or `relayed`.
    pub path: Option<String>,
    /// The address of a direct path. It may differ from the peer's address in the roster.
    pub path_address: Option<String>,
    /// The name of the member that relays.
    pub relay: Option<String>,
}

impl PeerPath {
    /// The path in a few words.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let direct = self.path_address.as_ref().map(|address| format!("direct to {address}"));
        direct.or_else(|| self.relay.as_ref().map(|relay| format!("relayed by {relay}")))
    }
}

/// The paths to these peers, in the same order.
pub(super) fn peer_paths(cluster: &Cluster, peers: impl Iterator<Item = NodeId>) -> Vec<PeerPath> {
    let (paths, members) = (cluster.paths(), cluster.peers());
    let path = |peer: NodeId| match paths.get(&peer) {
        Some(Path::Direct(address)) => {
            PeerPath { path: Some("direct".to_owned()), path_address: Some(address.to_string()), relay: None }
        }
        Some(Path::Relayed { relay, .. }) => {
            let name = members.iter().find(|it| it.peer.id == *relay).map(|it| it.peer.name.clone());
            let relay = Some(name.unwrap_or_else(|| relay.short()));
            PeerPath { path: Some("relayed".to_owned()), path_address: None, relay }
        }
        _ => PeerPath::default(),
    };
    peers.map(path).collect()
}
