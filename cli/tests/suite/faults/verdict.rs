//! Logic: decides whether a history is acceptable. Exceptions follow from the history, never from a node's claim.

mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Injection, Observation, Write};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    /// A durable write is missing, and no exception applies.
    DurableLost,
    /// An acknowledged write is missing after a fault that must lose nothing.
    AcknowledgedLost,
    /// A conflict, or a loss that requires one, is not reported by every node.
    NotReported,
    /// A missing write is in no retained branch.
    NotRetained,
    /// A conflict is reported although only one branch can have had clients.
    NeedlessConflict,
    NeverWritten,
    Duplicated,
}

#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// Acknowledged values that this fault removed from the running service, durable or not.
    pub(super) missing: Vec<usize>,
    pub(super) durable_lost: usize,
    pub(super) durable_excused: usize,
    /// Each with the values concerned.
    pub(super) violations: BTreeMap<Violation, Vec<usize>>,
}

/// The history up to the end of one fault.
pub(super) struct Case<'a> {
    pub(super) writes: &'a [Write],
    /// Values that were counted as missing after earlier faults.
    pub(super) counted: &'a BTreeSet<usize>,
    pub(super) fault: &'a Injection,
    pub(super) tolerance: u8,
}

impl Case<'_> {
    pub(super) fn judge(&self, seen: &Observation) -> Verdict {
        let mut verdict = Verdict::default();
        let mut running = BTreeSet::new();
        for &value in &seen.running {
            if value >= self.writes.len() {
                verdict.violations.entry(Violation::NeverWritten).or_default().push(value);
            } else if !running.insert(value) {
                verdict.violations.entry(Violation::Duplicated).or_default().push(value);
            }
        }
        let may_lose_durable = self.both_sides_answered() || self.exceeds_tolerance();
        for (value, write) in self.writes.iter().enumerate() {
            if write.acknowledged_ms.is_none() || running.contains(&value) || self.counted.contains(&value) {
                continue;
            }
            let violation = if write.durable && !may_lose_durable {
                Some(Violation::DurableLost)
            } else if self.must_lose_nothing() {
                Some(Violation::AcknowledgedLost)
            } else if !write.durable && write.sent_ms <= self.fault.at_ms {
                // Asynchronous replication may lose the primary's last writes.
                None
            } else if !seen.is_reported_everywhere() {
                Some(Violation::NotReported)
            } else if !seen.retained.iter().any(|branch| branch.contains(&value)) {
                Some(Violation::NotRetained)
            } else {
                None
            };
            verdict.missing.push(value);
            if let Some(violation) = violation {
                verdict.violations.entry(violation).or_default().push(value);
                verdict.durable_lost += usize::from(write.durable);
            } else {
                verdict.durable_excused += usize::from(write.durable);
            }
        }
        if seen.conflicts() > 0 && !seen.is_reported_everywhere() {
            verdict.violations.entry(Violation::NotReported).or_default();
        }
        if seen.conflicts() > 0 && self.must_lose_nothing() {
            verdict.violations.entry(Violation::NeedlessConflict).or_default();
        }
        verdict
    }

    fn both_sides_answered(&self) -> bool {
        let is_cut = |at_ms| self.fault.cuts_ms.iter().any(|cut| cut.contains(&at_ms));
        let answered = self.writes.iter().filter(|write| write.acknowledged_ms.is_some_and(is_cut));
        answered.map(|write| self.fault.side.contains(&write.node)).collect::<BTreeSet<_>>().len() == 2
    }

    /// A durable write survives the loss of the primary and of `tolerance` other nodes.
    fn exceeds_tolerance(&self) -> bool {
        self.fault.killed.len() > usize::from(self.tolerance) + 1
    }

    /// The primary kept running or handed over, and no client was cut off from it.
    fn must_lose_nothing(&self) -> bool {
        let Injection { primary, clients, side, killed, frozen, .. } = self.fault;
        let is_with_primary = |node| side.contains(node) == side.contains(primary);
        !killed.contains(primary) && *frozen != Some(*primary) && clients.iter().all(is_with_primary)
    }
}
