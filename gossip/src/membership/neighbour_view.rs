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
        let mut circle = Self { me, degree, hold_off_ms, attendance: MembershipView::default() };
        circle.set_members(members, now_ms);
        circle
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
        let mut circle = NeighbourView::new(node(0), members(count), 4, 60_000, 0);
        for number in 1..count {
            assert!(!circle.changed(node(number), Health::Alive, 10));
        }
        circle
    }

    #[test]
    fn a_short_absence_changes_nothing_and_a_long_one_does_until_it_ends() {
        let mut circle = alive(20);
        let before = circle.neighbours();
        let gone = *before.first().unwrap();
        assert!(!circle.changed(gone, Health::Suspect, 1_000));
        assert!(!circle.changed(gone, Health::Down, 5_000));
        assert!(!circle.changed(gone, Health::Down, 9_000), "it is down since the first time");
        assert!(!circle.tick(64_999, lost));
        assert_eq!(circle.neighbours(), before);
        assert!(circle.tick(65_000, lost));
        assert!(!circle.tick(65_001, lost), "once");
        assert!(!circle.neighbours().contains(&gone));
        assert_eq!(circle.neighbours().len(), before.len());
        assert!(circle.changed(gone, Health::Alive, 70_000), "in again at once");
        assert_eq!(circle.neighbours(), before);
    }

    #[test]
    fn who_comes_back_within_the_hold_off_begins_it_anew() {
        let mut circle = alive(5);
        circle.changed(node(1), Health::Down, 1_000);
        circle.changed(node(1), Health::Alive, 50_000);
        assert!(!circle.tick(61_000, lost));
        circle.changed(node(1), Health::Down, 62_000);
        assert!(!circle.tick(121_999, lost));
        assert!(circle.tick(122_000, lost));
    }

    #[test]
    fn joining_and_removal_count_at_once_and_a_newcomer_that_is_never_heard_leaves() {
        let mut circle = alive(5);
        assert!(circle.set_members(members(6), 1_000));
        assert!(!circle.set_members(members(6), 1_001));
        assert!(circle.attendance.counting().contains_key(&node(5)));
        assert!(circle.tick(61_000, lost));
        assert!(!circle.attendance.counting().contains_key(&node(5)));
        assert!(circle.set_members(members(4), 62_000));
        assert_eq!(circle.neighbours(), (1..4).map(node).collect());
        assert!(!circle.changed(node(4), Health::Alive, 63_000), "no member any more");
    }

    #[test]
    fn who_is_reached_stays_though_nobody_calls_it_alive() {
        let mut circle = alive(5);
        circle.changed(node(1), Health::Down, 1_000);
        assert!(!circle.tick(61_000, |it| *it == node(1)));
        assert!(!circle.tick(120_999, lost), "it was reached until then");
        assert!(circle.tick(121_000, lost));
        assert!(circle.tick(122_000, |it| *it == node(1)), "and is in again");
    }

    /// Nodes that see the same members and failures compute the same overlay.
    #[test]
    fn two_that_see_the_same_are_neighbours_or_not_to_both() {
        let count = 30;
        let circles: Vec<NeighbourView> = (0..count)
            .map(|me| {
                let mut circle = NeighbourView::new(node(me), members(count), 8, 60_000, 0);
                for number in 0..count {
                    let health = if number % 7 == 3 { Health::Down } else { Health::Alive };
                    circle.changed(node(number), health, 1);
                }
                circle.tick(100_000, lost);
                circle
            })
            .collect();
        for (one, circle) in (0..).zip(&circles) {
            for (other, theirs) in (0..).zip(&circles) {
                let are_in = one % 7 != 3 && other % 7 != 3;
                if are_in {
                    let near = circle.neighbours().contains(&node(other));
                    assert_eq!(near, theirs.neighbours().contains(&node(one)));
                }
            }
        }
    }
}
