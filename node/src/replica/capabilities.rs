//! Spreads the capabilities that the cluster has enabled.
//!
//! They travel with the [store format](super::format): a node lists them to each peer, and both enable what either has
//! enabled. Enabling one ends downgrades, so a cluster begins with it or gets it from `snapctl upgrade`.

use sustain_gossip::Cluster;
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{Capability, CapabilityReport, CapabilitySet, NodeId, ServiceName};
use sustain_store::Store;
use tokio::task::JoinSet;

use crate::limits;

/// Enables capabilities. A failure is logged, and the next exchange tries again.
pub(crate) fn adopt_blocking(store: &Store, enabled: CapabilitySet) {
    if let Err(error) = store.enable_capabilities(enabled) {
        tracing::warn!(%error, "cannot record the cluster's capabilities yet");
    }
}

async fn adopt(store: &Store, enabled: CapabilitySet) {
    if !store.capabilities().includes(enabled) {
        let store = store.clone();
        // The store's capabilities show whether the task has succeeded.
        let _ = tokio::task::spawn_blocking(move || adopt_blocking(&store, enabled)).await;
    }
}

fn report(store: &Store) -> CapabilityReport {
    CapabilityReport::new(CapabilitySet::all(), store.capabilities())
}

/// Answers a peer that has listed its capabilities.
pub(crate) async fn answer(store: Store, theirs: CapabilityReport) -> Reply {
    adopt(&store, theirs.enabled()).await;
    Reply::Capabilities(report(&store))
}

async fn ask(cluster: &Cluster, store: &Store, peer: NodeId) -> Option<CapabilityReport> {
    let ignored = ServiceName::new("upgrade").ok()?;
    let call = Call::Capabilities(report(store));
    match cluster.call(peer, ignored, call, limits::FORMAT_CALL_TIMEOUT).await {
        Ok(Reply::Capabilities(report)) => Some(report),
        _ => None,
    }
}

/// Exchanges capabilities with a peer, and returns those that it has said it supports.
pub(crate) async fn exchange(cluster: &Cluster, store: &Store, peer: NodeId) -> CapabilitySet {
    let Some(theirs) = ask(cluster, store, peer).await else { return CapabilitySet::default() };
    adopt(store, theirs.enabled()).await;
    theirs.supported()
}

/// The capabilities that each other member supports, by its name. One that does not respond has none.
#[derive(Default)]
pub(crate) struct Support(Vec<(String, CapabilitySet)>);

impl Support {
    /// The names of the members that keep the cluster from enabling a capability, in order.
    pub(crate) fn lacking(&self, capability: Capability) -> Vec<String> {
        let lacking = self.0.iter().filter(|(_, supported)| !supported.has(capability));
        let mut names: Vec<String> = lacking.map(|(name, _)| name.clone()).collect();
        names.sort_unstable();
        names
    }

    fn common(&self) -> CapabilitySet {
        self.0.iter().map(|(_, supported)| *supported).fold(CapabilitySet::all(), CapabilitySet::intersection)
    }
}

/// Exchanges capabilities with all members.
pub(crate) async fn exchange_with_all(cluster: &Cluster, store: &Store) -> Support {
    let mut asking = JoinSet::new();
    for status in cluster.peers() {
        let cluster = cluster.clone();
        let store = store.clone();
        asking.spawn(async move {
            if !status.reachable {
                return (status.peer.name, CapabilitySet::default());
            }
            (status.peer.name, exchange(&cluster, &store, status.peer.id).await)
        });
    }
    Support(asking.join_all().await)
}

/// Enables the capabilities that every member supports.
pub(crate) async fn upgrade(cluster: &Cluster, store: &Store) -> Support {
    let support = exchange_with_all(cluster, store).await;
    if !store.capabilities().includes(support.common()) {
        adopt(store, support.common()).await;
        exchange_with_all(cluster, store).await;
    }
    support
}
