//! Logic: which of a log's voters could be relied on if another were lost.

use std::collections::BTreeMap;

use sustain_log::VoterStatus;
use sustain_proto::NodeId;

use crate::limits::{OUTPUT_LATE_MS, VOTER_OBSTACLE_HELD_MS};

/// What keeps a voter from following the log.
#[derive(Debug)]
struct Obstacle {
    what: String,
    since_ms: u64,
    seen_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct VoterHealth {
    voters: usize,
    obstacles: BTreeMap<NodeId, Obstacle>,
}

impl VoterHealth {
    /// Takes the leader's report. `disk_trouble` tells what a node has reported of its own disk, which a voter of a
    /// quiet log would not show otherwise.
    pub(super) fn update(
        &mut self,
        now_ms: u64,
        voters: &[VoterStatus],
        disk_trouble: impl Fn(NodeId) -> Option<String>,
    ) {
        self.voters = voters.len();
        self.obstacles.retain(|node, obstacle| {
            now_ms < obstacle.seen_ms + VOTER_OBSTACLE_HELD_MS
                && voters.iter().any(|voter| voter.node == *node)
        });
        for voter in voters {
            let Some(what) = disk_trouble(voter.node).or_else(|| voter.obstacle.clone()) else { continue };
            let since_ms = self.obstacles.get(&voter.node).map_or(now_ms, |obstacle| obstacle.since_ms);
            self.obstacles.insert(voter.node, Obstacle { what, since_ms, seen_ms: now_ms });
        }
    }

    pub(super) fn has_obstacle(&self, node: &NodeId) -> bool {
        self.obstacles.contains_key(node)
    }

    /// How many voters can be lost while a healthy majority remains.
    pub(super) fn spare(&self) -> usize {
        (self.voters - self.obstacles.len()).saturating_sub(self.voters / 2 + 1)
    }

    /// The obstacles that have lasted too long to be part of a normal start.
    pub(super) fn lasting(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let lasting = self.obstacles.iter().filter(|(_, it)| it.seen_ms >= it.since_ms + OUTPUT_LATE_MS);
        lasting.map(|(node, obstacle)| (*node, obstacle.what.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_is_no_spare_while_it_is_late_or_reports_its_disk() {
        let node = |number| NodeId::from_bytes([number; 32]);
        let voters = |late| {
            [0, 1, 2].map(|number| VoterStatus {
                node: node(number),
                index: 1,
                obstacle: (Some(number) == late).then(|| "late".to_owned()),
                is_lost: false,
            })
        };
        let mut health = VoterHealth::default();
        health.update(0, &voters(Some(2)), |_| None);
        health.update(1_000, &voters(None), |_| None);
        assert_eq!((health.spare(), health.lasting().count()), (0, 0));
        health.update(VOTER_OBSTACLE_HELD_MS, &voters(None), |_| None);
        assert_eq!(health.spare(), 1);
        for now_ms in [5_000, 6_000, 7_000] {
            health.update(now_ms, &voters(None), |voter| (voter == node(1)).then(|| "full".to_owned()));
        }
        assert_eq!((health.spare(), health.lasting().collect()), (0, vec![(node(1), "full")]));
    }
}
