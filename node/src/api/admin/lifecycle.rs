//! The routes that stop, start, restart and roll back a service.

use std::sync::Arc;

use axum::Router;

use super::routes::AdminState;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
}
