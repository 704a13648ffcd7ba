//! Runs store operations for a gather, and maps their errors.

use sustain_mesh::error::ErrorKind;
use sustain_proto::SnapshotId;

use crate::error::GatherError;
use crate::transfer::Transfers;

type StoreFailure = (ErrorKind, Box<dyn std::error::Error + Send + Sync>);

/// Runs `work` on a blocking thread. `action` names it in the error.
pub(crate) async fn blocking<T: Send + 'static>(
    transfers: &Transfers,
    id: SnapshotId,
    action: &'static str,
    work: impl FnOnce() -> Result<T, StoreFailure> + Send + 'static,
) -> Result<T, GatherError> {
    match transfers.net.tasks.blocking(work).await {
        Ok(done) => done.map_err(|(kind, source)| GatherError::Store { id, action, source, kind }),
        Err(_) => Err(GatherError::Cancelled { id }),
    }
}
