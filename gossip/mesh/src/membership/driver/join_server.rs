//! The inviter's side of the join protocol. An unknown node may send one join request and nothing else.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::Connection;
use sustain_base::error_chain;
use sustain_proto::join::{JoinAnswer, JoinRefusal, JoinRequest, Offered, Welcome};
use sustain_proto::wire::Lane;
use sustain_proto::{Details, NodeId};
use tokio::time::timeout;

use crate::error::{MembershipError, RosterError};
use crate::limits;
use crate::membership::driver::Membership;
use crate::membership::driver::invitations::Invitee;
use crate::membership::driver::registry;
use crate::membership::witness::{is_restricted, is_witness};
use crate::net::{frames, paths, quic};
use crate::util::wall_ms;

/// Makes TLS accept unknown keys, and relays pass them on, if and only if an invitation is open.
pub fn update_admission(membership: &Membership) {
    let is_open = membership.invitations.any_open(wall_ms());
    membership.net.pinned.accept_unknown(is_open);
    membership.net.paths.set_inviting(is_open);
}

/// Serves the connection of a joining node.
pub async fn serve(membership: &Arc<Membership>, node: NodeId, connection: &Connection) {
    let Ok(_permit) = membership.joins.try_acquire() else {
        connection.close(quic::CLOSE_REFUSED, b"too many concurrent joins");
        return;
    };
    let address = membership.net.paths.real(connection.remote_address());
    if timeout(limits::JOIN_TIMEOUT, answer(membership, node, connection)).await.is_err() {
        tracing::info!(node = %node.short(), %address, "join request timed out");
    }
    connection.close(quic::CLOSE_REFUSED, b"");
}

async fn answer(membership: &Arc<Membership>, node: NodeId, connection: &Connection) {
    quic::admit_one(connection);
    let Ok((mut send, mut receive)) = connection.accept_bi().await else { return };
    let address = membership.net.paths.real(connection.remote_address());
    let request = match frames::read::<JoinRequest>(&mut receive, limits::JOIN_REQUEST_BYTES_MAX).await {
        Ok(request) => request,
        Err(error) => {
            tracing::info!(node = %node.short(), %address, %error, "invalid join request");
            return;
        }
    };
    let answer = match admit(membership, node, connection.remote_address(), request).await {
        Ok(welcome) => {
            let name = &welcome.details.name;
            tracing::info!(node = %node.short(), name, address = %welcome.details.address, "node joined");
            JoinAnswer::Welcome(welcome)
        }
        Err(refusal) => {
            tracing::info!(node = %node.short(), %address, %refusal, "join refused");
            JoinAnswer::Refused(refusal)
        }
    };
    if let Err(error) = frames::write(&mut send, &answer, Lane::Control.frame_bytes_max()).await {
        tracing::info!(node = %node.short(), %address, %error, "cannot send the join response");
        return;
    }
    // Fails only if the stream is already finished.
    let _ = send.finish();
    // Wait until the node has received the response or has disconnected.
    let _ = send.stopped().await;
}

async fn admit(
    membership: &Arc<Membership>,
    node: NodeId,
    from: SocketAddr,
    request: JoinRequest,
) -> Result<Welcome, JoinRefusal> {
    let JoinRequest { secret, mut details } = request;
    if details.address.ip().is_unspecified() {
        details.address.set_ip(paths::joiner_ip(node, from));
        // Nodes behind one router share its address. The roster needs distinct ones, and paths find the real ports.
        let members = membership.registry.members();
        while members.iter().any(|(other, known)| *other != node && known.address == details.address) {
            details.address.set_port(details.address.port().checked_add(1).unwrap_or(1_024));
        }
    }
    // Check the invitation first, so that an uninvited node learns nothing about the members.
    let restriction = match membership.invitations.check(&secret, node, wall_ms())? {
        Invitee::Full => None,
        Invitee::Keyless(restriction) => Some(restriction),
    };
    // The admission of a member is not repeated, so it would keep what it may do now.
    if membership.registry.members().contains_key(&node)
        && membership.registry.restriction(&node) != restriction
    {
        return Err(JoinRefusal::Other { reason: "this key already belongs to a member".to_owned() });
    }
    match &restriction {
        Some(restriction) if restriction.is_witness => details.domain = restriction.label(),
        _ if is_witness(&details.domain) || is_restricted(&details.domain) => {
            let reason = format!(
                "the domain {} is reserved; a witness needs a token from `snapctl invite --witness`",
                details.domain.escape_debug()
            );
            return Err(JoinRefusal::Other { reason });
        }
        _ => {}
    }
    check(membership, node, &details)?;
    let known = membership.clone();
    let redeemed =
        membership.net.tasks.blocking(move || known.invitations.redeem(&secret, node, wall_ms())).await;
    let holder =
        redeemed.map_err(|_| JoinRefusal::Other { reason: "this node is stopping".to_owned() })??;
    update_admission(membership);
    let mut admitted = details.clone();
    if let Some(restriction) = restriction {
        admitted.domain = restriction.label();
    }
    registry::admit(membership, node, admitted).await.map_err(|error| match error {
        MembershipError::Roster(RosterError::Removed { .. }) => JoinRefusal::Removed,
        error => JoinRefusal::Other { reason: error_chain(&error) },
    })?;
    let secrets = if holder { None } else { membership.observer.secrets() };
    let (facts, services) = (membership.registry.facts_for(node), offered(membership, holder));
    Ok(Welcome { cluster: membership.net.cluster.clone(), details, secrets, facts, services })
}

/// The services to offer. Definitions are included for nodes that may run them, within the size limits.
fn offered(membership: &Membership, holder: bool) -> Vec<Offered> {
    let mut room = sustain_proto::limits::DEFINITIONS_BYTES_MAX;
    let mut services = membership.observer.services();
    services.truncate(sustain_proto::limits::OFFERED_MAX);
    for service in &mut services {
        let bytes = service.definition.as_ref().map_or(0, String::len);
        if holder || bytes > sustain_proto::limits::DEFINITION_BYTES_MAX || bytes > room {
            service.definition = None;
        } else {
            room -= bytes;
        }
    }
    services
}

/// Checks for conflicts before the invitation is redeemed.
fn check(membership: &Membership, node: NodeId, details: &Details) -> Result<(), JoinRefusal> {
    details.check().map_err(|error| JoinRefusal::Other { reason: error.to_string() })?;
    if membership.registry.removed(&node).is_some() {
        return Err(JoinRefusal::Removed);
    }
    let members = membership.registry.members();
    if members.iter().any(|(other, known)| *other != node && known.name == details.name) {
        return Err(JoinRefusal::NameTaken { name: details.name.clone() });
    }
    if let Some((_, known)) =
        members.iter().find(|(other, known)| **other != node && known.address == details.address)
    {
        let (name, address) = (&known.name, known.address);
        return Err(JoinRefusal::Other { reason: format!("{name} already has the address {address}") });
    }
    let witness = members.iter().find(|(other, known)| **other != node && is_witness(&known.domain));
    if let (Some((_, known)), true) = (witness, is_witness(&details.domain)) {
        return Err(JoinRefusal::Other {
            reason: format!("the cluster already has the witness {}", known.name),
        });
    }
    Ok(())
}
