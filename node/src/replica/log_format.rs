//! The format of the cluster's checkpoint logs.
//!
//! It spreads with the [store format](super::format): a node tells it to each peer, and the lower one upgrades. Nodes
//! before wire version 6 cannot replay format 2, so a cluster begins with that or gets it from `snapctl upgrade`.

use sustain_gossip::Cluster;
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{NodeId, ServiceName};
use sustain_store::Store;
use sustain_store::internal::{adopt_log_format_2, has_log_format_2};
use tokio::task::JoinSet;

use crate::limits;

/// The newest format that the logs in this store may have.
pub(crate) fn of(store: &Store) -> u16 {
    if has_log_format_2(store) { 2 } else { 1 }
}

/// Adopts `format` if it is newer. A failure is logged, and the next exchange tries again.
pub(crate) fn adopt_blocking(store: &Store, format: u16) {
    if format >= 2 && !has_log_format_2(store) {
        if let Err(error) = adopt_log_format_2(store) {
            tracing::warn!(%error, "cannot record log format 2 yet");
        }
    }
}

/// Adopts `format` if it is newer, and returns this node's format afterwards.
pub(crate) async fn adopt(store: &Store, format: u16) -> u16 {
    let marked = store.clone();
    // The returned format shows whether the task has succeeded.
    let _ = tokio::task::spawn_blocking(move || adopt_blocking(&marked, format)).await;
    of(store)
}

/// Exchanges formats with a peer, and returns whether the peer has answered that it supports format 2.
pub(crate) async fn exchange(cluster: &Cluster, store: &Store, peer: NodeId) -> bool {
    let Ok(ignored) = ServiceName::new("upgrade") else { return false };
    let reply = cluster.call(peer, ignored, Call::LogFormat(of(store)), limits::FORMAT_CALL_TIMEOUT).await;
    let Ok(Reply::LogFormat(format)) = reply else { return false };
    adopt(store, format).await;
    true
}

/// Exchanges formats with all members, and returns the names of those that run an older release or do not respond.
pub(crate) async fn exchange_with_all(cluster: &Cluster, store: &Store) -> Vec<String> {
    let mut asking = JoinSet::new();
    for status in cluster.peers() {
        let cluster = cluster.clone();
        let store = store.clone();
        asking.spawn(async move {
            let is_capable = status.reachable && exchange(&cluster, &store, status.peer.id).await;
            (!is_capable).then_some(status.peer.name)
        });
    }
    let mut names: Vec<String> = asking.join_all().await.into_iter().flatten().collect();
    names.sort_unstable();
    names
}

/// Moves the cluster to format 2 if every member supports that. Otherwise returns the members that prevent it.
pub(crate) async fn upgrade(cluster: &Cluster, store: &Store) -> Vec<String> {
    let awaited = exchange_with_all(cluster, store).await;
    if awaited.is_empty() {
        adopt(store, 2).await;
        exchange_with_all(cluster, store).await;
    }
    awaited
}
