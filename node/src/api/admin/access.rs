//! The routes that reach a guest: its console, its programs and its disk.

use std::sync::Arc;

use axum::Router;

use super::routes::AdminState;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
}
