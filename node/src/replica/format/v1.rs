//! A new store that has format 1 until it is known whether its cluster is new too.
//!
//! A node with a hand-written configuration cannot tell whether it founds a cluster or joins one. It creates its store
//! in format 1 and marks it as new. If all members turn out to be new, the cluster upgrades itself.

use std::path::PathBuf;

use sustain_gossip::Cluster;
use sustain_proto::StoreFormat;
use sustain_store::Store;

use super::{Answer, adopt};
use crate::replica::capabilities;

/// The file that marks a store as new, until a member is found that is not. It is in the store, because the directory
/// of the record may be read-only.
fn new_mark(store: &Store) -> PathBuf {
    store.path().join("new")
}

pub(super) fn is_new(store: &Store) -> bool {
    store.disk().stamp(&new_mark(store)).is_ok()
}

pub(super) fn mark_as_new(store: &Store) {
    let disk = store.disk();
    if let Err(error) = disk.create(&new_mark(store)).and_then(|_| disk.sync_folder(store.path())) {
        tracing::warn!(%error, "cannot mark the store as new; a new cluster then needs `snapctl upgrade`");
    }
}

/// Decides the format of a store that is marked as new, from the last answers of all other members. Returns whether
/// the mark is still there.
pub(super) async fn decide(cluster: &Cluster, store: &Store, answers: Vec<Answer>) -> bool {
    let is_founding = answers.iter().all(|answer| *answer == Answer::New);
    let format = adopt(store, if is_founding { StoreFormat::V2 } else { StoreFormat::V1 }).await;
    if is_founding && format == StoreFormat::V2 {
        capabilities::upgrade(cluster, store).await;
    }
    if format == StoreFormat::V1
        && answers.iter().all(|answer| matches!(answer, Answer::New | Answer::Silent))
    {
        return true;
    }
    let store = store.clone();
    let unmark = move || store.disk().remove(&new_mark(&store)).is_err() && is_new(&store);
    tokio::task::spawn_blocking(unmark).await.unwrap_or(true)
}
