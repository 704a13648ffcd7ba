//! The route that moves a service to another node.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, ServiceName};

use super::drain::is_drained;
use super::membership::{is_named, require_secret};
use super::state::AdminState;
use super::types::{MoveCall, Moving};
use crate::failure::Failure;
use crate::hosting::messages::Question;
use crate::service::ServiceHandle;
use crate::{exit, limits};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(limits::MOVE_PATIENCE_MS);

/// Finds a service in this node's configuration.
pub(super) fn handle_of(state: &AdminState, service: &ServiceName) -> Result<ServiceHandle, Failure> {
    state.handle_of(service)
}

/// The ID and name of the service's current primary, as known to this node.
pub(super) async fn primary_of(
    state: &AdminState,
    handle: &ServiceHandle,
) -> Result<(NodeId, String), Failure> {
    let Some(server) = handle.status().await.and_then(|status| status.server) else {
        let what = format!("{} currently has no primary", handle.name());
        return Err(Failure::new(exit::BUSY, what).with_hint("`snapctl status` shows the reason"));
    };
    let mut peers = state.cluster.peers().into_iter().map(|status| status.peer);
    let name = peers.find(|peer| peer.id == server).map(|peer| peer.name);
    Ok((server, name.unwrap_or_else(|| state.config.name.clone())))
}

/// Starts a handover, forwarding the request to the primary if necessary.
pub(super) async fn move_service(state: Arc<AdminState>, call: MoveCall) -> Result<Moving, Failure> {
    require_secret(&state, "move services")?;
    let MoveCall { service, to } = call;
    let (id, to) = find(&state, &to)?;
    let handle = &handle_of(&state, &service)?;
    if state.cluster.witnesses().contains(&id) {
        return Err(Failure::new(exit::USAGE, format!("{to} is a witness, which runs no services")));
    }
    let (server, from) = primary_of(&state, handle).await?;
    let mut peers = state.cluster.peers().into_iter();
    if peers.any(|status| status.peer.id == id && !status.reachable) {
        let what = format!("{to} is unreachable: {service} stays on {from}");
        return Err(
            Failure::new(exit::UNREACHABLE, what).with_hint("`snapctl status` shows the reachable nodes")
        );
    }
    if server != id && is_drained(&state, id, Question::Report).await == Ok(true) {
        let what = format!("{to} is drained: {service} stays on {from}");
        return Err(
            Failure::new(exit::BUSY, what).with_hint("`snapctl undrain NODE` lets a node run services again")
        );
    }
    let moving = Moving { service, from, to, id };
    let agreed = if server == id { Ok(()) } else { begin_move(&state, handle, server, id).await };
    let refused = |reason| {
        let what = format!("cannot move {} from {}: {reason}", moving.service, moving.from);
        Failure::new(exit::BUSY, what)
            .with_hint("`snapctl status` shows the primary, and why a standby cannot take over")
    };
    agreed.map_err(refused)?;
    Ok(moving)
}

/// Asks the primary for a handover. The answer can wait for a target that is still starting the service.
pub(super) async fn begin_move(
    state: &AdminState,
    handle: &ServiceHandle,
    primary: NodeId,
    to: NodeId,
) -> Result<(), String> {
    if primary == state.cluster.node_id() {
        return handle.move_to(to).await;
    }
    let request = Request::Move { service: handle.name().clone(), to };
    ask_within(state, primary, request, REQUEST_TIMEOUT + limits::MOVE_START_PATIENCE).await
}

/// Finds the member that `text` names, which may be this node.
pub(super) fn find(state: &AdminState, text: &str) -> Result<(NodeId, String), Failure> {
    let own = (state.cluster.node_id(), state.config.name.clone());
    let peers = state.cluster.peers().into_iter().map(|status| (status.peer.id, status.peer.name));
    let mut found: Vec<(NodeId, String)> =
        peers.chain([own]).filter(|(id, name)| is_named(text, id, name)).collect();
    let failure = match (found.pop(), found.len()) {
        (Some(node), 0) => return Ok(node),
        (Some(_), _) => Failure::new(exit::USAGE, format!("several nodes match {text}")),
        (None, _) => Failure::new(exit::NOT_FOUND, format!("{text} is not a member of this cluster")),
    };
    Err(failure.with_hint("`snapctl status` lists the members"))
}

/// Sends a request to another node and returns the reason if the node does not agree.
pub(super) async fn ask(state: &AdminState, node: NodeId, request: Request) -> Result<(), String> {
    ask_within(state, node, request, REQUEST_TIMEOUT).await
}

async fn ask_within(
    state: &AdminState,
    node: NodeId,
    request: Request,
    timeout: Duration,
) -> Result<(), String> {
    match state.cluster.request(node, request, timeout).await {
        Ok(Response::Agreed) => Ok(()),
        Ok(_) => Err("the node sent an unexpected response".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}
