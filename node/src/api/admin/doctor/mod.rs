//! The checks of `snapctl doctor`. `observe` collects `facts`, and `judge` turns them into [`Finding`]s.
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/doctor` | the [`Finding`]s of the daemon, with its user, sandbox and peers |

mod facts;
mod finding;
mod judge;
mod observe;
mod ports;
mod running;

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};

use super::routes::{AdminState, ApiResult, Shared};
use crate::config::NodeSettings;

pub use finding::{Finding, Level};

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/v1/doctor", get(doctor))
}

async fn doctor(State(state): Shared) -> ApiResult<Vec<Finding>> {
    Ok(Json(judge::judge(&running::facts(state).await?)))
}

/// Examines this machine from the calling process, for a node that is not running or does not exist yet. Blocks for
/// as long as QEMU's probes take.
#[must_use]
pub fn examine(node: Option<&NodeSettings>) -> Vec<Finding> {
    judge::judge(&observe::stopped(node))
}
