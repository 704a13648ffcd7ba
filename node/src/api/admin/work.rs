//! Runs the blocking work of a route.

use std::sync::Arc;

use sustain_proto::ServiceName;

use super::state::AdminState;
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;
use crate::limits;
use crate::replica::retain::retain_files;

/// Runs an operation that changes pushed files, then updates the replication of the services that `changed` returns.
/// Both steps complete even if the caller disconnects.
pub(super) async fn change_files<T: Send + 'static>(
    state: &Arc<AdminState>,
    changed: impl FnOnce(&T) -> Vec<ServiceName> + Send + 'static,
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let state = state.clone();
    let runtime = tokio::runtime::Handle::current();
    blocking(move || {
        let done = work()?;
        for service in changed(&done) {
            runtime.block_on(retain_files(&state.cluster, &state.store, &service));
        }
        Ok(done)
    })
    .await
}

/// Retries for a limited time while the store is busy, for example because the node is pruning an old generation.
pub(super) fn retry_while_busy<T>(mut work: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let began = std::time::Instant::now();
    loop {
        match work() {
            Err(failure) if failure.exit_code == exit::BUSY && began.elapsed() < limits::BUSY_PATIENCE => {
                std::thread::sleep(limits::BUSY_PAUSE);
            }
            outcome => return outcome,
        }
    }
}
