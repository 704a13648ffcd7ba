//! The pluggable rule that selects the next primary.

use sustain_proto::NodeId;

use crate::handover::target::PRIORITY_FAVOURED;

/// A contender in an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stand {
    /// Its static priority. Higher wins.
    pub priority: u32,
    /// Its id.
    pub node: NodeId,
    /// Number of its newest complete snapshot on the branch to restore, or 0 if it has none.
    pub held_seq: u64,
}

/// Selects the next primary among the contenders. All nodes that see the same contenders must select the same one.
/// The rule does not choose the snapshot.
pub trait ElectionRule: Send + Sync {
    /// The winner, or `None` if there are no contenders.
    fn pick(&self, stands: &[Stand]) -> Option<NodeId>;
}

/// The paper's rule: the highest static priority wins, and the highest node ID breaks ties.
#[derive(Debug, Clone, Copy, Default)]
pub struct StaticPriority;

impl ElectionRule for StaticPriority {
    fn pick(&self, stands: &[Stand]) -> Option<NodeId> {
        stands.iter().max_by_key(|stand| (stand.priority, stand.node)).map(|stand| stand.node)
    }
}

/// Prefers the node with the newest snapshot, which resumes soonest. Ties are broken as in [`StaticPriority`].
#[derive(Debug, Clone, Copy, Default)]
pub struct NewestFirst;

impl ElectionRule for NewestFirst {
    fn pick(&self, stands: &[Stand]) -> Option<NodeId> {
        let is_favoured = |stand: &Stand| stand.priority == PRIORITY_FAVOURED;
        let order = |stand: &&Stand| (is_favoured(stand), stand.held_seq, stand.priority, stand.node);
        stands.iter().max_by_key(order).map(|stand| stand.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greatest_priority_wins_and_the_id_breaks_ties() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let stand = |priority, byte| Stand { priority, node: node(byte), held_seq: 0 };
        assert_eq!(StaticPriority.pick(&[]), None);
        assert_eq!(StaticPriority.pick(&[stand(1, 9), stand(2, 1)]), Some(node(1)));
        assert_eq!(StaticPriority.pick(&[stand(2, 9), stand(2, 1)]), Some(node(9)));
        let holds = |held_seq, stand: Stand| Stand { held_seq, ..stand };
        let stands = [holds(7, stand(1, 1)), holds(6, stand(2, 2)), holds(7, stand(1, 3))];
        assert_eq!(StaticPriority.pick(&stands), Some(node(2)));
        assert_eq!(NewestFirst.pick(&stands), Some(node(3)));
        let chosen = holds(0, stand(PRIORITY_FAVOURED, 4));
        assert_eq!(NewestFirst.pick(&[stands[0], chosen]), Some(node(4)), "the handover target wins");
        assert_eq!(NewestFirst.pick(&[]), None);
    }
}
