//! Inviting and listing witnesses.

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::time::Duration;

use sustain_proto::NodeId;
use sustain_proto::join::Token;

use super::Cluster;
use crate::error::MembershipError;
use crate::membership::driver::invitations::Invitee;
use crate::membership::witness::is_witness;
use crate::net::forward::IncomingForward;

/// Creates an invitation that lets one witness join within `valid_for`. With an `entry_domain`, it is restricted.
///
/// # Errors
/// As [`Cluster::invite`].
pub async fn invite_witness(
    cluster: &Cluster,
    entry_domain: Option<String>,
    valid_for: Duration,
) -> Result<Token, MembershipError> {
    cluster.invite_as(entry_domain.map_or(Invitee::Witness, Invitee::Entry), valid_for).await
}

/// The members that are witnesses, which may include this node.
#[must_use]
pub fn witnesses(cluster: &Cluster) -> BTreeSet<NodeId> {
    let members = cluster.layers.membership.registry.members().into_iter();
    members.filter(|(_, details)| is_witness(&details.domain)).map(|(node, _)| node).collect()
}

/// Whether a peer is a restricted witness, or no member at all.
#[must_use]
pub fn is_restricted_peer(cluster: &Cluster, peer: NodeId) -> bool {
    super::restriction::applies_to(&cluster.layers.net, peer)
}

/// The host ports to which the sender of a stream is restricted, if it is a restricted witness.
#[must_use]
pub fn granted_ports(incoming: &IncomingForward) -> Option<BTreeSet<NonZeroU16>> {
    incoming.granted_ports.clone()
}
