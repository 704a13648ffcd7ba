//! Sends the files of a prepared rebase to the peers before its commit. The first snapshot of the new generation needs
//! them, and would otherwise not be durable until they had crossed the uplink.

use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::Cluster;
use sustain_proto::{PackRef, ServiceName, Term};
use sustain_store::Store;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::limits;
use crate::service::commit::SharedLog;

/// The time between two looks for damage to the staged files.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// Where files are staged. Tests substitute their own.
pub(crate) trait Stager: Send + Sync {
    /// Blocks until enough peers have the files and returns true, or until that is hopeless or `hurry` is cancelled.
    fn stage(&self, term: Term, files: Vec<PackRef>, hurry: &CancellationToken) -> bool;

    fn unstage(&self, term: Term);
}

pub(in crate::service::vm) struct ClusterStager {
    pub(in crate::service::vm) service: ServiceName,
    pub(in crate::service::vm) cluster: Cluster,
    pub(in crate::service::vm) store: Store,
    pub(in crate::service::vm) runtime: Handle,
    pub(in crate::service::vm) log: Arc<SharedLog>,
}

impl ClusterStager {
    /// Waits until one of the files is found damaged, after which no peer can get it.
    async fn lose_any(&self, files: &[PackRef]) {
        while files.iter().all(|file| self.store.has_pack(&file.id)) {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
}

impl Stager for ClusterStager {
    fn stage(&self, term: Term, files: Vec<PackRef>, hurry: &CancellationToken) -> bool {
        self.runtime.block_on(async {
            let staged = hurry.run_until_cancelled(async {
                tokio::select! {
                    is_staged = self.cluster.stage(self.service.clone(), term, files.clone()) => is_staged,
                    () = self.lose_any(&files) => false,
                }
            });
            // The clients of a synchronous service would wait for whatever is left, however long that takes.
            if self.log.durability().has_log() {
                return staged.await == Some(true);
            }
            tokio::time::timeout(limits::REBASE_STAGE_TIMEOUT, staged).await == Ok(Some(true))
        })
    }

    fn unstage(&self, term: Term) {
        self.cluster.unstage(self.service.clone(), term);
    }
}

/// The staged files of one rebase. The peers may discard them once it is dropped, so it must outlive the request to
/// replicate the new generation.
pub(crate) struct Staging {
    pub(in crate::service::vm) stager: Arc<dyn Stager>,
    pub(in crate::service::vm) term: Term,
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.stager.unstage(self.term);
    }
}
