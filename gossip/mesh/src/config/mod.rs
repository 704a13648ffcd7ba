//! The configuration of a cluster node: its key, peers, timing and resource limits.

pub mod tuning;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::address::Address;
use sustain_proto::{Details, NodeId};

use crate::config::tuning::Tuning;
use crate::error::StartError;
use crate::identity::NodeKey;
use crate::limits;

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The pinned public key.
    pub id: NodeId,
    /// The display name.
    pub name: String,
    /// The UDP address.
    pub address: SocketAddr,
    /// The static priority in elections.
    pub priority: u32,
    /// The failure domain, or an empty string.
    pub domain: String,
}

impl Peer {
    /// Builds a peer from its roster details.
    #[must_use]
    pub fn of(id: NodeId, details: &Details) -> Self {
        let Details { name, address, domain, priority } = details.clone();
        Self { id, name, address, priority, domain }
    }

    /// The peer's details as the roster records them.
    #[must_use]
    pub fn details(&self) -> Details {
        let Self { name, address, domain, priority, .. } = self.clone();
        Details { name, address, domain, priority }
    }
}

/// The settings with which a node takes part in its cluster.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// This node's key.
    pub key: NodeKey,
    /// The cluster's display name. Membership depends only on keys.
    pub cluster: String,
    /// The UDP address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The details that this node advertises. If their port is 0, the bound address is advertised.
    pub own: Details,
    /// The configured peers. The roster may add more.
    pub peers: Vec<Peer>,
    /// The path of the roster file; related files are stored next to it. `None` keeps the roster in memory only.
    pub roster: Option<PathBuf>,
    /// Intervals and timeouts.
    pub tuning: Tuning,
    /// Limits on the resources that the node contributes.
    pub share: Share,
}

impl ClusterConfig {
    /// Validates the settings and the peer list.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check(&self) -> Result<(), StartError> {
        self.tuning.check()?;
        if self.peers.len() > limits::PEERS_MAX {
            return Err(StartError::TooManyPeers { max: limits::PEERS_MAX, found: self.peers.len() });
        }
        let me = self.key.node_id();
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for peer in &self.peers {
            let refuse = |reason| Err(StartError::Peer { name: peer.name.clone(), reason });
            if peer.id == me {
                return refuse("it has this node's own key");
            }
            if !ids.insert(peer.id) {
                return refuse("another peer has the same key");
            }
            if !addresses.insert(peer.address) {
                return refuse("another peer has the same address");
            }
            if peer.address.port() == 0 || peer.address.ip().is_unspecified() {
                return refuse("its address cannot be dialled");
            }
        }
        Ok(())
    }
}

/// How a node finds its peers and is found, beyond the addresses in the roster.
#[derive(Debug, Clone)]
pub struct PathConfig {
    /// The addresses and host names at which this node is reached. It adds those of its interfaces.
    pub addresses: Vec<Address>,
    /// Host names of peers.
    pub host_names: BTreeMap<NodeId, Address>,
    /// Whether this node relays packets between members that have no direct path.
    pub relay: bool,
    /// The program that searches the LAN for peers, with its first arguments. Without one, there is no search.
    pub discovery: Vec<OsString>,
}

impl Default for PathConfig {
    fn default() -> Self {
        Self { addresses: Vec::new(), host_names: BTreeMap::new(), relay: true, discovery: Vec::new() }
    }
}

/// Limits on the resources that a node contributes to its cluster. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Share {
    /// Maximum bytes stored for other nodes. The newest data is omitted first. The limit never omits data of services
    /// for which this node is the primary, or data that it gathers.
    pub storage_bytes: Option<u64>,
    /// Maximum upload rate for packs and relayed packets, to all peers together. This node's own forwarded client
    /// connections, heartbeats and requests do not count.
    pub upload_bytes_per_second: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(key: &NodeKey, address: &str) -> Peer {
        Peer {
            id: key.node_id(),
            name: "north".to_owned(),
            address: address.parse().unwrap(),
            priority: 1,
            domain: String::new(),
        }
    }

    #[test]
    fn a_contradictory_peer_list_is_refused() {
        let (key, other, third) =
            (NodeKey::generate().unwrap(), NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let check = |peers: Vec<Peer>| {
            ClusterConfig {
                key: key.clone(),
                cluster: "test".to_owned(),
                listen: "127.0.0.1:0".parse().unwrap(),
                own: peer(&key, "127.0.0.1:9").details(),
                peers,
                roster: None,
                tuning: Tuning::default(),
                share: Share::default(),
            }
            .check()
            .map_err(|error| error.to_string())
        };
        assert_eq!(check(vec![peer(&other, "127.0.0.1:1"), peer(&third, "127.0.0.1:2")]), Ok(()));
        assert!(check(vec![peer(&key, "127.0.0.1:1")]).unwrap_err().contains("own key"));
        let twice = vec![peer(&other, "127.0.0.1:1"), peer(&other, "127.0.0.1:2")];
        assert!(check(twice).unwrap_err().contains("same key"));
        let twice = vec![peer(&other, "127.0.0.1:1"), peer(&third, "127.0.0.1:1")];
        assert!(check(twice).unwrap_err().contains("same address"));
        assert!(check(vec![peer(&other, "127.0.0.1:0")]).unwrap_err().contains("cannot be dialled"));
    }
}
