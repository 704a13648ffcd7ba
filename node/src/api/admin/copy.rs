//! The route that starts and stops copies of a service.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use sustain_proto::NodeId;
use sustain_proto::wire::{Request, Response};
use sustain_store::error_chain;

use super::move_service::{find, handle_of};
use super::routes::{AdminState, ApiResult, Shared, body};
use super::types::{CopyCall, CopyNode, Copying};
use crate::failure::Failure;
use crate::limits;
use crate::service::ServiceHandle;

/// Starts or stops the copy on a node. Without a node, stops all copies.
pub(super) async fn copy(
    State(state): Shared,
    call: Result<Json<CopyCall>, JsonRejection>,
) -> ApiResult<Copying> {
    let CopyCall { service, node, is_to_end } = body(call)?;
    let handle = handle_of(&state, &service)?;
    let nodes = match node {
        Some(node) => vec![find(&state, &node)?],
        None if is_to_end => nodes_with_copies(&state, handle).await,
        None => return Err(Failure::new(2, "no node was given for the copy")),
    };
    for (id, name) in &nodes {
        request_copy(&state, handle, *id, is_to_end).await.map_err(|reason| {
            let verb = if is_to_end { "stop" } else { "start" };
            Failure::new(11, format!("cannot {verb} the copy of {service} on {name}: {reason}"))
                .with_hint("`snapctl status` shows the primary and the reachable nodes")
        })?;
    }
    Ok(Json(Copying { service, nodes: nodes.into_iter().map(|(id, name)| CopyNode { id, name }).collect() }))
}

/// The nodes that are known to run a copy.
async fn nodes_with_copies(state: &AdminState, handle: &ServiceHandle) -> Vec<(NodeId, String)> {
    let copies = handle.status().await.map(|status| status.copies).unwrap_or_default();
    copies.into_iter().filter_map(|id| find(state, &id.to_string()).ok()).collect()
}

async fn request_copy(
    state: &AdminState,
    handle: &ServiceHandle,
    to: NodeId,
    is_to_end: bool,
) -> Result<(), String> {
    if to == state.cluster.node_id() {
        return handle.copy(!is_to_end).await;
    }
    let request = Request::Copy { service: handle.name().clone(), is_to_end };
    match state.cluster.request(to, request, Duration::from_millis(limits::MOVE_PATIENCE_MS)).await {
        Ok(Response::Agreed) => Ok(()),
        Ok(_) => Err("the node sent an unexpected response".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}
