//! The routes of the off-site archive.

use std::sync::Arc;

use sustain_proto::ServiceName;

use super::current::{Place, wait_for_current};
use super::dispatch::Handlers;
use super::routes;
use super::state::AdminState;
use crate::archive::{self, ArchiveCall, ArchiveOutcome, ArchiveReport, configure, drill};
use crate::blocking::blocking;
use crate::failure::Failure;
use crate::service::DrillOutcome;

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::ARCHIVE, report);
    handlers.post(routes::SET_ARCHIVE, |state, settings| async move {
        configure::replace(state.archiver.clone(), settings).await?;
        record_archiving(&state).await
    });
    handlers.post(routes::CHANGE_ARCHIVE, |state, call| async move {
        let is_dry_run = call.is_dry_run;
        let effect = configure::change(state.archiver.clone(), call).await?;
        if !is_dry_run {
            record_archiving(&state).await?;
        }
        Ok(effect)
    });
    handlers.post(routes::DRILL_ARCHIVE, |state, call| drill_archive(state, call.service));
    handlers.post(routes::RUN_ARCHIVE, run);
    handlers.post(routes::SET_ARCHIVE_DAMAGE, set_damaged);
}

/// Tells the cluster whether this node archives, so that the others notice if its removal ends that.
async fn record_archiving(state: &AdminState) -> Result<(), Failure> {
    let definitions = state.definitions.clone();
    let is_on = state.archiver.report().is_some();
    blocking(move || Ok(definitions.settle_archiving(is_on)?)).await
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
