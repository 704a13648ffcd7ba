//! The routes that stop, start, restart and roll back a service.

use std::sync::Arc;

use axum::Router;

use super::routes::AdminState;
use crate::service::{ControlClient, ServiceHandle};

/// This node's end of a service's control path.
pub(super) fn control<'a>(state: &'a AdminState, handle: &'a ServiceHandle) -> ControlClient<'a> {
    ControlClient { handle, cluster: &state.cluster, store: &state.store }
}

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
}
