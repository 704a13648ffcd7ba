//! The route that has copies of a service begin and end (P22).

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use sustain_proto::NodeId;
use sustain_proto::wire::{Request, Response};
use sustain_store::error_chain;

use super::api::{CopyCall, CopyNode, Copying};
use super::moving::{find, handle_of};
use super::routes::{AdminState, Answer, Shared, body};
use crate::failure::Failure;
use crate::limits;
use crate::service::ServiceHandle;

/// Has a copy begin on a node, or end there; without a node, all of them end.
pub(super) async fn copy(
    State(state): Shared,
    call: Result<Json<CopyCall>, JsonRejection>,
) -> Answer<Copying> {
    let CopyCall { service, node, is_to_end } = body(call)?;
    let handle = handle_of(&state, &service)?;
    let nodes = match node {
        Some(node) => vec![find(&state, &node)?],
        None if is_to_end => all(&state, handle).await,
        None => return Err(Failure::new(2, "no node is named for the copy")),
    };
    for (id, name) in &nodes {
        tell(&state, handle, *id, is_to_end).await.map_err(|reason| {
            let does = if is_to_end { "does not end" } else { "does not begin" };
            Failure::new(11, format!("the copy of {service} on {name} {does}: {reason}"))
                .with_hint("`snapctl status` says who serves it, and who can be reached")
        })?;
    }
    Ok(Json(Copying { service, nodes: nodes.into_iter().map(|(id, name)| CopyNode { id, name }).collect() }))
}

/// Where there are copies, as far as this node has heard.
async fn all(state: &AdminState, handle: &ServiceHandle) -> Vec<(NodeId, String)> {
    let copies = handle.status().await.map(|status| status.copies).unwrap_or_default();
    copies.into_iter().filter_map(|id| find(state, &id.to_string()).ok()).collect()
}

async fn tell(state: &AdminState, handle: &ServiceHandle, to: NodeId, is_to_end: bool) -> Result<(), String> {
    if to == state.cluster.node_id() {
        return handle.copy(!is_to_end).await;
    }
    let request = Request::Copy { service: handle.name().clone(), is_to_end };
    match state.cluster.request(to, request, Duration::from_millis(limits::MOVE_PATIENCE_MS)).await {
        Ok(Response::Agreed) => Ok(()),
        Ok(_) => Err("it answered something else".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}
