//! What the VM's thread says, as the service's task takes it.

use super::Driver;
use crate::clock;
use crate::events::Happening;
use crate::logic::Event;
use crate::logic::branches::Input;
use crate::service::types::trouble::{Trouble, over_with};
use crate::service::vm::messages::{OpenChannel, SnapshotNote, VmNote};

/// Pauses kept for the median: the last quarter of an hour at a snapshot a second.
const PAUSES_KEPT: usize = 900;

impl Driver {
    pub(crate) fn noted(&mut self, note: VmNote) {
        match note {
            VmNote::Event(event) => self.vm_event(event),
            VmNote::Running { ports, pid, channel, rest } => {
                self.ports = Some(ports.gated());
                self.vm_pid = Some(pid);
                // A VM that takes no first snapshot is late too.
                self.taken_at_ms = Some(self.clock.now_ms());
                self.rest = rest;
                match channel {
                    Some(OpenChannel { term, link, restored }) => self.open_channel(term, link, restored),
                    None => self.close_channel(),
                }
                if self.rest.is_none() {
                    self.retain();
                }
            }
            VmNote::Renewed { term, origin } => {
                tracing::info!(service = %self.service, %term, "the primary continues in a greater term");
                self.input(Input::Renewed { term, origin });
                self.retain();
            }
            VmNote::NodeFailed(term, what) => self.node_failed(term, what),
            VmNote::ClockWarning(what) => self.host.clock_warning = what,
            VmNote::OutOfSpace => self.host.is_out_of_space = true,
            VmNote::Asked { term, input } => self.guest_asked(term, input),
            VmNote::Stalled(stalled) => {
                self.stalled = stalled;
                if stalled {
                    let what = "the guest stands still: its disk can't be read or written now";
                    self.problem(what.to_owned());
                }
            }
            VmNote::SnapshotDone { token, outcome } => self.guest_snapshot_done(token, outcome),
            VmNote::Woken(report) => {
                let service = self.service.clone();
                self.events.add(Happening::Woken { service, report: report.into() });
            }
            VmNote::Restored { snapshot, seq } => {
                let service = self.service.clone();
                self.events.add(Happening::Restored { service, snapshot, seq });
            }
            VmNote::Whole { snapshot, bytes_fetched } => {
                self.rest = None;
                let service = self.service.clone();
                self.events.add(Happening::Gathered { service, snapshot, bytes_fetched });
                self.retain();
                self.refresh();
            }
            VmNote::Saved(seq) => {
                if seq.is_none() {
                    self.not_standing();
                }
                self.saved(seq);
            }
            VmNote::Snapshot(note) => self.snapshot_taken(*note),
            VmNote::Rebased { base, newest, dropped } => {
                tracing::debug!(service = %self.service, newest = %newest.short(), "a new generation");
                self.troubles.end(&[Trouble::Rebase]);
                let service = self.service.clone();
                self.events.add(Happening::Rebased { service, base, dropped });
                self.retain();
                self.refresh();
            }
            VmNote::Problem(what) => self.problem(what),
            VmNote::Trouble(trouble, what) => {
                self.troubles.begin(trouble, what.clone(), self.clock.now_ms());
                self.problem(what);
            }
        }
    }

    fn vm_event(&mut self, event: Event) {
        let is_gone = matches!(event, Event::Exited { .. } | Event::StartFailed { .. } | Event::Stopped);
        self.troubles.end(over_with(&event));
        if is_gone {
            self.vm_gone();
            self.close_channel();
        }
        match (event, self.host.doubt()) {
            (Event::StartFailed { term }, Some(what)) => self.node_failed(term, what),
            (event, _) => self.handle(event),
        }
    }

    pub(crate) fn vm_gone(&mut self) {
        self.ports = None;
        self.vm_pid = None;
        self.stalled = false;
        self.host.clock_warning = None;
        self.host.is_out_of_space = false;
        self.rest = None;
    }

    pub(crate) fn problem(&self, what: String) {
        self.events.add(Happening::Problem { service: Some(self.service.clone()), what });
    }

    /// Begins, updates or ends a trouble. Its beginning is logged as a warning.
    pub(crate) fn report_trouble(&mut self, trouble: Trouble, what: Option<String>) {
        let Some(what) = what else { return self.troubles.end(&[trouble]) };
        if !self.troubles.has(trouble) {
            self.problem(what.clone());
        }
        self.troubles.begin(trouble, what, self.clock.now_ms());
    }

    fn snapshot_taken(&mut self, note: SnapshotNote) {
        self.troubles.end(&[Trouble::Snapshot]);
        if self.pauses_ms.len() == PAUSES_KEPT {
            self.pauses_ms.remove(0);
        }
        self.pauses_ms.push(note.pause_ms);
        self.snapshots_taken += 1;
        self.taken_at_ms = Some(self.clock.now_ms());
        let taken_unix_ms = clock::wall_ms().saturating_sub(clock::since_ms(note.resumed_at));
        self.last_times.taken = Some((taken_unix_ms, note.resumed_at));
        let report = note.report;
        self.host.snapshot_stored(report.bytes_new);
        self.retain_taken(report.snapshot);
        self.events.add(Happening::Snapshot {
            service: self.service.clone(),
            snapshot: report.snapshot,
            seq: report.seq,
            pause_ms: note.pause_ms,
            bytes_in: report.bytes_in,
            bytes_new: report.bytes_new,
            chunks_changed: report.chunks_changed,
            seconds: note.seconds,
        });
        self.refresh();
    }
}
