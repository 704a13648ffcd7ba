//! The released types that each read a part of a node's status. The daemon and `snapctl` use `NodeReport` instead.

use serde::{Deserialize, Serialize};
use sustain_gossip::KeepingStatus;
use sustain_proto::NodeId;

use super::paths::PeerPath;
use super::types::{PeerView, RemovedView};
use crate::api::monitor::{Transfer, Verdict};
use crate::replica::scrub::ScrubStatus;
use crate::service::{ServiceHealth, ServiceStatus};

/// A node's status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name.
    pub name: String,
    /// The node's id.
    pub id: NodeId,
    /// Its cluster address.
    pub address: String,
    /// Its failure domain; empty if it has none.
    #[serde(default)]
    pub domain: String,
    /// Version of the software.
    pub version: String,
    /// Process id of the daemon.
    pub pid: u32,
    /// The other nodes.
    pub peers: Vec<PeerView>,
    /// The removed nodes that this node knows of.
    #[serde(default)]
    pub removed: Vec<RemovedView>,
    /// Its replication status. `None` if that is currently unavailable.
    #[serde(default)]
    pub keeping: Option<KeepingStatus>,
    /// The services.
    pub services: Vec<ServiceStatus>,
    /// The scrub status of its store.
    #[serde(default)]
    pub scrub: ScrubStatus,
}

/// Deserializes from the same JSON object as [`NodeStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeHealth {
    /// Everything that needs the operator's attention; none if the daemon is too old to report that.
    pub problems: Option<Vec<String>>,
    /// The services, in the order of [`NodeStatus::services`].
    pub services: Vec<ServiceHealth>,
    /// Whether each service is safe, sorted by name; empty if the daemon is too old to report that.
    #[serde(default)]
    pub verdicts: Vec<Verdict>,
    /// The first copies and other large transfers that are in progress.
    #[serde(default)]
    pub transfers: Vec<Transfer>,
    /// The format of the node's store; none if the daemon is too old to report that.
    pub store_format: Option<u16>,
    /// The path to each peer, in the order of [`NodeStatus::peers`].
    #[serde(default)]
    pub peers: Vec<PeerPath>,
    /// The relays whose loss would split the cluster.
    #[serde(default)]
    pub path_warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::admin::report::NodeReport;
    use crate::api::monitor::overview::Overview;

    /// Adds the fields of `more` to `value`, element by element in arrays.
    fn overlay(value: &mut Value, more: Value) {
        match (value, more) {
            (Value::Object(fields), Value::Object(more)) => {
                more.into_iter()
                    .for_each(|(name, more)| overlay(fields.entry(name).or_insert(Value::Null), more));
            }
            (Value::Array(elements), Value::Array(more)) => {
                elements.iter_mut().zip(more).for_each(|(one, more)| overlay(one, more))
            }
            (value, more) => *value = more,
        }
    }

    #[test]
    fn a_report_reads_the_first_release_and_writes_the_json_of_the_released_types() {
        let id = NodeId::from_bytes([1; 32]);
        let peer = json!({
            "name": "b", "id": id, "address": "192.0.2.2:7411", "priority": 1, "reachable": true,
            "neighbour": true, "health": "alive", "health_for_ms": 0, "for_ms": 0,
        });
        let service =
            json!({ "service": "mail", "role": "server", "snapshots_taken": 8, "snapshots_held": 7 });
        let first = json!({
            "cluster": "home", "name": "a", "id": id, "address": "192.0.2.1:7411", "version": "0", "pid": 1,
            "peers": [peer], "services": [service],
        });
        let mut second = first.clone();
        let more =
            json!({ "problems": ["x"], "peers": [{ "relay": "c" }], "services": [{ "tolerance": 2 }] });
        overlay(&mut second, more);
        for given in [first, second] {
            let mut expected = json!(NodeStatus::deserialize(&given).unwrap());
            overlay(&mut expected, json!(NodeHealth::deserialize(&given).unwrap()));
            overlay(&mut expected, json!({ "services": [Overview::default()] }));
            let report: NodeReport = serde_json::from_str(&given.to_string()).unwrap();
            assert_eq!(serde_json::to_string(&report).unwrap(), expected.to_string());
        }
    }
}
