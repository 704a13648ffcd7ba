//! The ends of a term: failures, with the record of the snapshots that failed on this node, and handovers.

use std::collections::BTreeMap;

use sustain_proto::wire::{Heartbeat, SnapshotSummary};
use sustain_proto::{SnapshotId, Term, limits};

use crate::limits::EARLY_EXIT;
use crate::machine::Machine;
use crate::{Effect, State};

/// Maximum number of snapshots with recorded fetch failures. Beyond that, retries depend on what the peers' ballots
/// list.
const UNRESTORABLE_MAX: usize = 1_024;

/// Attempts to gather a snapshot that a voter has before falling back to an older one. A single failure may be caused
/// by the network.
const FETCH_TRIES: u32 = 3;

/// The number of times that each snapshot failed on this node since the service was last healthy.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    here: BTreeMap<SnapshotId, u32>,
    /// The term whose primary was last seen running, and since when.
    runs: Option<(Term, u64)>,
}

impl Failures {
    /// The failed snapshots, for a ballot.
    pub(crate) fn list(&self) -> Vec<SnapshotId> {
        self.here.keys().copied().collect()
    }

    /// The number of times that a snapshot failed here.
    pub(crate) fn count(&self, snapshot: SnapshotId) -> u32 {
        self.here.get(&snapshot).copied().unwrap_or(0)
    }

    fn note(&mut self, snapshot: SnapshotId) {
        if self.here.len() < limits::CONTROL_FAILED_MAX || self.here.contains_key(&snapshot) {
            *self.here.entry(snapshot).or_default() += 1;
        }
    }

    /// Records that the primary of `term` is running.
    pub(crate) fn see(&mut self, now_ms: u64, term: Term) {
        if self.runs.is_none_or(|(of, _)| of != term) {
            self.runs = Some((term, now_ms));
        }
    }

    /// Whether the primary of `term` started only recently.
    fn is_early(&self, now_ms: u64, term: Term) -> bool {
        let early_ms = u64::try_from(EARLY_EXIT.as_millis()).unwrap_or(u64::MAX);
        self.runs.is_none_or(|(of, since_ms)| of != term || now_ms.saturating_sub(since_ms) < early_ms)
    }

    /// Clears the failures once the service has run for a while and has a new durable snapshot.
    pub(crate) fn forget_if_alive(&mut self, now_ms: u64, mark: &Heartbeat) {
        let begun_seq = mark.origin.map_or(0, |origin| origin.seq);
        let durable = mark.durable.is_some_and(|(_, seq)| seq > begun_seq);
        if durable && !self.here.is_empty() && !self.is_early(now_ms, mark.term) {
            self.here.clear();
        }
    }
}

impl Machine {
    /// Whether this node is the primary, and has run the VM for so long that an exit would not count as a failed start.
    pub fn has_run_steadily(&self, now_ms: u64) -> bool {
        let Some((term, (started, _))) = self.primary_term().zip(self.failures.runs) else { return false };
        started.run() == term.run() && !self.failures.is_early(now_ms, started)
    }

    /// Whether elections skip a snapshot because gathering it keeps failing.
    pub(crate) fn is_unrestorable(&self, snapshot: &SnapshotId) -> bool {
        self.fetch_failures.get(snapshot).is_some_and(|failures| *failures >= FETCH_TRIES)
    }

    /// Whether `offered` lists a snapshot under another ID, with which gathering it has failed less often. A rebase
    /// renames snapshots, and a ballot may still list the former ID.
    pub(crate) fn has_better_id(&self, snapshot: &SnapshotSummary, offered: &[SnapshotSummary]) -> bool {
        let Some(&failures) = self.fetch_failures.get(&snapshot.id) else { return false };
        let mut same_state =
            offered.iter().filter(|other| other.term == snapshot.term && other.seq == snapshot.seq);
        same_state.any(|other| self.fetch_failures.get(&other.id).copied().unwrap_or(0) < failures)
    }

