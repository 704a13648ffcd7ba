//! The members' failure domains, and what survives the loss of this node's.

use sustain_mesh::membership::driver::health::members_of;
use sustain_mesh::placement::overlay::Members;
use sustain_proto::ServiceName;

use super::Cluster;
use crate::replication::logic::SiteCopies;

impl Cluster {
    /// The members, including this node, with their failure domains.
    #[must_use]
    pub fn domains(&self) -> Members {
        members_of(&self.layers.membership)
    }

    /// What the nodes outside this node's failure domain have of the snapshots of a service that it has published.
    #[must_use]
    pub fn site_copies(&self, service: &ServiceName) -> SiteCopies {
        self.layers.replication.site_copies(service)
    }
}
