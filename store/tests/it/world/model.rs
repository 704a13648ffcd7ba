//! The model of one service: the acknowledged, the possible and the durable snapshots.

use std::collections::BTreeMap;

use crate::common::Regions;

/// An unacknowledged snapshot: its attempt, sequence number and contents.
#[derive(Debug, Clone)]
pub(super) struct Unacknowledged {
    pub(super) attempt: u64,
    pub(super) seq: u64,
    pub(super) content: Regions,
}

/// The model of one service.
#[derive(Debug, Clone, Default)]
pub(super) struct ServiceModel {
    /// The acknowledged snapshots, which must exist, by sequence number.
    pub(super) kept: BTreeMap<u64, (u64, Regions)>,
    /// Snapshots dropped by a failed rebase, which may still exist.
    pub(super) dropped: BTreeMap<u64, (u64, Regions)>,
    /// The acknowledged durable marks.
    pub(super) marks: BTreeMap<u64, u32>,
    /// Durable marks whose write failed.
    pub(super) unacknowledged_marks: Vec<(u64, u32)>,
    /// Failed pushes and imports, which may appear when the store is reopened.
    pub(super) unacknowledged: Vec<Unacknowledged>,
    /// The contents that the next push modifies.
    pub(super) current: Regions,
}

impl ServiceModel {
    pub(super) fn newest(&self) -> Option<u64> {
        self.kept.keys().next_back().copied()
    }

    /// The sequence number of the snapshot that is this far before the newest.
    pub(super) fn back(&self, back: usize) -> Option<u64> {
        self.kept.keys().rev().nth(back).copied()
    }

    /// Whether a snapshot is durable; `None` if that is unknown.
    fn durable(&self, seq: u64) -> Option<bool> {
        match self.marks.contains_key(&seq) {
            false if self.unacknowledged_marks.iter().any(|mark| mark.0 == seq) => None,
            known => Some(known),
        }
    }

    /// Keeps the newest durable snapshot among those that a rebase drops, unless the promoted one or a newer one is
    /// durable. Returns how many may remain.
    pub(super) fn keep_durable(&mut self, promoted: u64, going: BTreeMap<u64, (u64, Regions)>) -> usize {
        let newer = self.kept.range(promoted..).map(|(seq, _)| self.durable(*seq));
        let newer: Vec<Option<bool>> = newer.chain([self.durable(promoted)]).collect();
        if newer.contains(&Some(true)) {
            return 0;
        }
        let mut certain = !newer.contains(&None);
        let mut stay = 0;
        for (seq, snapshot) in going.into_iter().rev() {
            let durable = self.durable(seq);
            if durable == Some(false) {
                continue;
            }
            stay += 1;
            if certain && durable == Some(true) { &mut self.kept } else { &mut self.dropped }
                .insert(seq, snapshot);
            certain = false;
            if durable == Some(true) {
                break;
            }
        }
        stay
    }
}
