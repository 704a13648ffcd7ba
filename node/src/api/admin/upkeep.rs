//! The routes for rebase and garbage collection.

use std::sync::Arc;

use sustain_proto::ServiceName;
use sustain_store::{NoProgress, RebasePolicy};

use super::catch_up::before_collection;
use super::snapshots::reject_configured_service;
use super::state::AdminState;
use super::work::{change_files, retry_while_busy};
use crate::failure::Failure;
use crate::ops::upkeep::{self, GcCall, GcOutput, Keep, Manner, RebaseCall, RebaseOutput};

pub(super) async fn rebase(state: Arc<AdminState>, call: RebaseCall) -> Result<RebaseOutput, Failure> {
    let hint = "`rebase-after` in its configuration sets the number of snapshots between rebases";
    reject_configured_service(&state, &call.service, "rebases it automatically", hint)?;
    before_collection(&state, &call.service).await?;
    let (store, dry_run, service) = (state.store.clone(), call.dry_run, call.service.clone());
    let changed = move |output: &RebaseOutput| match output {
        RebaseOutput::Done(_) if !dry_run => vec![service],
        _ => Vec::new(),
    };
    let rebase = move || retry_while_busy(|| upkeep::rebase(&store, &call, true, &NoProgress));
    change_files(&state, changed, rebase).await
}

/// Collects pushed files. Configured services are collected by their primaries; for those, only a dry run is allowed.
pub(super) async fn gc(state: Arc<AdminState>, call: GcCall) -> Result<GcOutput, Failure> {
    if let (Some(service), false) = (&call.service, call.dry_run) {
        let hint = "`--dry-run` shows what its next rebase drops; the `keep-*` keys in its configuration control \
             that";
        reject_configured_service(&state, service, "collects it automatically", hint)?;
    }
    for service in services(&state, &call)? {
        if !state.is_service(&service) {
            before_collection(&state, &service).await?;
        }
    }
    let known = state.clone();
    let changed = |output: &GcOutput| {
        let services = output.services.iter().filter(|_| !output.dry_run);
        services.map(|report| report.service.clone()).collect()
    };
    change_files(&state, changed, move || collect(&known, &call)).await
}

fn services(state: &AdminState, call: &GcCall) -> Result<Vec<ServiceName>, Failure> {
    match &call.service {
        Some(service) => Ok(vec![service.clone()]),
        None => state.store.services().map_err(|error| Failure::of(&error, error.kind())),
    }
}

fn collect(state: &Arc<AdminState>, call: &GcCall) -> Result<GcOutput, Failure> {
    let store = &state.store;
    let mut output = GcOutput { dry_run: call.dry_run, ..GcOutput::default() };
    for service in services(state, call)? {
        let configured = state.settings_of(&service);
        let rules = match configured {
            _ if call.service.is_none() && state.is_service(&service) => {
                output.left_to_servers.push(service);
                continue;
            }
            Some(known) if call.keep == Keep::default() => (known.retention(), known.policy()),
            Some(known) => (call.keep.retention(), known.policy()),
            None => (call.keep.retention(), RebasePolicy::default()),
        };
        let options = Manner { dry_run: call.dry_run, is_followed: true };
        output
            .services
            .push(retry_while_busy(|| upkeep::collect(store, &service, rules, options, &NoProgress))?);
    }
    Ok(output)
}
