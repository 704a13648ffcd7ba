//! Decides when a branch without traffic is pruned.

use std::collections::BTreeMap;

use sustain_proto::Held;

/// A branch without traffic may still have work that no client was told of. The newest few are kept for a day, during
/// which `snapctl resolve` can return to them.
const BRANCHES_KEPT: usize = 2;
const KEPT_MS: u64 = 24 * 60 * 60 * 1_000;

/// The time since which this node has known each idle branch, on its monotonic clock. The dates of snapshots are no
/// evidence, because a wall clock may be wrong, and a branch may have been on a node that was off.
#[derive(Debug, Default)]
pub struct IdleBranches(BTreeMap<Held, u64>);

impl IdleBranches {
    /// Takes the heads of all idle branches, and returns those that are no longer kept.
    pub fn expired(&mut self, now_ms: u64, heads: impl Iterator<Item = Held>) -> Vec<Held> {
        self.0 = heads.map(|head| (head, self.0.get(&head).copied().unwrap_or(now_ms))).collect();
        let mut expired = Vec::new();
        for (newer, (head, since_ms)) in self.0.iter().rev().enumerate() {
            if newer >= BRANCHES_KEPT || now_ms.saturating_sub(*since_ms) >= KEPT_MS {
                expired.push(*head);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, Term};

    use super::*;

    #[test]
    fn the_branches_of_the_last_two_terms_stay_for_a_day_after_they_appear() {
        let head =
            |counter| Held { term: Term { counter, node: NodeId::from_bytes([1; 32]), nonce: 0 }, seq: 1 };
        let mut idle = IdleBranches::default();
        assert_eq!(idle.expired(5 * KEPT_MS, [2, 1].map(head).into_iter()), []);
        assert_eq!(idle.expired(6 * KEPT_MS - 1, [2, 1, 3].map(head).into_iter()), [head(1)]);
        assert_eq!(idle.expired(6 * KEPT_MS, [2, 3].map(head).into_iter()), [head(2)]);
    }
}
