//! The routes that list the keys, record their exports, and rotate those that the cluster distributes.

use std::sync::Arc;

use sustain_proto::ServiceName;
use sustain_store::ServiceKeys;

use super::dispatch::Handlers;
use super::routes;
use super::state::AdminState;
use super::types::ServiceCall;
use crate::blocking::blocking;
use crate::definitions::{KeyChange, KeysForgotten};
use crate::exit;
use crate::failure::Failure;

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::KEYS, list);
    handlers.post(routes::CHANGE_KEY, change);
    handlers.post(routes::FORGET_KEYS, forget);
    handlers.post(routes::CHECK_EXPORT, |state, ()| check_export(state));
    handlers.post(routes::CHECK_FORGET, check_forget);
}

/// Returns once the reachable members know of the export.
async fn check_export(state: Arc<AdminState>) -> Result<bool, Failure> {
    let recording = state.clone();
    blocking(move || Ok(recording.definitions.record_export(&recording.config)?)).await?;
    state.definitions.refresh().await;
    blocking(move || Ok(state.definitions.has_recovery_file(&state.config)?)).await
}

async fn check_forget(state: Arc<AdminState>, service: Option<ServiceName>) -> Result<(), Failure> {
    let is_exported = check_export(state.clone()).await?;
    let lacking = if service.is_none() { state.definitions.lacking_newest_secret()? } else { Vec::new() };
    if !lacking.is_empty() {
        let what = format!("this node's newest secret is not known to be on {}", lacking.join(", "));
        return Err(Failure::new(exit::USAGE, what).with_hint(
            "copy the secret file there from the one node that has run `snapctl key change`, and restart both",
        ));
    }
    if !is_exported && (state.archiver.report().is_some() || state.definitions.has_export()) {
        let what =
            "older snapshots may need the old secret, and no current recovery file has it beside the new one";
        return Err(
            Failure::new(exit::USAGE, what).with_hint("first run `snapctl key export --recovery --to FILE`")
        );
    }
    Ok(())
}

async fn change(state: Arc<AdminState>, call: ServiceCall) -> Result<KeyChange, Failure> {
    Ok(state.definitions.change_key(&call.service).await?)
}

async fn forget(state: Arc<AdminState>, call: ServiceCall) -> Result<KeysForgotten, Failure> {
    Ok(state.definitions.forget_keys(&call.service).await?)
}

async fn list(state: Arc<AdminState>) -> Result<Vec<ServiceKeys>, Failure> {
    let store = state.store.clone();
    blocking(move || Ok(store.all_keys())).await
}
