//! Persists the state machine's run records, which say how far each primary served clients.

use std::path::Path;

use sustain_proto::wire::RunRecord;

use super::Context;
use super::state_file::StateFile;
use crate::logic::Machine;

/// How often a standby persists the progress of the primary, which has its own copy. A guess.
const STANDBY_SAVE_MS: u64 = 30_000;

pub(crate) struct RunLog {
    file: StateFile,
    /// The machine's change counters at the last write.
    saved: (u64, u64),
    saved_ms: u64,
}

impl RunLog {
    /// Also returns the persisted records.
    pub(crate) fn load(directory: &Path) -> (Self, Vec<RunRecord>) {
        let file = StateFile::new(directory, "runs.json");
        let records = file.read();
        (Self { file, saved: (0, 0), saved_ms: 0 }, records)
    }

    /// Persists the records if they have changed. Traffic that a crash leaves unrecorded counts as unknown.
    pub(crate) fn save(&mut self, cx: &Context, machine: &Machine, is_urgent: bool) {
        let (changes, now_ms) = (machine.run_changes(), cx.now_ms());
        let is_due = is_urgent || changes.1 != self.saved.1 || now_ms >= self.saved_ms + STANDBY_SAVE_MS;
        if changes != self.saved && is_due {
            (self.saved, self.saved_ms) = (changes, now_ms);
            self.file.write(&cx.tasks, &machine.runs());
        }
    }
}
