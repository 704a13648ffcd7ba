//! Chooses the snapshot to restore, and the nodes that may restore it, after failures: the newest snapshot that is
//! not known to fail on every node that could run it.

use std::collections::BTreeSet;

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Lineage, SnapshotId, Term, limits};

use crate::limits::{FAILED_TRIES_MIN, FAILED_TRIES_UNHEARD_MIN};
use crate::{Stand, newest_of_lineage};

/// A node that could run the service.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) stand: Stand,
    /// Whether it is a contender now. A node that has just failed backs off.
    pub(crate) eligible: bool,
    /// The snapshots known to have failed there, with their failure counts.
    pub(crate) failed: Vec<(SnapshotId, u32)>,
}

impl Candidate {
    fn tries(&self, snapshot: SnapshotId) -> u32 {
        self.failed.iter().find(|(id, _)| *id == snapshot).map_or(0, |(_, tries)| *tries)
    }
}

/// The inputs of an election's decision.
pub(crate) struct Inputs<'a> {
    pub(crate) known: &'a [SnapshotSummary],
    pub(crate) lineage: &'a Lineage,
    pub(crate) lost: Option<Term>,
    pub(crate) candidates: &'a [Candidate],
    /// Whether a reachable node sent no ballot. It may not have tried the snapshot.
    pub(crate) unheard: bool,
}

/// The result of the decision.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) snapshot: SnapshotSummary,
    /// Newer snapshots that failed everywhere, newest first.
    pub(crate) passed_over: Vec<SnapshotSummary>,
    /// The nodes that may restore it now. Empty while all that have not tried it are backing off.
    pub(crate) stands: Vec<Stand>,
}

