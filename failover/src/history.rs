//! Selects the snapshot to restore: the newest restorable one in the failed primary's lineage.

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Lineage, SnapshotId, Term};

/// The newest snapshot that a reachable node has completely, among the lost term's snapshots and their ancestors.
///
/// `known` lists the snapshots of all reachable nodes, and `learnt` holds the term records from heartbeats. If no
/// primary was ever heard (`lost` is `None`, as after a restart of the entire cluster), the lineage is that of the
/// greatest term with a known snapshot. Among snapshots with the same number (a rebase keeps it), a durable one is
/// preferred, then the greatest ID, so that all nodes make the same choice.
#[must_use]
pub fn newest_of_lineage(
    known: &[SnapshotSummary],
    learnt: &Lineage,
    lost: Option<Term>,
) -> Option<SnapshotSummary> {
    let mut lineage = learnt.clone();
    for summary in known {
        lineage.learn_term(summary.term, summary.origin);
    }
    let head = lost.or_else(|| known.iter().map(|summary| summary.term).max())?;
    let newest = |of: Term| {
        known
            .iter()
            .filter(|summary| summary.whole && lineage.contains(&of, u64::MAX, &summary.term, summary.seq))
            .max_by_key(|summary| (summary.seq, summary.durable, summary.id))
            .copied()
    };
    // A term record can be missing if its primary died before any of its snapshots or heartbeats arrived here. Its
    // counter still shows that it followed the greatest known term.
    newest(head).or_else(|| newest(known.iter().map(|summary| summary.term).max()?))
}

/// The unmarked snapshots whose writes are durable when the primary of `branch` reports one as durable: that snapshot
/// and all of its ancestors. Replicas may have skipped an ancestor, so it is not necessarily durable itself.
///
/// Of several snapshots with its number (a rebase keeps it), only the named one is included.
#[must_use]
pub fn implied_durable(
    known: &[SnapshotSummary],
    learnt: &Lineage,
    branch: &Term,
    (named, named_seq): (SnapshotId, u64),
) -> Vec<SnapshotId> {
    let mut lineage = learnt.clone();
    for summary in known {
        lineage.learn_term(summary.term, summary.origin);
    }
    let implied = |summary: &&SnapshotSummary| {
        let before =
            summary.seq < named_seq && lineage.contains(branch, named_seq, &summary.term, summary.seq);
        !summary.durable && (before || summary.id == named)
    };
    known.iter().filter(implied).map(|summary| summary.id).collect()
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, TermOrigin};

    use super::*;

    fn term(counter: u64, node: u8) -> Term {
        Term { counter, node: NodeId::from_bytes([node; 32]), nonce: 0 }
    }

    fn summary(term: Term, origin: Option<TermOrigin>, seq: u64, whole: bool) -> SnapshotSummary {
        let mut id = [0; 32];
        id[0] = u8::try_from(term.counter).unwrap();
        id[1] = u8::try_from(seq).unwrap();
        id[2] = term.node.as_bytes()[0];
        SnapshotSummary { id: SnapshotId::from_bytes(id), term, origin, seq, durable: false, whole }
    }

    #[test]
    fn a_snapshot_of_another_branch_is_never_restored_however_new() {
        let (first, ours, other) = (term(1, 1), term(2, 2), term(2, 3));
        let origin = |seq| Some(TermOrigin { parent: first, seq });
        let known = [
            summary(first, None, 4, true),
            summary(ours, origin(4), 5, true),
            summary(other, origin(3), 9, true),
        ];
        let chosen = newest_of_lineage(&known, &Lineage::default(), Some(ours)).unwrap();
        assert_eq!((chosen.term, chosen.seq), (ours, 5));
    }

    /// Regression: only the snapshots that a heartbeat happened to name were marked.
    #[test]
    fn ancestors_of_a_durable_snapshot_are_durable() {
        let (first, second) = (term(1, 1), term(2, 2));
        let origin = Some(TermOrigin { parent: first, seq: 3 });
        let known = [
            summary(first, None, 2, true),
            summary(first, None, 3, true),
            // After the fork, so not on the branch.
            summary(first, None, 4, true),
            summary(second, origin, 4, true),
            summary(second, origin, 5, true),
            // The newest, and another with the number of the named one.
            summary(second, origin, 6, true),
            summary(term(3, 2), None, 5, true),
        ];
        let named = (known[4].id, 5);
        let implied = implied_durable(&known, &Lineage::default(), &second, named);
        assert_eq!(implied, [0, 1, 3, 4].map(|at: usize| known[at].id));
        let marked = known.map(|summary| SnapshotSummary { durable: true, ..summary });
        assert_eq!(implied_durable(&marked, &Lineage::default(), &second, named), Vec::new());
        // A new primary without snapshots names one of its predecessor's.
        let named = (known[0].id, 2);
        assert_eq!(implied_durable(&known[..2], &Lineage::default(), &second, named), [known[0].id]);
    }

    #[test]
    fn past_the_fork_the_old_term_no_longer_counts() {
        let (first, second) = (term(1, 1), term(2, 2));
        let mut learnt = Lineage::default();
        learnt.learn_term(second, Some(TermOrigin { parent: first, seq: 3 }));
        let known = [summary(first, None, 3, true), summary(first, None, 6, true)];
        // The second primary restored number 3, served, and died before its first snapshot. The first primary's
        // snapshots after number 3 are on another branch.
        assert_eq!(newest_of_lineage(&known, &learnt, Some(second)).unwrap().seq, 3);
    }

    #[test]
    fn incomplete_snapshots_are_skipped() {
        let first = term(1, 1);
        let known = [summary(first, None, 3, true), summary(first, None, 4, false)];
        assert_eq!(newest_of_lineage(&known, &Lineage::default(), Some(first)).unwrap().seq, 3);
        assert_eq!(newest_of_lineage(&known[1..], &Lineage::default(), Some(first)), None);
    }

    #[test]
    fn after_a_restart_of_everything_the_greatest_term_leads() {
        let (first, second) = (term(1, 1), term(2, 2));
        let origin = Some(TermOrigin { parent: first, seq: 3 });
        let known = [summary(first, None, 8, true), summary(second, origin, 4, true)];
        assert_eq!(newest_of_lineage(&known, &Lineage::default(), None).unwrap().seq, 4);
    }
}
