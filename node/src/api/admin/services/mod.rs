//! The routes that create, change and delete the services that are defined in the cluster.
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/services` | a [`ServiceView`] of each service, deleted ones included |
//! | `GET /v1/services/definition?service=NAME` | the [`Editable`] definition, as the reachable nodes know it |
//! | `POST /v1/services/check` [`ServiceSpec`](crate::config::ServiceSpec) | null, or why it cannot be created |
//! | `GET /v1/services/check-sync?service=NAME` | null, or why the members cannot run a synchronous service |
//! | `GET /v1/services/check-clients?service=NAME` | null, or why they cannot read the keys that concern clients |
//! | `POST /v1/services/create`, an [`upload`] of a [`CreateCall`] and its files | [`Changed`] |
//! | `GET /v1/services/create?service=NAME` | the [`CreateProgress`], or null |
//! | `POST /v1/services/set` [`SetCall`] | [`Changed`] |
//! | `POST /v1/services/delete`, `/undelete` or `/purge` [`DeleteCall`] | [`Changed`] |

mod change;
mod create;
mod import;
mod preflight;
mod types;
pub mod upload;

use std::sync::Arc;

use axum::extract::State;
use axum::routing::{get, post};
use axum::{Json, Router};

pub use self::types::{Changed, CreateCall, DeleteCall, Editable, ServiceView, SetCall};
use super::routes::{AdminState, ApiResult, Shared};
pub use crate::api::boot_files::CreateProgress;
use crate::config::ServiceSpec;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/v1/services", get(list))
        .route("/v1/services/definition", get(change::definition))
        .route("/v1/services/check", post(create::check))
        .route("/v1/services/check-sync", get(change::check_sync))
        .route("/v1/services/check-clients", get(change::check_clients))
        .route("/v1/services/create", post(create::create).get(create::progress))
        .route("/v1/services/set", post(change::set))
        .route("/v1/services/delete", post(change::delete))
        .route("/v1/services/undelete", post(change::undelete))
        .route("/v1/services/purge", post(change::purge))
}

async fn list(State(state): Shared) -> ApiResult<Vec<ServiceView>> {
    let (problems, node) = (state.node_problems(), state.current_config());
    let view = |service: &sustain_proto::ServiceName, settings, definition| ServiceView {
        service: service.clone(),
        settings,
        definition,
        problems: problems.iter().filter(|(name, _)| name == service).map(|(_, what)| what.clone()).collect(),
    };
    let in_file = node.services.iter().map(|file| view(&file.name, None, None));
    let created = state.definitions.list().into_iter().map(|definition| {
        let (name, spec) = (definition.name.clone(), ServiceSpec::parse(&definition.settings).ok());
        view(&name, spec.map(|spec| spec.shown_on(&node)), Some(definition))
    });
    Ok(Json(in_file.chain(created).collect()))
}
