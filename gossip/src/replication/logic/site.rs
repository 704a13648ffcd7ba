//! Logic: which of a primary's snapshots survive the loss of its site: all nodes with its failure domain label.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_mesh::placement::overlay::Members;
use sustain_proto::{Held, NodeId, ServiceName, SnapshotId, site_of};

use super::Replicator;
use super::durability::DurabilityTracker;

/// This node's site, and the services that must survive its loss.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Site {
    /// The members with this node's label, dead or alive. Empty if it has none.
    nodes: BTreeSet<NodeId>,
    /// Whether there is a member outside the site, dead or alive.
    has_other: bool,
    services: BTreeSet<ServiceName>,
}

impl Site {
    pub(super) fn contains(&self, node: &NodeId) -> bool {
        self.nodes.contains(node)
    }

    /// Whether only those of a service's snapshots are durable that the nodes outside the site can rebuild.
    pub(super) fn is_required(&self, service: &ServiceName) -> bool {
        self.has_other && !self.nodes.is_empty() && self.services.contains(service)
    }

    fn with_members(&self, me: NodeId, members: &Members) -> Self {
        let own = members.get(&me).map(|label| site_of(label)).filter(|label| !label.is_empty());
        let nodes: BTreeSet<NodeId> =
            members.iter().filter(|(_, label)| Some(site_of(label)) == own).map(|(node, _)| *node).collect();
        Self { has_other: nodes.len() < members.len(), nodes, services: self.services.clone() }
    }
}

/// The entries of one branch that the nodes outside the site can rebuild.
#[derive(Debug, Default)]
pub(super) struct OffSite {
    pub(super) ids: BTreeSet<SnapshotId>,
    pub(super) newest: Option<Held>,
}

/// What the nodes outside this node's site have of the snapshots of a service that it has published.
#[derive(Debug, Clone, Default)]
pub struct SiteCopies {
    is_required: bool,
    /// Greatest term first.
    branches: Vec<Arc<OffSite>>,
}

impl SiteCopies {
    /// Whether a snapshot is durable once it has the required level: it survives the loss of the site, or need not.
    #[must_use]
    pub fn permits(&self, id: &SnapshotId) -> bool {
        !self.is_required || self.branches.iter().any(|branch| branch.ids.contains(id))
    }

    /// The newest snapshot of this node's latest branch that survives the loss of the site.
    #[must_use]
    pub fn newest(&self) -> Option<Held> {
        self.branches.first()?.newest
    }
}

impl Replicator {
    /// Sets whether a service's snapshots must survive the loss of this node's site. The next event applies it.
    pub(crate) fn set_site_durability(&mut self, service: &ServiceName, is_wanted: bool) {
        let services = &mut self.site.services;
        let has_changed = if is_wanted { services.insert(service.clone()) } else { services.remove(service) };
        if has_changed {
            self.trackers.values_mut().for_each(DurabilityTracker::invalidate);
        }
    }

    /// Follows a change of the members or their labels.
    pub(super) fn update_site(&mut self) {
        let site = self.site.with_members(self.me, self.membership.members());
        if std::mem::replace(&mut self.site, site) != self.site {
            self.trackers.values_mut().for_each(DurabilityTracker::invalidate);
        }
    }

    pub(crate) fn site_copies(&self, service: &ServiceName) -> SiteCopies {
        let own = self.trackers.iter().rev().filter(|(branch, _)| branch.service == *service);
        let branches = own.map(|(_, tracker)| tracker.off_site.clone()).collect();
        SiteCopies { is_required: self.site.is_required(service), branches }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_typed_differently_is_the_same_site() {
        let id = |number| NodeId::from_bytes([number; 32]);
        let members = [(id(0), "Attic"), (id(1), " attic ")].map(|(node, label)| (node, label.to_owned()));
        let site = Site::default().with_members(id(0), &members.into());
        assert!(site.contains(&id(1)) && !site.has_other);
    }
}
