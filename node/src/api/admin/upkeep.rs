//! The routes for rebase and garbage collection.

use std::sync::Arc;
use std::time::Duration;

use sustain_proto::ServiceName;
use sustain_store::{NoProgress, RebasePolicy};

use super::catch_up::before_collection;
use super::lifecycle::{control, send};
use super::snapshots::reject_configured_service;
use super::state::AdminState;
use super::types::ServiceCall;
use super::work::{change_files, retry_while_busy};
use crate::failure::Failure;
use crate::ops::upkeep::{self, GcCall, GcOutput, Keep, Manner, RebaseCall, RebaseOutput};
use crate::service::requests::{Freed, Progress, Request};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
        let hint = "`snapctl gc SERVICE` without options applies the `keep-*` settings of the service now";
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

/// Has a service's primary collect it by the service's own rules, and waits for the result.
pub(super) async fn collect_service(state: Arc<AdminState>, call: ServiceCall) -> Result<Freed, Failure> {
    let handle = state.handle_of(&call.service)?;
    let request = Request::Collect(rand::random());
    loop {
        let sent = send(control(&state, &handle), &request).await;
        if let Progress::Collected(freed) = sent.map_err(|error| error.into_failure(&call.service))?? {
            return Ok(freed);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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