    pub(crate) fn gather_failed(&mut self, now_ms: u64, term: Term, snapshot: SnapshotId) {
        let State::Gathering(leadership) = self.state else { return };
        if leadership.term != term {
            return;
        }
        self.count_fetch_failure(snapshot);
        self.elect(now_ms, Some(term), "the snapshot is unavailable");
    }

    /// Continues the takeover in `term` with the new ID of its snapshot. The term stays valid, because it names its
    /// origin by number, which a rebase keeps.
    pub(crate) fn renamed(&mut self, term: Term, former: SnapshotId, current: SnapshotId) {
        let State::Gathering(leadership) = &mut self.state else { return };
        if leadership.term != term {
            return;
        }
        leadership.parent = Some(current);
        // If the new ID fails too, elections must not choose the former one for ever.
        self.count_fetch_failure(former);
        self.effects.push(Effect::Gather { term, snapshot: current });
    }

    fn count_fetch_failure(&mut self, snapshot: SnapshotId) {
        if self.fetch_failures.len() < UNRESTORABLE_MAX {
            *self.fetch_failures.entry(snapshot).or_default() += 1;
        }
    }

    pub(crate) fn start_failed(&mut self, now_ms: u64, term: Term) {
        let Some(leadership) = self.state.reign().filter(|leadership| leadership.term == term) else {
            return;
        };
        if let Some(parent) = leadership.parent {
            self.failures.note(parent);
        }
        self.penalty_until_ms = now_ms + self.config.timing.penalty_ms;
        self.effects.push(Effect::Stop);
        self.elect(now_ms, Some(term), "the VM could not be started");
    }

    pub(crate) fn leave(&mut self, now_ms: u64) {
        self.leaving = true;
        if let State::Gathering(leadership) | State::Restoring(leadership) = self.state {
            self.effects.push(Effect::Stop);
            self.elect(now_ms, Some(leadership.term), "this node is shutting down");
        }
    }

    pub(crate) fn handed_over(&mut self, now_ms: u64, term: Term) {
        if matches!(self.state, State::Server(leadership) if leadership.term == term) {
            self.effects.push(Effect::Follow { term: None });
            self.effects.push(Effect::Stop);
            self.elect(now_ms, Some(term), "the service was handed over");
        }
    }

    /// Handles a failed health check by letting another node try. A probed service takes its first snapshot after its
    /// first successful probe. If there is none, it never worked here, which counts against the restored snapshot.
    pub(crate) fn unhealthy(&mut self, now_ms: u64, term: Term) {
        let State::Server(leadership) = self.state else { return };
        if leadership.term != term {
            return;
        }
        if self.watermark().is_none_or(|mark| mark.running_seq <= leadership.begun_seq())
            && let Some(parent) = leadership.parent
        {
            self.failures.note(parent);
        }
        self.penalty_until_ms = now_ms + self.config.timing.penalty_ms;
        self.effects.push(Effect::Follow { term: None });
        self.effects.push(Effect::Stop);
        self.elect(now_ms, Some(term), "the service failed its health check");
    }

    pub(crate) fn exited(&mut self, now_ms: u64, term: Term) {
        // Its last snapshot, or the one before, can still be merged.
        self.end_merging(term, "the VM exited");
        let Some(leadership) = self.state.reign().filter(|leadership| leadership.term == term) else {
            return;
        };
        // The failure matters only once no newer snapshot is left to try.
        if let Some(parent) = leadership.parent.filter(|_| self.failures.is_early(now_ms, term)) {
            self.failures.note(parent);
        }
        // A VM that exits before its first snapshot would probably exit again here, so let another node try.
        if self.watermark().is_none_or(|mark| mark.running_seq <= leadership.begun_seq()) {
            self.penalty_until_ms = now_ms + self.config.timing.penalty_ms;
        }
        self.effects.push(Effect::Follow { term: None });
        self.elect(now_ms, Some(term), "the VM exited");
    }
}
