//! Assembles the notes that this node adds to its view, and reads those of the primary.

use sustain_failover::branches::PeerAnswer;
use sustain_failover::{Input, Presence};
use sustain_log::Leader;
use sustain_proto::NodeId;

use super::Driver;
use crate::config::DurabilityMode;
use crate::service::jobs::host::printable;
use crate::service::types::{Addendum, Flag, Notes, ProblemKind, UnreadableLog};

impl Driver {
    pub(super) fn notes(&self) -> Notes {
        Notes {
            proof: self.host.proof(),
            missed_term: self.machine.presence().missed,
            followed_term: self.machine.presence().followed,
            space: self.host.level(),
            guarantee: self.own_guarantee(),
            life: self.local.life(self.cx.now_ms()),
            since_seq: self.local.since_seq,
            unsynced_seq: self.vm.signals().unsynced_seq(),
            log_index: self.cx.log.last_index(),
            lacks_space: self.cx.problems.has(ProblemKind::Space),
        }
    }

    /// The mode whose promise this primary keeps. A log keeps none until a majority has its first restore point.
    fn own_guarantee(&self) -> DurabilityMode {
        if !self.machine.commits_output() || self.cx.log.read(Leader::committed).unwrap_or(0) == 0 {
            DurabilityMode::Async
        } else if self.is_disk_only() {
            DurabilityMode::Disk
        } else {
            DurabilityMode::Sync
        }
    }

    /// The notes of the primary, once that has completed its takeover.
    pub(super) fn primary_notes(&self) -> Option<Notes> {
        let now_ms = self.cx.now_ms();
        if self.machine.primary_term().is_some() {
            return Some(self.notes());
        }
        if !self.machine.has_primary(now_ms) {
            return None;
        }
        let primary = self.machine.live_primary(now_ms)?;
        Some(self.cx.notes.get(&primary.node).cloned().unwrap_or_else(|| self.notes_of_older_primary()))
    }

    /// What this node assumes about a primary that sends no notes.
    fn notes_of_older_primary(&self) -> Notes {
        let is_disk_only = self.machine.is_logging() && self.primary_bits().has(Flag::DiskOnly);
        let guarantee = if is_disk_only { DurabilityMode::Disk } else { self.policy.durability };
        Notes { guarantee, log_index: u64::MAX, ..Notes::default() }
    }

    /// Handles a peer's answer to the request for its view.
    pub(super) fn on_viewed(&mut self, from: NodeId, answer: PeerAnswer, addendum: Addendum) {
        self.cx.notes.remove(&from);
        let is_obsolete = self.cx.unreadable_logs.remove(&from).is_some_and(|log| log.is_obsolete);
        match addendum {
            Addendum::None => {}
            Addendum::Notes(notes) => {
                self.machine.note_presence(
                    from,
                    Presence { missed: notes.missed_term, followed: notes.followed_term },
                );
                self.cx.notes.insert(from, notes);
            }
            Addendum::LogEnd(end) => self.machine.sync_mode().note_reported_end(end),
            Addendum::UnreadableLog(why) => {
                self.cx.unreadable_logs.insert(from, UnreadableLog { why: printable(&why), is_obsolete });
            }
        }
        self.input(Input::Answer { from, answer });
        self.retry_deferred_level();
    }

    /// Stops believing in a promise that the primary may give up in this mode, because its next notes take a while.
    pub(super) fn limit_noted_guarantees(&mut self, mode: DurabilityMode) {
        for notes in self.cx.notes.values_mut() {
            if notes.guarantee.has_log() && mode != DurabilityMode::Sync {
                notes.guarantee = mode;
            }
        }
    }

    /// Names the members that cannot read a former log of the service. With a log, they are reported as voters.
    pub(super) fn unreadable_logs(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (peer, log) in self.cx.unreadable_logs.iter().filter(|_| !self.machine.has_log()) {
            let name = self.cx.names.of(peer);
            let effect =
                if log.is_obsolete { "may not count after a restart of this node" } else { "does not count" };
            warnings.push(format!(
                "{name} cannot read the file logs/{}.log in its store ({}), so its vote {effect}; repair its disk",
                self.cx.service, log.why
            ));
        }
        warnings
    }

    /// Passes the primary's notes to the state machine and to the proof.
    pub(super) fn follow_notes(&mut self) {
        let notes = self.primary_notes();
        if let Some(notes) = &notes {
            self.machine.note_primary_log(self.cx.now_ms(), notes.log_index);
            let is_obsolete = !notes.guarantee.has_log() && !self.machine.has_log();
            self.cx.unreadable_logs.values_mut().for_each(|log| log.is_obsolete = is_obsolete);
        }
        let needs_memory = self.policy.durability.saves_memory() && self.is_powered();
        self.host.advance_proof(&self.cx, &self.machine, notes.map(|notes| notes.since_seq), needs_memory);
    }
}
