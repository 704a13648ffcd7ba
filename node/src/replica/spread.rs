//! Marks snapshots of plain files as durable when the node that publishes them reports them replicated. A store keeps
//! the newest snapshot that it knows to be durable, so without these marks old snapshots would stay forever.

use std::collections::BTreeSet;

use sustain_base::error_chain;
use sustain_gossip::Cluster;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::Store;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::limits;
use crate::replica::follow::follow_rebase;

/// Checks periodically. Services are skipped, because their primaries report durability in heartbeats.
pub(crate) async fn mark_spread(
    cluster: Cluster,
    store: Store,
    is_service: impl Fn(&ServiceName) -> bool,
    returned: mpsc::Sender<ServiceName>,
) {
    let mut ticks = tokio::time::interval(limits::SPREAD_LOOK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for service in store.services().unwrap_or_default() {
            if is_service(&service) || !mark_now(&cluster, &store, &service).await {
                continue;
            }
            let (store, returned) = (store.clone(), returned.clone());
            let following = tokio::task::spawn_blocking(move || {
                if follow_rebase(&store, &service) {
                    // If the queue is full, a later snapshot of the service or the next start catches up.
                    let _ = returned.try_send(service);
                }
            });
            if following.await.is_err() {
                return;
            }
        }
    }
}

/// Marks the snapshots of a service that are known to be replicated. Returns whether there were any.
pub(crate) async fn mark_now(cluster: &Cluster, store: &Store, service: &ServiceName) -> bool {
    if unmarked(store, service).is_empty() {
        return false;
    }
    let branches = cluster.lines(service).await;
    let others = branches.into_iter().filter(|branch| branch.server != cluster.node_id());
    let spread: BTreeSet<SnapshotId> = others.flat_map(|branch| branch.spread).collect();
    let (store, service) = (store.clone(), service.clone());
    tokio::task::spawn_blocking(move || mark(&store, &service, &spread)).await.unwrap_or(false)
}

/// Snapshots that are not known to be durable.
fn unmarked(store: &Store, service: &ServiceName) -> Vec<SnapshotId> {
    let all = store.snapshots(Some(service)).unwrap_or_default();
    all.into_iter().filter(|info| !info.durable).map(|info| info.id).collect()
}

/// Returns whether any snapshot was marked.
fn mark(store: &Store, service: &ServiceName, spread: &BTreeSet<SnapshotId>) -> bool {
    let mut is_any = false;
    for id in unmarked(store, service).into_iter().filter(|id| spread.contains(id)) {
        match store.mark_durable(id, limits::FILES_TOLERANCE) {
            Ok(()) => is_any = true,
            // The snapshot may have been dropped. Otherwise the next check tries again.
            Err(error) => tracing::debug!(%service, error = error_chain(&error), "not marked as durable"),
        }
    }
    is_any
}
