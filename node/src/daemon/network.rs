//! Binds the cluster's socket and starts the cluster, as the configuration says.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use sustain_gossip::{Cluster, ClusterConfig, Handler, NodeKey, Peer, StartError};
use sustain_proto::address::is_placeholder;
use sustain_store::Store;

use crate::config::{Config, NodeConfig};
use crate::setup::addresses::first_ip;

pub(super) async fn start(
    config: &Config,
    (key, own): (NodeKey, &NodeConfig),
    store: Store,
    handler: Arc<dyn Handler>,
) -> Result<Cluster, StartError> {
    let (paths, mut details) = (config.paths(), own.details());
    let listen = config.listen.unwrap_or(own.address);
    let socket = bind(listen, config.listen.is_some())
        .map_err(|source| StartError::Listen { address: listen, source })?;
    if is_placeholder(own.address.ip()) {
        // The roster holds an IP address.
        details.address = first_ip(&paths.addresses).await.unwrap_or(own.address);
    }
    let others = config.nodes.iter().filter(|entry| entry.id != own.id);
    let cluster = ClusterConfig {
        key,
        cluster: config.cluster.clone(),
        listen,
        own: details,
        peers: others.map(|entry| Peer::of(entry.id, &entry.details())).collect(),
        roster: Some(config.roster_file()),
        tuning: config.overlay.tuning(),
        share: config.share.given(),
    };
    Cluster::start_with(socket, cluster, paths, store, handler)
}

/// A node's address may be a name, its router's, or one that DHCP has replaced. The node then listens on all.
fn bind(address: SocketAddr, is_explicit: bool) -> io::Result<UdpSocket> {
    let all = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port());
    match sustain_gossip::bind(address) {
        Err(error)
            if !is_explicit
                && (error.kind() == io::ErrorKind::AddrNotAvailable || is_placeholder(address.ip())) =>
        {
            tracing::info!(%address, "this host lacks the node's address; listening on all addresses");
            sustain_gossip::bind(all)
        }
        bound => bound,
    }
}