impl Inputs<'_> {
    /// Chooses the newest snapshot that may work. `None` if there is nothing to restore.
    pub(crate) fn choose(&self) -> Option<Choice> {
        // Use all known snapshots, so that skipping one cannot change which lineage is followed.
        let head = self.lost.or_else(|| self.known.iter().map(|summary| summary.term).max());
        let take_newest = |remaining: &mut Vec<SnapshotSummary>| {
            let newest = newest_of_lineage(remaining, self.lineage, head)?;
            remaining.retain(|summary| summary.id != newest.id);
            Some(newest)
        };
        let mut remaining = self.known.to_vec();
        let mut passed_over = Vec::new();
        let mut snapshot = take_newest(&mut remaining)?;
        while self.failed_everywhere(snapshot.id) {
            let mut older = None;
            for _ in 0..self.steps_back(&snapshot) {
                let Some(next) = take_newest(&mut remaining) else { break };
                older = Some(next);
            }
            // The last remaining snapshot is retried indefinitely.
            let Some(older) = older.or_else(|| self.untried()) else { break };
            passed_over.push(std::mem::replace(&mut snapshot, older));
        }
        let stands = self.stands_for(snapshot.id);
        Some(Choice { snapshot, passed_over, stands })
    }

    /// The number of snapshots to step back. A hung service may have been saved many times, so the step doubles after
    /// each failure.
    fn steps_back(&self, failed: &SnapshotSummary) -> usize {
        let newer = self.known.iter().filter(|summary| summary.seq >= failed.seq);
        let all: BTreeSet<SnapshotId> = newer.map(|summary| summary.id).collect();
        let steps = all.iter().filter(|id| self.failed_everywhere(**id)).count();
        1_usize.checked_shl(u32::try_from(steps.saturating_sub(1)).unwrap_or(u32::MAX)).unwrap_or(usize::MAX)
    }

    /// The newest snapshot of any branch that has not failed. A long step may have skipped it.
    fn untried(&self) -> Option<SnapshotSummary> {
        let remaining =
            self.known.iter().filter(|summary| summary.whole && !self.failed_everywhere(summary.id));
        remaining.max_by_key(|summary| (summary.seq, summary.durable, summary.id)).copied()
    }

    /// The eligible nodes on which the snapshot has not failed, or all eligible nodes once it has failed on each.
    fn stands_for(&self, snapshot: SnapshotId) -> Vec<Stand> {
        let all_failed = self.candidates.iter().all(|candidate| candidate.tries(snapshot) > 0);
        let may =
            |candidate: &&Candidate| candidate.eligible && (all_failed || candidate.tries(snapshot) == 0);
        self.candidates.iter().filter(may).map(|candidate| candidate.stand).collect()
    }

    /// Whether to skip a snapshot. It is not skipped while a node has not tried it, after a single failure, or when
    /// so many snapshots have failed that they are unlikely to be the cause.
    fn failed_everywhere(&self, snapshot: SnapshotId) -> bool {
        let mut tries = 0_u32;
        for candidate in self.candidates {
            match candidate.tries(snapshot) {
                0 => return false,
                here => tries = tries.saturating_add(here),
            }
        }
        let needed = if self.unheard { FAILED_TRIES_UNHEARD_MIN } else { FAILED_TRIES_MIN };
        let all = self.candidates.iter().flat_map(|candidate| &candidate.failed);
        let different: BTreeSet<_> = all.map(|(id, _)| id).collect();
        tries >= needed && different.len() < limits::CONTROL_FAILED_MAX
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::NodeId;

    use super::*;

    fn snapshot(seq: u8) -> SnapshotSummary {
        let term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };
        let id = SnapshotId::from_bytes([seq; 32]);
        SnapshotSummary { id, term, origin: None, seq: seq.into(), durable: true, whole: true }
    }

    fn candidate(node: u8, eligible: bool, failed: &[(u8, u32)]) -> Candidate {
        let failed = failed.iter().map(|(seq, tries)| (SnapshotId::from_bytes([*seq; 32]), *tries)).collect();
        let stand = Stand { priority: 1, node: NodeId::from_bytes([node; 32]), held_seq: 0 };
        Candidate { stand, eligible, failed }
    }

    /// Returns the chosen snapshot, the skipped ones, and the contenders.
    fn choose(candidates: &[Candidate], unheard: bool) -> (u64, Vec<u64>, Vec<u8>) {
        let known: Vec<_> = (1..=20).map(snapshot).collect();
        let lineage = Lineage::default();
        let inputs = Inputs { known: &known, lineage: &lineage, lost: None, candidates, unheard };
        let choice = inputs.choose().unwrap();
        let passed_over = choice.passed_over.iter().map(|summary| summary.seq).collect();
        let nodes = choice.stands.iter().map(|stand| stand.node.as_bytes()[0]).collect();
        (choice.snapshot.seq, passed_over, nodes)
    }

    #[test]
    fn a_snapshot_that_failed_on_one_node_is_left_to_the_others() {
        let failed = candidate(1, true, &[(20, 1)]);
        assert_eq!(choose(&[failed, candidate(2, true, &[])], false), (20, vec![], vec![2]));
        // This holds however often it failed there, and even if the other node is backing off for another reason.
        let failed = candidate(1, true, &[(20, 9)]);
        assert_eq!(choose(&[failed, candidate(2, false, &[])], false), (20, vec![], vec![]));
    }

    #[test]
    fn a_snapshot_that_failed_on_every_node_is_skipped() {
        let candidates = [candidate(1, true, &[(20, 1), (19, 1)]), candidate(2, false, &[(20, 1)])];
        assert_eq!(choose(&candidates, false), (19, vec![20], vec![]));
        let candidates = [candidate(1, true, &[(20, 1)]), candidate(2, true, &[(20, 1)])];
        assert_eq!(choose(&candidates, false), (19, vec![20], vec![1, 2]));
        // A third, reachable node sent no ballot, and may not have tried.
        assert_eq!(choose(&candidates, true), (20, vec![], vec![1, 2]));
    }

    #[test]
    fn a_lone_node_tries_twice() {
        assert_eq!(choose(&[candidate(1, true, &[(20, 1)])], false), (20, vec![], vec![1]));
        assert_eq!(choose(&[candidate(1, true, &[(20, 2)])], false), (19, vec![20], vec![1]));
    }

    /// The service hung for a minute and was saved throughout.
    #[test]
    fn steps_back_double_and_skipped_snapshots_are_tried_last() {
        let failed = |seqs: &[u8]| seqs.iter().map(|seq| (*seq, 2)).collect::<Vec<_>>();
        let chosen = |seqs: &[u8]| choose(&[candidate(1, true, &failed(seqs))], false).0;
        assert_eq!(chosen(&[20, 19]), 17);
        assert_eq!(chosen(&[20, 19, 17]), 13);
        assert_eq!(chosen(&[20, 19, 17, 13, 5]), 1, "the oldest");
        assert_eq!(chosen(&[20, 19, 17, 13, 5, 1]), 18);
    }

    /// If everything fails, the snapshots are not the cause: a broken QEMU must not roll the service back to its
    /// start.
    #[test]
    fn so_many_failures_are_no_longer_blamed_on_the_snapshots() {
        let failed: Vec<_> = (5..=20).rev().map(|seq| (seq, 2)).collect();
        assert_eq!(failed.len(), limits::CONTROL_FAILED_MAX);
        assert_eq!(choose(&[candidate(1, true, &failed[..15])], false).0, 1);
        assert_eq!(choose(&[candidate(1, true, &failed)], false), (20, vec![], vec![1]));
    }

    #[test]
    fn the_last_snapshot_is_retried_indefinitely() {
        let (known, lineage) = ([snapshot(1)], Lineage::default());
        let candidates = [candidate(1, true, &[(1, 5)])];
        let inputs =
            Inputs { known: &known, lineage: &lineage, lost: None, candidates: &candidates, unheard: false };
        let choice = inputs.choose().unwrap();
        assert_eq!((choice.snapshot.seq, choice.stands.len()), (1, 1));
        assert!(choice.passed_over.is_empty());
    }
}
