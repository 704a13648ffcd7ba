//! The route that starts and stops copies of a service.

use std::sync::Arc;

use sustain_proto::NodeId;
use sustain_proto::wire::Request;

use super::move_service::{ask, find, handle_of};
use super::state::AdminState;
use super::types::{CopyCall, CopyNode, Copying};
use crate::exit;
use crate::failure::Failure;
use crate::service::ServiceHandle;

/// Starts or stops the copy on a node. Without a node, stops all copies.
pub(super) async fn copy(state: Arc<AdminState>, call: CopyCall) -> Result<Copying, Failure> {
    let CopyCall { service, node, is_to_end } = call;
    let handle = &handle_of(&state, &service)?;
    let nodes = match node {
        Some(node) => vec![find(&state, &node)?],
        None if is_to_end => nodes_with_copies(&state, handle).await,
        None => return Err(Failure::new(exit::USAGE, "no node was given for the copy")),
    };
    for (id, name) in &nodes {
        let agreed = if *id == state.cluster.node_id() {
            handle.copy(!is_to_end).await
        } else {
            ask(&state, *id, Request::Copy { service: service.clone(), is_to_end }).await
        };
        agreed.map_err(|reason| {
            let verb = if is_to_end { "stop" } else { "start" };
            Failure::new(exit::BUSY, format!("cannot {verb} the copy of {service} on {name}: {reason}"))
                .with_hint("`snapctl status` shows the primary and the reachable nodes")
        })?;
    }
    Ok(Copying { service, nodes: nodes.into_iter().map(|(id, name)| CopyNode { id, name }).collect() })
}

/// The nodes that are known to run a copy.
async fn nodes_with_copies(state: &AdminState, handle: &ServiceHandle) -> Vec<(NodeId, String)> {
    let copies = handle.status().await.map(|status| status.copies).unwrap_or_default();
    copies.into_iter().filter_map(|id| find(state, &id.to_string()).ok()).collect()
}
