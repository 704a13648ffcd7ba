//! The route that has a service's newest durable snapshot tried at this node.

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;

use super::api::ServiceCall;
use super::moving::handle_of;
use super::routes::{Answer, Shared, body};
use crate::failure::Failure;
use crate::service::DrillReport;

pub(super) async fn drill(
    State(state): Shared,
    call: Result<Json<ServiceCall>, JsonRejection>,
) -> Answer<DrillReport> {
    let ServiceCall { service } = body(call)?;
    let tried = handle_of(&state, &service)?.drill().await;
    tried.map(Json).map_err(|reason| {
        Failure::new(11, format!("{service} is not tried: {reason}"))
            .with_hint("`snapctl status` says who serves it, and what is durable")
    })
}
