//! The routes that diagnose this node.

use std::sync::Arc;

use axum::Router;

use super::routes::AdminState;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
}
