//! Repairs a snapshot in this node's store by fetching its missing or damaged packs from peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_gossip::{Cluster, GatherError, RemoteSnapshot};
use sustain_proto::{PackId, RegionName, SnapshotId};
use sustain_store::{NoProgress, SnapshotReader, Store};
use tokio::runtime::Handle;

use crate::limits;

/// Its methods block, and must not run on the async runtime's workers.
#[derive(Clone)]
pub(crate) struct Repairer {
    pub(crate) store: Store,
    pub(crate) cluster: Cluster,
    pub(crate) runtime: Handle,
}

/// Why a snapshot cannot be repaired.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    /// This node's store failed.
    #[error("cannot check for damaged packs")]
    Store(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The peers lack the packs too, or are unreachable.
    #[error("cannot fetch replacements for damaged packs")]
    Gather(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The peers took too long.
    #[error("the peers did not replace the damaged packs within {} s", limits::MEND_TIMEOUT.as_secs())]
    Timeout,
}

impl Repairer {
    /// Verifies the local packs of a snapshot, and fetches the damaged ones that a restore needs at once. Returns the
    /// number of damaged packs, and the remote snapshot if it is now incomplete.
    ///
    /// The `lazy` regions may be a terabyte, so their packs are read only if all others are intact.
    pub(crate) fn snapshot(
        &self,
        snapshot: SnapshotId,
        remote: Option<&RemoteSnapshot>,
        lazy: Vec<RegionName>,
    ) -> Result<(usize, Option<RemoteSnapshot>), RepairError> {
        let packs = match remote {
            Some(remote) => remote.reader().packs_here(),
            None => self.store.packs_needed(snapshot).map_err(|error| RepairError::Store(error.into()))?,
        };
        let eager = match remote {
            Some(remote) => eager_packs(remote.reader(), &lazy),
            None => self
                .store
                .open_snapshot(snapshot)
                .map(|reader| eager_packs(&reader, &lazy))
                .unwrap_or_default(),
        };
        let (first, rest): (Vec<_>, Vec<_>) = packs.into_iter().partition(|pack| eager.contains(&pack.id));
        let mut damaged = 0;
        for packs in [first, rest] {
            for pack in packs {
                damaged += usize::from(self.quarantine_if_damaged(pack.id)?);
            }
            if damaged > 0 {
                break;
            }
        }
        if damaged == 0 {
            return Ok((0, None));
        }
        log_damaged(snapshot, damaged);
        let started = self.wait_for(self.cluster.gather_to_start(snapshot, lazy))?;
        Ok((damaged, started.remote))
    }

    /// Verifies one pack of a snapshot, and fetches it again if it is damaged.
    pub(crate) fn pack(&self, snapshot: SnapshotId, pack: PackId) -> Result<(), RepairError> {
        if self.quarantine_if_damaged(pack)? {
            log_damaged(snapshot, 1);
            self.wait_for(self.cluster.gather(snapshot, Arc::new(NoProgress)))?;
        }
        Ok(())
    }

    /// Verifies a pack and quarantines it if it is damaged, so that the next gather fetches it. Returns whether the
    /// pack is now missing, even if it belongs to a snapshot that is still arriving and is not listed here.
    pub(crate) fn quarantine_if_damaged(&self, pack: PackId) -> Result<bool, RepairError> {
        let is_lacking =
            self.store.set_aside_if_damaged(pack).map_err(|error| RepairError::Store(error.into()))?;
        Ok(is_lacking || !self.store.has_pack(&pack))
    }

    fn wait_for<T>(&self, gather: impl Future<Output = Result<T, GatherError>>) -> Result<T, RepairError> {
        // The timer must be created inside the runtime.
        let gather = async { tokio::time::timeout(limits::MEND_TIMEOUT, gather).await };
        match self.runtime.block_on(gather) {
            Ok(gathered) => gathered.map_err(|error| RepairError::Gather(error.into())),
            Err(_) => Err(RepairError::Timeout),
        }
    }
}

/// The packs that the regions other than `lazy` need.
fn eager_packs(reader: &SnapshotReader, lazy: &[RegionName]) -> BTreeSet<PackId> {
    let mut packs = BTreeSet::new();
    for name in reader.regions().iter().map(|region| &region.name).filter(|name| !lazy.contains(name)) {
        let needed = reader.data_positions(name).flat_map(|position| reader.packs_of(name, position));
        packs.extend(needed.map(|pack| pack.id));
    }
    packs
}

fn log_damaged(snapshot: SnapshotId, damaged: usize) {
    tracing::warn!(snapshot = %snapshot.short(), damaged, "packs are missing or damaged: fetching them from peers");
}
