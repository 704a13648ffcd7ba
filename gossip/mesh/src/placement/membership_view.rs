//! Logic: the members that form the overlay. A dead member stays in it for a hold-off period, so that a restart or a
//! short partition moves no data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::NodeId;

use crate::placement::overlay::{Members, Overlay};

/// The maximum number of cached overlays.
const OVERLAYS_MAX: usize = 64;

/// The known members and their liveness.
#[derive(Debug, Clone, Default)]
pub struct MembershipView {
    labels: Members,
    dead: BTreeMap<NodeId, u64>,
    /// Dead members that are still in the overlay, by time of death.
    holding_off: BTreeSet<(u64, NodeId)>,
    counting: Members,
    has_changed: bool,
}

impl MembershipView {
    /// Marks a member as alive. Returns whether anything changed.
    pub fn alive(&mut self, node: NodeId, label: &str) -> bool {
        let since_ms = self.dead.remove(&node);
        let was_dead = since_ms.is_some_and(|since_ms| {
            self.holding_off.remove(&(since_ms, node));
            true
        });
        let is_same = self.labels.get(&node).is_some_and(|old| old == label);
        if !is_same {
            self.labels.insert(node, label.to_owned());
        }
        if self.counting.get(&node).is_none_or(|old| old != label) {
            self.counting.insert(node, label.to_owned());
            self.has_changed = true;
        }
        was_dead || !is_same
    }

    /// Marks a member as dead. Returns whether anything changed.
    pub fn dead(&mut self, now_ms: u64, node: &NodeId) -> bool {
        let has_died = self.labels.contains_key(node) && !self.dead.contains_key(node);
        if has_died {
            self.dead.insert(*node, now_ms);
            self.holding_off.insert((now_ms, *node));
        }
        has_died
    }

    /// Removes a member permanently.
    pub fn removed(&mut self, node: &NodeId) {
        self.labels.remove(node);
        if let Some(since_ms) = self.dead.remove(node) {
            self.holding_off.remove(&(since_ms, *node));
        }
        self.has_changed |= self.counting.remove(node).is_some();
    }

    /// Whether a member is alive.
    #[must_use]
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.labels.contains_key(node) && !self.dead.contains_key(node)
    }

    /// All members and their failure domain labels.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.labels
    }

    /// The dead members.
    pub fn all_dead(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.dead.keys().copied()
    }

    /// The live members.
    pub fn all_alive(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.labels.keys().filter(|node| !self.dead.contains_key(*node)).copied()
    }

    /// Removes from the overlay the members that have been dead for `hold_off_ms`. Returns whether the overlay's
    /// members have changed since the last call.
    pub fn count(&mut self, now_ms: u64, hold_off_ms: u64) -> bool {
        while let Some((since_ms, node)) = self.holding_off.first().copied() {
            if now_ms < since_ms.saturating_add(hold_off_ms) {
                break;
            }
            self.holding_off.pop_first();
            self.has_changed |= self.counting.remove(&node).is_some();
        }
        std::mem::take(&mut self.has_changed)
    }

    /// The time at which the next hold-off ends.
    #[must_use]
    pub fn next_ms(&self, hold_off_ms: u64) -> Option<u64> {
        self.holding_off.first().map(|(since_ms, _)| since_ms.saturating_add(hold_off_ms))
    }

    /// The overlay's members and their labels.
    #[must_use]
    pub fn counting(&self) -> &Members {
        &self.counting
    }
}

/// A membership, a degree, and their overlay.
type CacheEntry = (Members, usize, Arc<Overlay>);

/// A cache of overlays by membership. An overlay depends only on its members and degree, so the nodes of one process
/// can share it.
#[derive(Debug, Clone, Default)]
pub struct OverlayCache {
    entries: Arc<Mutex<Vec<CacheEntry>>>,
}

impl OverlayCache {
    /// The overlay of these members.
    #[must_use]
    pub fn get(&self, members: &Members, degree: usize) -> Arc<Overlay> {
        let mut entries = self.entries.lock();
        let is_match = |(of, at, _): &&CacheEntry| *at == degree && of == members;
        if let Some((_, _, overlay)) = entries.iter().rev().find(is_match) {
            return Arc::clone(overlay);
        }
        if entries.len() >= OVERLAYS_MAX {
            entries.drain(..OVERLAYS_MAX / 2);
        }
        let overlay = Arc::new(Overlay::new(members, degree));
        entries.push((members.clone(), degree, Arc::clone(&overlay)));
        overlay
    }
}
