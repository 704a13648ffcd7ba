//! The routes of the off-site archive.

use std::sync::Arc;

use sustain_proto::ServiceName;

use super::current::{Place, wait_for_current};
use super::dispatch::Handlers;
use super::routes;
use super::state::AdminState;
use crate::api::archive::{self, ArchiveCall, ArchiveOutcome, ArchiveReport, configure, drill};
use crate::failure::Failure;

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::ARCHIVE, report);
    handlers.post(routes::SET_ARCHIVE, configure::replace);
    handlers.post(routes::CHANGE_ARCHIVE, configure::change);
    handlers.post(routes::DRILL_ARCHIVE, |state, call| drill::drill(state, call.service));
    handlers.post(routes::RUN_ARCHIVE, run);
    handlers.post(routes::SET_ARCHIVE_DAMAGE, set_damaged);
}

async fn set_damaged(state: Arc<AdminState>, damaged: Vec<ServiceName>) -> Result<(), Failure> {
    state.archiver.set_damaged(&damaged);
    Ok(())
}

async fn report(state: Arc<AdminState>) -> Result<Option<ArchiveReport>, Failure> {
    Ok(state.archiver.report())
}

/// Waits for each service's next snapshot, so that the upload includes everything that was written before the call.
async fn run(state: Arc<AdminState>, call: ArchiveCall) -> Result<ArchiveOutcome, Failure> {
    state.archiver.report().ok_or_else(archive::no_archive)?;
    for service in state.services() {
        wait_for_current(&state, service.name(), Place::ThisNode).await;
    }
    archive::round(state, Some(call)).await
}
