//! Logic: the members' failure domains, as they concern one service. A node without a label is a site of its own.

use std::collections::BTreeSet;

use sustain_gossip::Members;
use sustain_proto::{NodeId, site_of};

use super::{ConditionBits, Flag};
use crate::service::status::SiteStatus;

#[derive(Debug)]
pub(crate) struct Sites {
    pub(crate) domains: Members,
    /// The service's `site-durability`.
    pub(crate) is_wanted: bool,
}

impl Sites {
    fn domain(&self, node: NodeId) -> Option<&String> {
        self.domains.get(&node).filter(|label| !site_of(label).is_empty())
    }

    /// The members outside the site of a node that has a label.
    pub(crate) fn outside(&self, node: NodeId) -> impl Iterator<Item = &NodeId> {
        let own = self.domain(node);
        self.domains
            .iter()
            .filter(move |(_, label)| own.is_some_and(|own| site_of(own) != site_of(label)))
            .map(|(node, _)| node)
    }

    /// The site of this primary, if durable snapshots must survive its loss.
    pub(crate) fn required(&self, primary: NodeId) -> Option<&String> {
        self.domain(primary).filter(|_| self.is_wanted && self.outside(primary).next().is_some())
    }

    /// Whether a node outside the site is required, and none `helps`.
    pub(crate) fn lacks(&self, primary: NodeId, helps: impl Fn(&NodeId) -> bool) -> bool {
        self.required(primary).is_some() && !self.outside(primary).any(helps)
    }

    /// Whether a reachable node outside the site can store snapshots, or none has to.
    pub(crate) fn has_room(
        &self,
        primary: NodeId,
        reaches: impl Fn(&NodeId) -> bool,
        full: &BTreeSet<NodeId>,
    ) -> bool {
        !self.lacks(primary, |node| reaches(node) && !full.contains(node))
    }

    /// The status that follows from a primary's conditions; none if it has no label.
    pub(crate) fn status(&self, primary: NodeId, conditions: ConditionBits) -> Option<SiteStatus> {
        Some(SiteStatus {
            domain: self.domain(primary)?.clone(),
            is_only_site: self.outside(primary).next().is_none(),
            is_required: self.required(primary).is_some(),
            is_cut_off: conditions.has(Flag::NoOtherSite),
            newest_survives: conditions.has(Flag::NewestOffSite),
            durable_survives: conditions.has(Flag::DurableOffSite),
            surviving_seq: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(node: u8) -> NodeId {
        NodeId::from_bytes([node; 32])
    }

    fn sites(labels: &[&str], is_wanted: bool) -> Sites {
        let domains = labels.iter().zip(0..).map(|(label, node)| (id(node), (*label).to_owned())).collect();
        Sites { domains, is_wanted }
    }

    /// Regression: snapshots waited for another site whose disks were full.
    #[test]
    fn a_full_node_at_another_site_has_no_room() {
        let has_room = |is_wanted, unreachable: u8, full: u8| {
            let sites = sites(&["a", "a", "b", "b"], is_wanted);
            sites.has_room(id(0), |node| *node != id(unreachable), &[id(full)].into())
        };
        assert!(!has_room(true, 2, 3));
        assert!(has_room(true, 1, 3) && has_room(true, 2, 1) && has_room(false, 2, 3));
    }

    #[test]
    fn another_site_is_required_only_if_the_primary_has_a_label_that_some_member_lacks() {
        for (labels, is_wanted, expected) in [
            (["a", "a", "b"], true, Some((true, false))),
            (["a", "a", ""], true, Some((true, false))),
            (["a", "a", "b"], false, Some((false, false))),
            (["a", "a", "a"], true, Some((false, true))),
            (["", "a", "b"], true, None),
        ] {
            let sites = sites(&labels, is_wanted);
            let status = sites.status(id(0), ConditionBits::default());
            assert_eq!(status.map(|it| (it.is_required, it.is_only_site)), expected, "{labels:?}");
            assert_eq!(sites.lacks(id(0), |node| *node == id(1)), expected == Some((true, false)));
            assert!(!sites.lacks(id(0), |node| *node == id(2)));
        }
    }
}
