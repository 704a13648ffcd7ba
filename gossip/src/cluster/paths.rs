//! What the cluster reports about the paths between its members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use sustain_mesh::net::paths::Path;
use sustain_mesh::net::paths::echo::PacketSizes;
use sustain_mesh::net::quic::SocketBuffers;
use sustain_proto::NodeId;
use sustain_proto::address::is_private;

use super::Cluster;

impl Cluster {
    /// The bytes that this node has sent to others since it started, with all headers and retransmissions.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.layers.net.paths.sent_bytes()
    }

    /// The buffers of the cluster's socket.
    #[must_use]
    pub fn socket_buffers(&self) -> SocketBuffers {
        self.layers.net.buffers
    }

    /// Tests whether the path to a peer carries the packets that QUIC needs. It takes up to a few seconds.
    pub async fn packet_sizes(&self, peer: NodeId) -> PacketSizes {
        self.layers.net.packet_sizes(peer).await
    }

    /// The path to each reachable peer.
    #[must_use]
    pub fn paths(&self) -> BTreeMap<NodeId, Path> {
        let mut paths = self.layers.net.paths.selected();
        paths.retain(|peer, _| self.layers.net.reachability.reachable(peer));
        paths
    }

    /// One message, with the remedy, for each relay whose loss would separate members. A node knows the pairs of which
    /// it is an end or the relay.
    #[must_use]
    pub fn relay_warnings(&self) -> Vec<String> {
        let (net, members) = (&self.layers.net, self.layers.membership.registry.members());
        let name = |node: NodeId| members.get(&node).map_or_else(|| node.short(), |it| it.name.clone());
        let own = self.paths().into_iter().filter_map(|(peer, path)| match path {
            Path::Relayed { relay, is_sole: true } => Some((relay, (net.id, peer))),
            _ => None,
        });
        let mut pairs = BTreeMap::<NodeId, BTreeSet<_>>::new();
        for (relay, (a, b)) in own.chain(net.paths.dependants().into_iter().map(|pair| (net.id, pair))) {
            let (a, b) = (name(a), name(b));
            pairs.entry(relay).or_default().insert(if a < b {
                format!("{a} from {b}")
            } else {
                format!("{b} from {a}")
            });
        }
        let describe = |(relay, pairs): (NodeId, BTreeSet<String>)| {
            format!(
                "the loss of the relay {} would split the cluster, separating {}; make a second node reachable from \
                 the Internet, for example by forwarding its UDP port, and leave its `relay` on",
                name(relay),
                Vec::from_iter(pairs).join(", ")
            )
        };
        pairs.into_iter().map(describe).collect()
    }

    /// The IP addresses at which a member, which may be this node, accepts connections: those of its interfaces, and
    /// those that its configuration gives. The address of a router that forwards no port is not among them.
    #[must_use]
    pub fn client_addresses(&self, node: NodeId) -> Vec<IpAddr> {
        self.layers.net.paths.client_addresses(node)
    }

    /// The one of a member's [addresses](Self::client_addresses) to give to clients: the one in the roster, or else a
    /// global one.
    #[must_use]
    pub fn client_address(&self, node: NodeId) -> Option<IpAddr> {
        let listed = self.layers.membership.registry.members().get(&node).map(|it| it.address.ip());
        self.client_addresses(node).into_iter().min_by_key(|ip| (Some(*ip) != listed, is_private(*ip)))
    }

    /// The smoothed round-trip time to the most distant peer. Timeouts grow with it.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.layers.net.reachability.round_trip()
    }
}
