//! The follower's half of a rebase (P10): this node arrives at the generation that its server has begun.

use std::time::Instant;

use sustain_proto::ServiceName;
use sustain_store::{ErrorKind, RebaseError, RetireReport, Store, error_chain};

use crate::limits;

/// Has older generations of a service go, as far as the newest base that is here allows. To be called when a snapshot
/// has come, when one has become durable, and when others list one no more: either may be what an older one has waited
/// for. Whether anything has gone. Blocks for a while if the store has no time for it.
pub(crate) fn follow_rebase(store: &Store, service: &ServiceName) -> bool {
    let began = Instant::now();
    loop {
        match retire(store, service) {
            Ok(report) => return !(report.dropped.is_empty() && report.kept.is_empty()),
            // Whoever is at it may have looked before what has just changed, and nothing else may change for long.
            Err(error) if error.kind() == ErrorKind::Busy && began.elapsed() < limits::BUSY_PATIENCE => {
                std::thread::sleep(limits::BUSY_PAUSE);
            }
            Err(error) => {
                tracing::warn!(%service, error = error_chain(&error), "an older generation is not retired now");
                return false;
            }
        }
    }
}

fn retire(store: &Store, service: &ServiceName) -> Result<RetireReport, RebaseError> {
    let mut bases = store.snapshots(Some(service))?.into_iter().filter(|info| !info.came_from.is_empty());
    let Some(base) = bases.next_back().map(|info| info.id) else { return Ok(RetireReport::default()) };
    let report = store.retire_superseded(base)?;
    let (dropped, kept, bytes) = (report.dropped.len(), report.kept.len(), report.bytes_freed);
    if dropped + kept > 0 {
        tracing::info!(%service, base = %base.short(), dropped, kept, bytes, "an older generation is retired");
    }
    Ok(report)
}
