//! Inviting and listing witnesses.

use std::collections::BTreeSet;
use std::time::Duration;

use sustain_proto::NodeId;
use sustain_proto::join::Token;

use super::Cluster;
use crate::error::MembershipError;
use crate::membership::driver::invitations::Invitee;
use crate::membership::witness::is_witness;

/// Creates an invitation that lets one witness join within `valid_for`.
///
/// # Errors
/// As [`Cluster::invite`].
pub async fn invite_witness(cluster: &Cluster, valid_for: Duration) -> Result<Token, MembershipError> {
    cluster.invite_as(Invitee::Witness, valid_for).await
}

/// The members that are witnesses, which may include this node.
#[must_use]
pub fn witnesses(cluster: &Cluster) -> BTreeSet<NodeId> {
    let members = cluster.layers.membership.registry.members().into_iter();
    members.filter(|(_, details)| is_witness(&details.domain)).map(|(node, _)| node).collect()
}
