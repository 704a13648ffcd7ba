//! The route that runs a drill: a trial restore of a service's newest durable snapshot on this node.

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;

use super::move_service::handle_of;
use super::routes::{ApiResult, Shared, body};
use super::types::ServiceCall;
use crate::failure::Failure;
use crate::service::DrillReport;

pub(super) async fn drill(
    State(state): Shared,
    call: Result<Json<ServiceCall>, JsonRejection>,
) -> ApiResult<DrillReport> {
    let ServiceCall { service } = body(call)?;
    let report = handle_of(&state, &service)?.drill().await;
    report.map(Json).map_err(|reason| {
        Failure::new(11, format!("cannot drill {service}: {reason}"))
            .with_hint("`snapctl status` shows the primary and the newest durable snapshot")
    })
}
