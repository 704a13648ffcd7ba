//! Delivers the durability levels of snapshots to the observer and the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::{ErrorKind, error_chain};
use tokio::sync::Notify;

use crate::replication::driver::Replication;

/// The number of node losses that a snapshot survives, and the number that it must survive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Level {
    pub(super) level: Option<u32>,
    pub(super) tolerance: u32,
}

/// The newest undelivered level of each snapshot.
#[derive(Debug, Default)]
pub(super) struct Levels {
    waiting: Mutex<BTreeMap<(ServiceName, SnapshotId), Level>>,
    news: Notify,
}

impl Levels {
    pub(super) fn put(&self, service: ServiceName, id: SnapshotId, level: Level) {
        self.waiting.lock().insert((service, id), level);
        self.news.notify_one();
    }
}

/// Reports levels and marks durable snapshots in the store, until the cluster stops.
pub(super) async fn run(replication: Arc<Replication>) {
    loop {
        let next = replication.levels.waiting.lock().pop_first();
        let Some(((service, id), Level { level, tolerance })) = next else {
            replication.levels.news.notified().await;
            continue;
        };
        // Report before marking: other nodes already have the snapshot, and a client may be waiting for that.
        replication.observer.level(service, id, level);
        if level >= Some(tolerance) {
            let store = replication.transfers.store.clone();
            match replication.net.tasks.blocking(move || store.mark_durable(id, tolerance)).await {
                Ok(Ok(())) => {}
                // A rebase has replaced the snapshot locally.
                Ok(Err(error)) if error.kind() == ErrorKind::NotFound => {
                    tracing::debug!(snapshot = %id, "snapshot is durable but no longer in the local store");
                }
                // The snapshot is still durable, because other nodes have it.
                Ok(Err(error)) => {
                    tracing::warn!(snapshot = %id, error = error_chain(&error), "cannot mark the snapshot as durable");
                }
                Err(_) => return,
            }
        }
    }
}
