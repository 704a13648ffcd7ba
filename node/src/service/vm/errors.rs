//! Classifies the errors of taking and restoring snapshots.

use std::error::Error;
use std::io;

use sustain_store::{PushError, RestoreError};
use sustain_vmdriver::{ErrorKind, SnapshotError, StartError};

/// The error or the first of its causes that has this type.
fn cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(Some(error), |error| (*error).source()).find_map(|error| error.downcast_ref())
}

/// Whether the store accepts no more deltas of this generation.
pub(super) fn is_generation_full(error: &(dyn Error + 'static)) -> bool {
    matches!(cause(error), Some(PushError::TooManyPacks { .. }))
}

pub(crate) fn is_out_of_space(error: &(dyn Error + 'static)) -> bool {
    cause::<PushError>(error).is_some_and(|error| error.kind() == sustain_store::ErrorKind::NoSpace)
        || matches!(
            cause(error).map(io::Error::kind),
            Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        )
}

/// Whether a restore failed because of this node's resources or configuration, not because of the snapshot.
pub(super) fn is_node_failure(error: &(dyn Error + 'static)) -> bool {
    use StartError::{BootFiles, Check, Incompatible, RegionSize, RunDir, Spawn};
    use io::ErrorKind::{OutOfMemory, PermissionDenied, ReadOnlyFilesystem};
    let is_local = |error: &StartError| {
        matches!(
            error,
            BootFiles { .. }
                | Check(_)
                | Incompatible { .. }
                | RegionSize { .. }
                | RunDir { .. }
                | Spawn { .. }
        ) || matches!(error.kind(), ErrorKind::Missing | ErrorKind::NoMemory)
    };
    cause(error).is_some_and(is_local)
        || matches!(cause(error), Some(RestoreError::Target { .. } | RestoreError::Finish { .. }))
        || is_out_of_space(error)
        || matches!(
            cause(error).map(io::Error::kind),
            Some(OutOfMemory | PermissionDenied | ReadOnlyFilesystem)
        )
}

/// Whether a restore failed because this host cannot use the snapshot's memory, so that its disk would still boot.
pub(super) fn needs_cold_boot(error: &(dyn Error + 'static)) -> bool {
    cause(error).is_some_and(StartError::needs_cold_boot)
}

/// The store cannot continue the parent until it is complete, and a base would have to fetch all of the disk.
#[derive(Debug, thiserror::Error)]
#[error("the rest of snapshot {seq} is still being fetched")]
pub(super) struct StillFetching {
    pub(super) seq: u64,
}

/// Whether a snapshot was only postponed, because the VM or the store is busy.
pub(super) fn is_busy(error: &(dyn Error + Send + Sync + 'static)) -> bool {
    let store_busy = |error: &PushError| error.kind() == sustain_store::ErrorKind::Busy;
    error.is::<StillFetching>()
        || error.downcast_ref::<SnapshotError>().is_some_and(|error| error.kind() == ErrorKind::Busy)
        || error.downcast_ref::<PushError>().is_some_and(store_busy)
}
