//! Spreads the capabilities that the cluster has enabled.
//!
//! They travel with the [store format](super::format): a node lists them to each peer, and both enable what either has
//! enabled. Enabling one ends downgrades, so a cluster begins with it or gets it from `snapctl upgrade`.

use sustain_gossip::{Cluster, RequestError};
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{Capability, CapabilityReport, CapabilitySet, NodeId, ServiceName};
use sustain_store::Store;
use tokio::task::JoinSet;

use crate::limits;

/// The newest format that the checkpoint logs in this store may have.
pub(crate) fn newest_log_format(store: &Store) -> u16 {
    if store.capabilities().has(Capability::LogFormat3) { 3 } else { log_format(store) }
}

/// The log format that wire version 6 and the record of the store's format name. Later ones are capabilities.
pub(crate) fn log_format(store: &Store) -> u16 {
    if store.capabilities().has(Capability::Copies) { 2 } else { 1 }
}

/// The capabilities for which a log format stands in wire version 6, and in the record of the store's format.
pub(crate) fn of_log_format(format: u16) -> CapabilitySet {
    if format >= 2 { CapabilitySet::of_version_6() } else { CapabilitySet::default() }
}

/// The names of the capabilities in a set for which no log format stands.
pub(crate) fn later_names(set: CapabilitySet) -> Vec<String> {
    set.without(CapabilitySet::of_version_6()).names()
}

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

/// Answers a peer of wire version 6, which has told its log format.
pub(crate) async fn answer_log_format(store: Store, theirs: u16) -> Reply {
    adopt(&store, of_log_format(theirs)).await;
    Reply::LogFormat(log_format(&store))
}

async fn ask(cluster: &Cluster, store: &Store, peer: NodeId) -> Option<CapabilityReport> {
    let ignored = ServiceName::new("upgrade").ok()?;
    let call = |call: Call| cluster.call(peer, ignored.clone(), call, limits::FORMAT_CALL_TIMEOUT);
    let reply = match call(Call::Capabilities(report(store))).await {
        Err(RequestError::Unspoken { .. }) => call(Call::LogFormat(log_format(store))).await,
        reply => reply,
    };
    match reply.ok()? {
        Reply::Capabilities(report) => Some(report),
        Reply::LogFormat(format) => {
            Some(CapabilityReport::new(CapabilitySet::of_version_6(), of_log_format(format)))
        }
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
