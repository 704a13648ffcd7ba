//! Request and response types of the admin API.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use serde::ser::Error;
use serde::{Deserialize, Serialize, Serializer};
use sustain_gossip::membership::Health;
use sustain_proto::{NodeId, ServiceName, SnapshotId};

use crate::ops::log::Listed;
use crate::ops::operations::RegionFile;

/// A request to create a snapshot from files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushCall {
    /// The service.
    pub service: ServiceName,
    /// The regions. The daemon opens the files itself, so paths must be absolute.
    pub regions: Vec<RegionFile>,
    /// The snapshot that the lists of changes are relative to, in the syntax of [`GatherCall::snapshot`]. The push is
    /// refused unless it is the service's newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// A request to restore a snapshot into a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatherCall {
    /// An ID, a pin or `SERVICE@WHEN`. `SERVICE@latest` selects the newest snapshot that is completely
    /// available.
    pub snapshot: String,
    /// The absolute path of the directory.
    pub to: PathBuf,
    /// Whether to replace existing files that have the regions' names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// A unique number, chosen at random, by which the caller can query the progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<u64>,
}

/// The query that accompanies a [`GatherCall`].
#[derive(Debug, Serialize, Deserialize)]
pub struct GatherOptions {
    /// The identity of the directory, as in [`identity_query`](crate::ops::operations::identity_query).
    pub identities: Option<String>,
    /// Whether the caller writes the files itself, because a confined daemon cannot.
    #[serde(default)]
    pub fetch_only: bool,
}

/// A query for the node's status.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StatusQuery {
    /// Whether to list the restore points and containers. That reads the store and asks the guests, which callers that
    /// poll the status should avoid.
    #[serde(default)]
    pub restore_points: bool,
}

/// A query for the progress of a gather.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatherQuery {
    /// The value of [`GatherCall::watch`].
    pub watch: u64,
}

/// The progress of a gather.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatherProgress {
    /// The phase: `fetch` while packs arrive from other nodes, `write` while files are written.
    pub doing: String,
    /// Bytes completed in this phase.
    pub bytes: u64,
    /// Total bytes of this phase.
    pub bytes_total: u64,
}

/// A request that names only a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceCall {
    /// The service.
    pub service: ServiceName,
}

/// A request to abandon an unmerged branch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclareLostCall {
    /// The service.
    pub service: ServiceName,
    /// The ID or ID prefix of the branch's last snapshot.
    pub snapshot: String,
}

/// A request to move a service to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveCall {
    /// The service.
    pub service: ServiceName,
    /// The node's name or ID prefix.
    pub to: String,
}

/// A move that has started, or was unnecessary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// The service.
    pub service: ServiceName,
    /// The name of the old primary.
    pub from: String,
    /// The name of the new primary.
    pub to: String,
    /// The ID of the new primary.
    pub id: NodeId,
}

/// A request to start or stop copies of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyCall {
    /// The service.
    pub service: ServiceName,
    /// The node's name or ID prefix. When stopping, `None` means all nodes with a copy.
    #[serde(default)]
    pub node: Option<String>,
    /// Whether to stop the copy instead of starting it.
    #[serde(default)]
    pub is_to_end: bool,
}

/// Copies that are starting or stopping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copying {
    /// The service.
    pub service: ServiceName,
    /// The affected nodes.
    pub nodes: Vec<CopyNode>,
}

/// A node with a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyNode {
    /// The node's ID.
    pub id: NodeId,
    /// Its name.
    pub name: String,
}

/// A query for events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EventsQuery {
    /// Return only events with a higher number.
    pub after: u64,
    /// How long to wait for the first one.
    pub wait_ms: u64,
}

/// A snapshot in a node's log.
#[derive(Debug, Clone, PartialEq)]
pub struct LogEntry {
    /// The snapshot and its problem, if any.
    pub(super) listed: Listed,
    /// Whether enough other nodes have it. `None` if this node is not informed of that.
    pub(super) durable: Option<bool>,
    /// If it was merged into another branch, the first listed snapshot of that branch that includes it.
    pub(super) merged_by: Option<SnapshotId>,
}

impl Serialize for LogEntry {
    /// Serializes the snapshot, with a null `durable` if this node cannot know it.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = serde_json::to_value(&self.listed).map_err(S::Error::custom)?;
        value["durable"] = self.durable.into();
        value["merged_by"] = serde_json::to_value(self.merged_by).map_err(S::Error::custom)?;
        value.serialize(serializer)
    }
}

/// A peer as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerView {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: NodeId,
    /// Its cluster address.
    pub address: String,
    /// Its priority.
    pub priority: u32,
    /// Whether it responds to probes. Otherwise it is listed as lost.
    pub reachable: bool,
    /// Whether it is a neighbour in the overlay.
    pub neighbour: bool,
    /// Its failure domain; empty if it has none.
    #[serde(default)]
    pub domain: String,
    /// Its health according to the gossip protocol.
    pub health: Health,
    /// Time since its health last changed.
    pub health_for_ms: u64,
    /// Time since its reachability last changed.
    pub for_ms: u64,
    /// The round-trip time of the last answered probe.
    pub rtt_ms: Option<u64>,
    /// The reason it gives for not storing all of its share of this node's snapshots, if any.
    #[serde(default)]
    pub refuses: Option<String>,
    /// The ban that this node has imposed on it, if any.
    #[serde(default)]
    pub shut_out: Option<ShutOutView>,
    /// Whether this node's audits found that data it claims to store is missing or wrong.
    #[serde(default)]
    pub fails_audits: bool,
    /// The reason that the two nodes cannot communicate, if known.
    #[serde(default)]
    pub obstacle: Option<String>,
}

/// A temporary ban of a misbehaving node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutOutView {
    /// The reason for the ban.
    pub reason: String,
    /// The remaining time.
    pub left_ms: u64,
}

/// A node that was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedView {
    /// Its id.
    pub id: NodeId,
    /// Its name, if known.
    pub name: Option<String>,
    /// The node that removed it.
    pub by: NodeId,
}

/// A request for an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InviteCall {
    /// Whether to invite a storage-only node, which receives no secret.
    pub holder: bool,
    /// How long it is valid.
    pub valid_ms: u64,
}

/// A request for the invitation of a public entry node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InviteEntryCall {
    /// The host ports to which the node may pass clients.
    pub ports: BTreeSet<NonZeroU16>,
    /// Whether the node stores snapshots, instead of being the witness.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holder: bool,
    /// How long the invitation is valid.
    pub valid_ms: u64,
}

/// An invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    /// The token with which the new node joins.
    pub token: String,
    /// When it expires, by this node's clock.
    pub expires_ms: u64,
    /// Whether it is for a storage-only node.
    pub holder: bool,
    /// The addresses that the new node connects to.
    pub addresses: Vec<SocketAddr>,
}

/// A request to remove a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveCall {
    /// Its name or ID prefix.
    pub node: String,
    /// Remove it at once, even if that stops a service or it is the last other node.
    #[serde(default)]
    pub force: bool,
    /// Only identify the node.
    #[serde(default)]
    pub dry_run: bool,
}

/// A node that was removed, or would be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its last address.
    pub address: String,
}

/// A response with what the command means for the services. In JSON, the parts form one object.
#[derive(Debug, Serialize, Deserialize)]
pub struct Warned<T> {
    /// The response.
    #[serde(flatten)]
    pub result: T,
    /// The consequences for the services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
