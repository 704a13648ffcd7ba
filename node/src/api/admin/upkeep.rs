//! The routes that keep the store small.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use sustain_proto::ServiceName;
use sustain_store::{NamedPin, NoProgress, RebasePolicy};

use super::catch_up::before_collection;
use super::routes::{AdminState, Answer, Shared, blocking, body, changing, patiently, refuse_sustained};
use crate::failure::Failure;
use crate::ops::upkeep::{
    self, GcCall, GcOutput, Keep, Manner, PinCall, RebaseCall, RebaseOutput, UnpinCall,
};

pub(super) async fn rebase(
    State(state): Shared,
    call: Result<Json<RebaseCall>, JsonRejection>,
) -> Answer<RebaseOutput> {
    let call = body(call)?;
    let hint = "`rebase-after` in its configuration says after how many snapshots";
    refuse_sustained(&state, &call.service, "rebases it by itself", hint)?;
    before_collection(&state, &call.service).await?;
    let (store, dry_run, service) = (state.store.clone(), call.dry_run, call.service.clone());
    let changed = move |output: &RebaseOutput| match output {
        RebaseOutput::Done(_) if !dry_run => vec![service],
        _ => Vec::new(),
    };
    let rebase = move || patiently(|| upkeep::rebase(&store, &call, true, &NoProgress));
    changing(&state, changed, rebase).await.map(Json)
}

/// Collects what was pushed as files. The services of the configuration are their servers'; what those would do can be
/// asked for.
pub(super) async fn gc(State(state): Shared, call: Result<Json<GcCall>, JsonRejection>) -> Answer<GcOutput> {
    let call = body(call)?;
    if let (Some(service), false) = (&call.service, call.dry_run) {
        let hint = "`--dry-run` says what its next rebase drops; `keep-last` and others in its configuration decide it";
        refuse_sustained(&state, service, "collects it by itself", hint)?;
    }
    for service in services(&state, &call)? {
        if !state.config.services.iter().any(|known| known.name == service) {
            before_collection(&state, &service).await?;
        }
    }
    let known = state.clone();
    let changed = |output: &GcOutput| {
        let services = output.services.iter().filter(|_| !output.dry_run);
        services.map(|report| report.service.clone()).collect()
    };
    changing(&state, changed, move || collect(&known, &call)).await.map(Json)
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
        let sustained = state.config.services.iter().find(|known| known.name == service);
        let rules = match sustained {
            Some(_) if call.service.is_none() => {
                output.left_to_servers.push(service);
                continue;
            }
            Some(known) if call.keep == Keep::default() => (known.retention(), known.policy()),
            Some(known) => (call.keep.retention(), known.policy()),
            None => (call.keep.retention(), RebasePolicy::default()),
        };
        let how = Manner { dry_run: call.dry_run, is_followed: true };
        output.services.push(patiently(|| upkeep::collect(store, &service, rules, how, &NoProgress))?);
    }
    Ok(output)
}

pub(super) async fn pin(
    State(state): Shared,
    call: Result<Json<PinCall>, JsonRejection>,
) -> Answer<NamedPin> {
    let (call, store) = (body(call)?, state.store.clone());
    blocking(move || upkeep::pin(&store, &call)).await.map(Json)
}

pub(super) async fn unpin(State(state): Shared, call: Result<Json<UnpinCall>, JsonRejection>) -> Answer<()> {
    let (call, store) = (body(call)?, state.store.clone());
    blocking(move || upkeep::unpin(&store, &call)).await.map(Json)
}

pub(super) async fn pins(State(state): Shared) -> Answer<Vec<NamedPin>> {
    let store = state.store.clone();
    blocking(move || upkeep::pins(&store)).await.map(Json)
}
