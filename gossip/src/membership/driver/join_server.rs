//! Lets nodes in that were invited: the one protocol that strangers may speak, and the least of all.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use quinn::Connection;
use sustain_proto::join::{JoinAnswer, JoinRefusal, JoinRequest, Offered, Welcome};
use sustain_proto::wire::Lane;
use sustain_proto::{Details, NodeId};
use sustain_store::error_chain;
use tokio::time::timeout;

use crate::error::MembershipError;
use crate::limits;
use crate::membership::RosterError;
use crate::membership::driver::Membership;
use crate::membership::driver::registry;
use crate::net::{frames, quic};

/// By the system's clock; invitations end by it.
pub(crate) fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Lets strangers through TLS for as long as there is an invitation with which they may come.
pub(crate) fn open_door(membership: &Membership) {
    membership.net.pinned.let_strangers(membership.invitations.any_open(wall_ms()));
}

/// Serves a connection of a node that wants to join.
pub(crate) async fn serve(membership: &Arc<Membership>, node: NodeId, connection: &Connection) {
    let Ok(_permit) = membership.joins.try_acquire() else {
        connection.close(quic::CLOSE_REFUSED, b"too many concurrent joins");
        return;
    };
    let address = connection.remote_address();
    if timeout(limits::JOIN_TIMEOUT, answer(membership, node, connection)).await.is_err() {
        tracing::info!(node = %node.short(), %address, "join request timed out");
    }
    connection.close(quic::CLOSE_REFUSED, b"");
}

async fn answer(membership: &Arc<Membership>, node: NodeId, connection: &Connection) {
    quic::admit_one(connection);
    let Ok((mut send, mut receive)) = connection.accept_bi().await else { return };
    let address = connection.remote_address();
    let request = match frames::read::<JoinRequest>(&mut receive, limits::JOIN_REQUEST_BYTES_MAX).await {
        Ok(request) => request,
        Err(error) => {
            tracing::info!(node = %node.short(), %address, %error, "invalid join request");
            return;
        }
    };
    let answer = match admit(membership, node, address, request).await {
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
    // Fails only on a stream that is finished already.
    let _ = send.finish();
    // Until it has it all, or is gone.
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
        details.address.set_ip(from.ip());
    }
    // Who is not invited learns nothing of the members.
    membership.invitations.look(&secret, node, wall_ms())?;
    check(membership, node, &details)?;
    let known = membership.clone();
    let redeemed =
        membership.net.tasks.blocking(move || known.invitations.redeem(&secret, node, wall_ms())).await;
    let holder =
        redeemed.map_err(|_| JoinRefusal::Other { reason: "this node is stopping".to_owned() })??;
    open_door(membership);
    registry::admit(membership, node, details.clone()).await.map_err(|error| match error {
        MembershipError::Roster(RosterError::Removed { .. }) => JoinRefusal::Removed,
        error => JoinRefusal::Other { reason: error_chain(&error) },
    })?;
    let secrets = if holder { None } else { membership.observer.secrets() };
    let (facts, services) = (membership.registry.facts_for(node), offered(membership, holder));
    Ok(Welcome { cluster: membership.net.cluster.clone(), details, secrets, facts, services })
}

/// The services, with their definitions for a node that may run them, as far as there is room.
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

/// What would spoil it, before the invitation is used up.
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
    Ok(())
}
