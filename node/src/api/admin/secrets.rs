//! The routes that rotate the keys that the cluster distributes.
//!
//! | route | response |
//! |---|---|
//! | `POST /v1/keys/change` [`ServiceCall`] | [`KeyChange`] |
//! | `POST /v1/keys/forget` [`ServiceCall`] | [`KeysForgotten`] |

use std::sync::Arc;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};

use super::routes::{AdminState, ApiResult, Body, Shared};
use super::types::ServiceCall;
use crate::definitions::{KeyChange, KeysForgotten};

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/v1/keys/change", post(change)).route("/v1/keys/forget", post(forget))
}

async fn change(State(state): Shared, Body(call): Body<ServiceCall>) -> ApiResult<KeyChange> {
    Ok(Json(state.definitions.change_key(&call.service).await?))
}

async fn forget(State(state): Shared, Body(call): Body<ServiceCall>) -> ApiResult<KeysForgotten> {
    Ok(Json(state.definitions.forget_keys(&call.service).await?))
}
