//! The routes that change the cluster's membership.

use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::{ErrorKind, MembershipError, Peer};
use sustain_proto::NodeId;
use sustain_store::error_chain;

use super::state::AdminState;
use super::types::{InviteCall, Invited, RemoveCall, Removed};
use crate::clock;
use crate::exit;
use crate::failure::Failure;

/// Creates an invitation.
pub(super) async fn invite(state: Arc<AdminState>, call: InviteCall) -> Result<Invited, Failure> {
    let InviteCall { holder, valid_ms } = call;
    if !holder && state.config.secret_file.is_none() {
        return Err(Failure::new(exit::USAGE, "this node has no cluster secret to share").with_hint(
            "invite a storage-only node with `--holder`, or invite on a node that has a `secret-file`",
        ));
    }
    let token = state.cluster.invite(holder, Duration::from_millis(valid_ms)).await;
    let token = token.map_err(|error| failure(&error))?;
    let text = token.to_text().map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    let expires_ms = clock::wall_ms().saturating_add(valid_ms);
    Ok(Invited { token: text, expires_ms, holder, addresses: token.addresses })
}

/// Removes a node.
pub(super) async fn remove(state: Arc<AdminState>, call: RemoveCall) -> Result<Removed, Failure> {
    let RemoveCall { node, force, dry_run } = call;
    let peer = find(&state, &node)?;
    if !force {
        check_removable(&state, &peer).await?;
    }
    if !dry_run {
        state.cluster.remove(peer.id).await.map_err(|error| failure(&error))?;
    }
    Ok(Removed { id: peer.id, name: peer.name, address: peer.address.to_string() })
}

/// Whether `text` is the node's name, or a prefix of its ID of at least four characters.
pub(super) fn is_named(text: &str, id: &NodeId, name: &str) -> bool {
    name == text || (text.len() >= 4 && id.to_string().starts_with(text))
}

/// Finds the single peer that `text` names.
fn find(state: &AdminState, text: &str) -> Result<Peer, Failure> {
    let own = state.cluster.node_id();
    if is_named(text, &own, &state.config.name) {
        return Err(Failure::new(
            exit::USAGE,
            "a node cannot remove itself: that would also remove the nodes it admitted",
        )
        .with_hint("run `snapctl remove` on another node, with that node's --config"));
    }
    let peers = state.cluster.peers().into_iter().map(|status| status.peer);
    let mut found: Vec<Peer> = peers.filter(|peer| is_named(text, &peer.id, &peer.name)).collect();
    match (found.pop(), found.len()) {
        (Some(peer), 0) => Ok(peer),
        (Some(_), _) => Err(Failure::new(exit::USAGE, format!("several nodes match {text}"))
            .with_hint("use the node's ID, which `snapctl status --json` shows in full")),
        (None, _) => {
            let has_name =
                |removed: &sustain_gossip::membership::RemovedNode| removed.name.as_deref() == Some(text);
            let was_removed =
                state.cluster.removed().into_iter().any(|(id, it)| has_name(&it) || id.to_string() == text);
            let what = if was_removed { "was already removed" } else { "is not a member of this cluster" };
            Err(Failure::new(exit::NOT_FOUND, format!("{text} {what}"))
                .with_hint("`snapctl status` lists the members"))
        }
    }
}

/// Refuses a removal that requires `--force`.
async fn check_removable(state: &AdminState, peer: &Peer) -> Result<(), Failure> {
    if state.cluster.peers().len() == 1 {
        return Err(Failure::new(exit::USAGE, format!("{} is the last other node", peer.name))
            .with_hint("`--force` removes it anyway; nothing is durable on a single node"));
    }
    for service in state.services() {
        let server = service.status().await.and_then(|status| status.server);
        if server == Some(peer.id) {
            return Err(Failure::new(
                exit::USAGE,
                format!("{} is the primary of {}", peer.name, service.name()),
            )
            .with_hint("`--force` removes it anyway: its VM stops, and another node takes over"));
        }
    }
    Ok(())
}

fn failure(error: &MembershipError) -> Failure {
    let exit_code = match error.kind() {
        ErrorKind::NotFound => exit::NOT_FOUND,
        ErrorKind::Refused => exit::USAGE,
        _ => exit::FAILURE,
    };
    Failure::new(exit_code, error_chain(error))
}
