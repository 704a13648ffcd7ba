//! The model of a node's status, which the status route, the metrics, the monitor and `snapctl` share.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;
use sustain_gossip::{Ports, ReplicationStatus, is_witness};
use sustain_proto::{NodeId, ServiceName};

use super::fallback::Fallback;
use super::paths::PeerPath;
use super::types::{PeerView, RemovedView};
use crate::api::address::AddressReport;
use crate::api::monitor::overview::Overview;
use crate::api::monitor::{Transfer, Verdict};
use crate::archive::ArchiveReport;
use crate::replica::scrub::ScrubStatus;
use crate::service::{ServiceHandle, ServiceStatus};

/// A node's status. The fields that the first release lacks have defaults.
#[derive(Debug, Serialize, Deserialize)]
// This attribute makes the derived functions inherent ones, which the implementations of the traits below call.
#[serde(remote = "Self")]
pub struct NodeReport {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name.
    pub name: String,
    /// The node's id.
    pub id: NodeId,
    /// The node's cluster address.
    pub address: String,
    /// The node's failure domain; empty if it has none.
    #[serde(default)]
    pub domain: String,
    /// Version of the software.
    pub version: String,
    /// Process id of the daemon.
    pub pid: u32,
    /// The other nodes.
    pub peers: Vec<PeerReport>,
    /// The removed nodes that this node knows of.
    #[serde(default)]
    pub removed: Vec<RemovedView>,
    /// The node's replication status. `None` if that is currently unavailable.
    #[serde(default)]
    pub keeping: Option<ReplicationStatus>,
    /// The services that this node takes part in.
    pub services: Vec<ServiceReport>,
    /// The scrub status of the node's store.
    #[serde(default)]
    pub scrub: ScrubStatus,
    /// Everything that needs the operator's attention; none if the daemon is too old to report that.
    pub problems: Option<Vec<String>>,
    /// Whether each service is safe, sorted by name; empty if the daemon is too old to report that. A service whose
    /// task has ended has a verdict, but no entry in `services`.
    #[serde(default)]
    pub verdicts: Vec<Verdict>,
    /// The first copies and other large transfers that are in progress.
    #[serde(default)]
    pub transfers: Vec<Transfer>,
    /// The format of the node's store; none if the daemon is too old to report that.
    pub store_format: Option<u16>,
    /// The relays whose loss would split the cluster.
    #[serde(default)]
    pub path_warnings: Vec<String>,
    /// The nodes that are drained, or whose disks are nearly full.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_warnings: Vec<String>,
    /// The services whose clients this node accepts without having their keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_entry: Vec<PublicEntryReport>,
    /// The off-site archive, if this node has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveReport>,
    /// The address at which clients reach all services, if the cluster has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_address: Option<AddressReport>,
}

/// What a public entry node reports about one service.
#[derive(Debug, Serialize, Deserialize)]
pub struct PublicEntryReport {
    /// The service's name.
    pub service: ServiceName,
    /// The node to which clients are passed; none while they wait or are refused.
    pub primary: Option<NodeId>,
    /// Whether the service is stopped.
    pub stopped: bool,
    /// The addresses on which the node accepts clients. Those for UDP end in `/udp`.
    pub ports: Vec<String>,
}

/// Everything that a node reports about one service. In JSON, the parts form one object.
#[derive(Debug, Serialize, Deserialize)]
pub struct ServiceReport {
    /// The service's state, as its driver reports it.
    #[serde(flatten)]
    pub status: ServiceStatus,
    /// The service's ports and recent past. Only the status route fills this in.
    #[serde(flatten)]
    pub overview: Overview,
    /// What is left without the missing nodes, while the service has a log and no primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback: Option<Fallback>,
}

/// Everything that a node reports about one peer. In JSON, the parts form one object.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerReport {
    /// The peer's identity and state.
    #[serde(flatten)]
    pub view: PeerView,
    /// The path to the peer.
    #[serde(flatten)]
    pub path: PeerPath,
    /// Whether the peer was drained when it was last heard of.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// The ports to which the peer may pass clients, if it is restricted as a node without the cluster's secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub granted_ports: Option<Ports>,
}

impl NodeReport {
    /// Finds a service that this node takes part in.
    #[must_use]
    pub fn service(&self, name: &ServiceName) -> Option<&ServiceReport> {
        self.services.iter().find(|service| service.name() == name)
    }

    /// Finds the verdict on a service.
    #[must_use]
    pub fn verdict(&self, name: &ServiceName) -> Option<&Verdict> {
        self.verdicts.iter().find(|verdict| verdict.service == *name)
    }

    /// The peers that respond to probes.
    pub fn reachable_peers(&self) -> impl Iterator<Item = &PeerView> {
        self.peers.iter().map(|peer| &peer.view).filter(|peer| peer.reachable)
    }

    /// The peers that store snapshots, which a witness does not.
    pub fn storing_peers(&self) -> impl Iterator<Item = &PeerView> {
        self.peers.iter().map(|peer| &peer.view).filter(|peer| !is_witness(&peer.domain))
    }

    /// The peers that store snapshots and respond to probes.
    pub fn reachable_stores(&self) -> impl Iterator<Item = &PeerView> {
        self.storing_peers().filter(|peer| peer.reachable)
    }
}

impl ServiceReport {
    /// Asks a service's driver for its state. Returns none once the driver has ended.
    pub(crate) async fn of(handle: &ServiceHandle) -> Option<Self> {
        let status = handle.status().await?;
        Some(Self { status, overview: Overview::default(), fallback: None })
    }

    /// Whether a checkpoint log chooses the state of the service's next takeover.
    #[must_use]
    pub fn has_log(&self) -> bool {
        self.status.durability.has_log() || self.status.leaving_sync
    }

    /// The service's name.
    #[must_use]
    pub const fn name(&self) -> &ServiceName {
        &self.status.service
    }
}

impl Serialize for NodeReport {
    /// A [`Value`] sorts the keys.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = Self::serialize(self, serde_json::value::Serializer).map_err(ser::Error::custom)?;
        json.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for NodeReport {
    /// The derived code is large, so it is compiled only for a [`Value`].
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Self::deserialize(&json).map_err(de::Error::custom)
    }
}
