//! The routes of the off-site archive.

use std::sync::Arc;

use sustain_proto::ServiceName;

use super::current::{Place, wait_for_current};
use super::dispatch::Handlers;
use super::routes;
use super::state::AdminState;
use crate::archive::{self, ArchiveCall, ArchiveOutcome, ArchiveReport, configure, drill};
use crate::failure::Failure;
use crate::service::DrillOutcome;

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::ARCHIVE, report);
    handlers
        .post(routes::SET_ARCHIVE, |state, settings| configure::replace(state.archiver.clone(), settings));
    handlers.post(routes::CHANGE_ARCHIVE, |state, call| configure::change(state.archiver.clone(), call));
    handlers.post(routes::DRILL_ARCHIVE, |state, call| drill_archive(state, call.service));
    handlers.post(routes::RUN_ARCHIVE, run);
    handlers.post(routes::SET_ARCHIVE_DAMAGE, set_damaged);
}

async fn drill_archive(state: Arc<AdminState>, service: ServiceName) -> Result<DrillOutcome, Failure> {
    state.archiver.report().ok_or_else(archive::no_archive)?;
    state.handle_of(&service)?;
    drill::drill(state.archiver.clone(), service).await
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
    let mut warnings = Vec::new();
    for service in state.services() {
        warnings.extend(wait_for_current(&state, service.name(), Place::ThisNode).await);
    }
    let outcome = archive::round(state.archiver.clone(), Some(call)).await?;
    Ok(ArchiveOutcome { warnings, ..outcome })
}
