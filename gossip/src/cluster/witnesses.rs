//! Inviting, listing and restricting the members that lack the cluster's secret.

use std::collections::BTreeSet;
use std::time::Duration;

use sustain_mesh::error::MembershipError;
use sustain_mesh::membership::driver::invitations::Invitee;
use sustain_mesh::membership::driver::registry;
use sustain_mesh::membership::witness::{Ports, Restriction, is_witness};
use sustain_proto::NodeId;
use sustain_proto::join::Token;

use super::Cluster;

impl Cluster {
    /// The members that are witnesses, which may include this node.
    #[must_use]
    pub fn witnesses(&self) -> BTreeSet<NodeId> {
        let members = self.layers.membership.registry.members().into_iter();
        members.filter(|(_, details)| is_witness(&details.domain)).map(|(node, _)| node).collect()
    }

    /// Creates an invitation that lets one witness or storage-only node join within `valid_for`.
    ///
    /// # Errors
    /// As [`Cluster::invite`].
    pub async fn invite_keyless(
        &self,
        restriction: Restriction,
        valid_for: Duration,
    ) -> Result<Token, MembershipError> {
        self.invite_as(Invitee::Keyless(restriction), valid_for).await
    }

    /// What a member, which may be this node, is restricted to. A node that is no member is left with the least.
    #[must_use]
    pub fn restriction(&self, node: NodeId) -> Option<Restriction> {
        if node == self.node_id() {
            return self.layers.membership.registry.restriction(&node);
        }
        super::restriction::of(&self.layers, node)
    }

    /// Permanently restricts a member like one that was invited with these ports. What it has signed stays valid.
    ///
    /// # Errors
    /// Fails if the node is no other member, the ports are too many, or the roster cannot be saved.
    pub async fn restrict(&self, node: NodeId, ports: Ports) -> Result<(), MembershipError> {
        registry::restrict(&self.layers.membership, node, ports).await
    }
}
