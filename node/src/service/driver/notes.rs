//! Assembles the notes that this node adds to its view, and reads those of the primary.

use sustain_log::{Leader, Position};
use sustain_proto::NodeId;

use super::Driver;
use crate::config::DurabilityMode;
use crate::logic::Input;
use crate::logic::branches::PeerAnswer;
use crate::service::types::{Flag, Notes};

impl Driver {
    pub(super) fn notes(&self) -> Notes {
        Notes {
            proof: self.host.proof(),
            guarantee: self.own_guarantee(),
            life: self.local.life(self.cx.now_ms()),
            since_seq: self.local.since_seq,
            unsynced_seq: self.vm.signals().unsynced_seq(),
            log_index: self.cx.log.last_index(),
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
    pub(super) fn on_viewed(
        &mut self,
        from: NodeId,
        answer: PeerAnswer,
        notes: Option<Notes>,
        log_end: Option<Position>,
    ) {
        match notes {
            Some(notes) => self.cx.notes.insert(from, notes),
            None => self.cx.notes.remove(&from),
        };
        if let Some(end) = log_end {
            self.machine.sync_mode().note_reported_end(end);
        }
        self.input(Input::Answer { from, answer });
        self.retry_deferred_level();
    }

    /// Passes the primary's notes to the state machine and to the proof.
    pub(super) fn follow_notes(&mut self) {
        let notes = self.primary_notes();
        if let Some(notes) = &notes {
            self.machine.note_primary_log(self.cx.now_ms(), notes.log_index);
        }
        let needs_memory = self.policy.durability.saves_memory() && self.is_powered();
        self.host.advance_proof(&self.cx, &self.machine, notes.map(|notes| notes.since_seq), needs_memory);
    }
}
