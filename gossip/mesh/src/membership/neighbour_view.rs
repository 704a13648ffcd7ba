//! Logic: selects the members that form the overlay.
//!
//! The overlay includes every member except those that have been down for longer than the hold-off, so that a short
//! outage moves no data. A returning member is included again immediately.

use std::collections::BTreeSet;

use sustain_proto::NodeId;

use super::swim::Health;
use crate::placement::membership_view::MembershipView;
use crate::placement::overlay::{Members, Overlay};

/// One node's view of the overlay. Times are milliseconds on any monotonic clock.
#[derive(Debug, Clone)]
pub struct NeighbourView {
    me: NodeId,
    degree: usize,
    hold_off_ms: u64,
    attendance: MembershipView,
}

impl NeighbourView {
    /// Creates a view of all members, including this node. A member that is never heard from leaves the overlay after
    /// the hold-off.
    #[must_use]
    pub fn new(me: NodeId, members: Members, degree: usize, hold_off_ms: u64, now_ms: u64) -> Self {
        let mut view = Self { me, degree, hold_off_ms, attendance: MembershipView::default() };
        view.set_members(members, now_ms);
        view
    }

    /// Replaces the set of members. Returns true if the overlay changed.
    pub fn set_members(&mut self, members: Members, now_ms: u64) -> bool {
        let before = self.attendance.members().clone();
        before
            .keys()
            .filter(|node| !members.contains_key(*node))
            .for_each(|node| self.attendance.removed(node));
        for (node, domain) in members.iter().filter(|(node, domain)| before.get(*node) != Some(*domain)) {
            let is_heard = *node == self.me || self.attendance.is_alive(node);
            self.attendance.alive(*node, domain);
            if !is_heard {
                self.attendance.dead(now_ms, node);
            }
        }
        self.attendance.count(now_ms, self.hold_off_ms)
    }

    /// Records a change in a member's health. Returns true if the overlay changed.
    pub fn changed(&mut self, node: NodeId, health: Health, now_ms: u64) -> bool {
        match health {
            Health::Down if node != self.me => _ = self.attendance.dead(now_ms, &node),
            Health::Down => {}
            Health::Alive | Health::Suspect => self.is_here(node),
        }
        self.attendance.count(now_ms, self.hold_off_ms)
    }

    fn is_here(&mut self, node: NodeId) {
        if let Some(domain) = self.attendance.members().get(&node).cloned() {
            self.attendance.alive(node, &domain);
        }
    }

    /// Advances time. Returns true if the overlay changed. A reachable node stays in the overlay even if SWIM reports
    /// it down, because it may run a version without SWIM.
    pub fn tick(&mut self, now_ms: u64, is_reachable: impl Fn(&NodeId) -> bool) -> bool {
        let reached: Vec<NodeId> = self.attendance.all_dead().filter(is_reachable).collect();
        for node in reached {
            self.is_here(node);
            self.attendance.dead(now_ms, &node);
        }
        self.attendance.count(now_ms, self.hold_off_ms)
    }

    /// This node's neighbours.
    #[must_use]
    pub fn neighbours(&self) -> BTreeSet<NodeId> {
        Overlay::new(self.attendance.counting(), self.degree).near(&self.me).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes(*blake3::hash(&[number]).as_bytes())
    }

    fn members(count: u8) -> Members {
        (0..count).map(|number| (node(number), String::new())).collect()
    }

    /// Reports every node as unreachable.
    fn lost(_: &NodeId) -> bool {
        false
    }

    fn alive(count: u8) -> NeighbourView {
        let mut view = NeighbourView::new(node(0), members(count), 4, 60_000, 0);
        for number in 1..count {
            assert!(!view.changed(node(number), Health::Alive, 10));
        }
        view
    }

    #[test]
    fn only_a_long_outage_removes_a_node_from_the_overlay() {
        let mut view = alive(20);
        let before = view.neighbours();
        let gone = *before.first().unwrap();
        assert!(!view.changed(gone, Health::Suspect, 1_000));
        assert!(!view.changed(gone, Health::Down, 5_000));
        assert!(!view.changed(gone, Health::Down, 9_000), "the hold-off runs from the first report");
        assert!(!view.tick(64_999, lost));
        assert_eq!(view.neighbours(), before);
        assert!(view.tick(65_000, lost));
        assert!(!view.tick(65_001, lost), "the change is reported once");
        assert!(!view.neighbours().contains(&gone));
        assert_eq!(view.neighbours().len(), before.len());
        assert!(view.changed(gone, Health::Alive, 70_000), "a returning node is included immediately");
        assert_eq!(view.neighbours(), before);
    }

    #[test]
    fn returning_within_the_hold_off_restarts_it() {
        let mut view = alive(5);
        view.changed(node(1), Health::Down, 1_000);
        view.changed(node(1), Health::Alive, 50_000);
        assert!(!view.tick(61_000, lost));
        view.changed(node(1), Health::Down, 62_000);
        assert!(!view.tick(121_999, lost));
        assert!(view.tick(122_000, lost));
    }

    #[test]
    fn joins_and_removals_apply_at_once_and_a_silent_newcomer_expires() {
        let mut view = alive(5);
        assert!(view.set_members(members(6), 1_000));
        assert!(!view.set_members(members(6), 1_001));
        assert!(view.attendance.counting().contains_key(&node(5)));
        assert!(view.tick(61_000, lost));
        assert!(!view.attendance.counting().contains_key(&node(5)));
        assert!(view.set_members(members(4), 62_000));
        assert_eq!(view.neighbours(), (1..4).map(node).collect());
        assert!(!view.changed(node(4), Health::Alive, 63_000), "the node is no longer a member");
    }

    #[test]
    fn a_reachable_node_stays_although_swim_reports_it_down() {
        let mut view = alive(5);
        view.changed(node(1), Health::Down, 1_000);
        assert!(!view.tick(61_000, |it| *it == node(1)));
        assert!(!view.tick(120_999, lost), "the hold-off restarts when the node was last reachable");
        assert!(view.tick(121_000, lost));
        assert!(view.tick(122_000, |it| *it == node(1)), "a reachable node is included again");
    }

    /// Nodes that see the same members and failures compute the same overlay.
    #[test]
    fn nodes_with_the_same_view_agree_on_being_neighbours() {
        let count = 30;
        let views: Vec<NeighbourView> = (0..count)
            .map(|me| {
                let mut view = NeighbourView::new(node(me), members(count), 8, 60_000, 0);
                for number in 0..count {
                    let health = if number % 7 == 3 { Health::Down } else { Health::Alive };
                    view.changed(node(number), health, 1);
                }
                view.tick(100_000, lost);
                view
            })
            .collect();
        for (one, view) in (0..).zip(&views) {
            for (other, theirs) in (0..).zip(&views) {
                let are_in = one % 7 != 3 && other % 7 != 3;
                if are_in {
                    let near = view.neighbours().contains(&node(other));
                    assert_eq!(near, theirs.neighbours().contains(&node(one)));
                }
            }
        }
    }
}
