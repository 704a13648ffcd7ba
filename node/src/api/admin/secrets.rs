//! The routes that rotate and export keys.

use std::sync::Arc;

use axum::Router;

use super::routes::AdminState;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
}
