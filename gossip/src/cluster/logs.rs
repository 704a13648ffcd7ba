//! What checkpoint logs need from the cluster.

use sustain_proto::NodeId;

use super::Cluster;
use crate::replication::driver::reproduction::LogSource;

impl Cluster {
    /// Lets replication reproduce packs from this node's logs. Only the first call has an effect.
    pub fn reproduce_from(&self, source: Box<dyn LogSource>) {
        self.layers.replication.reproducer.log.get_or_init(|| source);
    }

    /// Those of these peers whose wire version lets them pass on the entries of a log, nearest first.
    #[must_use]
    pub fn log_carriers(&self, mut peers: Vec<NodeId>) -> Vec<NodeId> {
        let net = &self.layers.net;
        peers.retain(|peer| net.links.has_log_channel(*peer));
        peers.sort_by_cached_key(|peer| net.reachability.view(peer).rtt_ms.unwrap_or(u64::MAX));
        peers
    }
}
