//! The durability that a new primary may report: the newest previously durable snapshot and its current level.

use std::collections::BTreeMap;

use sustain_proto::wire::{Ballot, Heartbeat, SnapshotSummary};
use sustain_proto::{NodeId, SnapshotId, TermOrigin};

use super::machine::Machine;
use super::state::Leadership;

impl Machine {
    /// The initial watermark of a term. The restored snapshot may be newer than the newest durable one, and is not
    /// reported durable until enough other nodes have it.
    pub(crate) fn first_watermark(
        &self,
        leadership: &Leadership,
        ballots: &BTreeMap<NodeId, Ballot>,
    ) -> Heartbeat {
        let durable = leadership.origin.and_then(|origin| self.durable_up_to(&origin, ballots));
        let level = leadership.origin.zip(durable).map_or(0, |(origin, (_, seq))| {
            let holders = ballots.values().filter(|ballot| self.holds(ballot, &origin, seq)).count();
            u32::try_from(holders.saturating_sub(1)).unwrap_or(u32::MAX)
        });
        Heartbeat {
            service: self.config.service.clone(),
            term: leadership.term,
            origin: leadership.origin,
            running_seq: leadership.begun_seq(),
            durable,
            level,
        }
    }

    /// The newest snapshot known to be durable on the branch that ends at `end`.
    fn durable_up_to(
        &self,
        end: &TermOrigin,
        ballots: &BTreeMap<NodeId, Ballot>,
    ) -> Option<(SnapshotId, u64)> {
        let voted = ballots.values().flat_map(|ballot| ballot.snapshots.iter());
        let marked = self.known.iter().chain(voted).filter(|summary| summary.durable);
        let marked = marked.filter(|summary| self.is_before(summary, end));
        let marked = marked.map(|summary| (summary.seq, summary.id)).max();
        let heard = self.watermark.as_ref().and_then(|mark| {
            let (id, seq) = mark.durable?;
            // The branch continues from the primary that reported it, or from an ancestor.
            let ours = self.lineage.contains(&end.parent, end.seq, &mark.term, seq)
                || self.lineage.contains(&mark.term, u64::MAX, &end.parent, end.seq);
            (ours && seq <= end.seq).then_some((seq, id))
        });
        marked.max(heard).map(|(seq, id)| (id, seq))
    }

    fn is_before(&self, summary: &SnapshotSummary, end: &TermOrigin) -> bool {
        self.lineage.contains(&end.parent, end.seq, &summary.term, summary.seq)
    }

    /// Whether a voter has snapshot `seq` or a newer one of the branch that ends at `end`.
    fn holds(&self, ballot: &Ballot, end: &TermOrigin, seq: u64) -> bool {
        let mut whole = ballot.snapshots.iter().filter(|summary| summary.whole && summary.seq >= seq);
        whole.any(|summary| self.is_before(summary, end))
    }

    /// Caps the durability level by the number of reachable nodes.
    pub(crate) fn bound_level(&mut self) {
        let most = u32::try_from(self.reachable_stores().saturating_sub(1)).unwrap_or(u32::MAX);
        if let (Some(_), Some(mark)) = (self.state.reign(), &mut self.watermark) {
            mark.level = mark.level.min(most);
        }
    }
}
