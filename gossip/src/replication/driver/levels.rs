//! Delivers the durability levels of snapshots to the observer and the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::Store;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::limits;
use crate::replication::driver::Replication;

/// The number of node losses that a snapshot survives, and the number that it must survive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Level {
    pub(super) level: Option<u32>,
    pub(super) tolerance: u32,
    /// Whether it survives the loss of the site, or need not.
    pub(super) is_permitted: bool,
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

/// Reports levels and marks durable snapshots in the store, until the cluster stops. Marking does not delay the
/// reports: other nodes already have the snapshots, and a client may be waiting for that.
pub(super) async fn run(replication: Arc<Replication>) {
    let mut durable: BTreeMap<SnapshotId, u32> = BTreeMap::new();
    let mut marking = JoinSet::new();
    loop {
        let waiting = std::mem::take(&mut *replication.levels.waiting.lock());
        for ((service, id), Level { level, tolerance, is_permitted }) in waiting {
            replication.observer.level(service, id, level);
            if level >= Some(tolerance) && is_permitted && durable.len() < limits::MARKS_WAITING_MAX {
                durable.insert(id, tolerance);
            }
        }
        if marking.is_empty() && !durable.is_empty() {
            let (store, durable) = (replication.transfers.store.clone(), std::mem::take(&mut durable));
            marking.spawn(replication.net.tasks.blocking(move || mark(&store, durable)));
        }
        tokio::select! {
            () = replication.levels.news.notified() => {}
            Some(_) = marking.join_next() => {}
        }
    }
}

fn mark(store: &Store, durable: BTreeMap<SnapshotId, u32>) {
    // A rebase may have replaced a snapshot locally.
    let durable: Vec<(SnapshotId, u32)> =
        durable.into_iter().filter(|(id, _)| store.has_snapshot(id)).collect();
    if let Err(error) = store.mark_all_durable(&durable) {
        // They are still durable, because other nodes have them.
        tracing::warn!(error = error_chain(&error), "cannot mark snapshots as durable");
    }
}
