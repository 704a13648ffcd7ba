//! The replica's half of a rebase: follows the primary to its new generation.

use sustain_base::error_chain;
use sustain_proto::ServiceName;
use sustain_store::Store;

use crate::limits;

/// Prunes a service's older generations, as far as the newest local base allows, and returns whether anything
/// changed. Call it when a snapshot arrives, becomes durable or is no longer listed by peers, since pruning may wait
/// for any of these. Blocks for a while if the store is busy.
pub(crate) fn follow_rebase(store: &Store, service: &ServiceName) -> bool {
    // The operation that holds the store may predate the latest change, and no other trigger may come for a long time.
    match store.retire_older_generations(service, limits::BUSY_PATIENCE) {
        Ok(report) => !(report.dropped.is_empty() && report.kept.is_empty()),
        Err(error) => {
            tracing::warn!(%service, error = error_chain(&error), "cannot prune an older generation now");
            false
        }
    }
}
