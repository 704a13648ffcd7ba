//! Persists the state machine's run records, which say how far each primary served clients.

use std::path::Path;

use sustain_proto::wire::RunRecord;

use super::Context;
use super::state_file::StateFile;
use crate::logic::Machine;

/// How often a standby persists the progress of the primary, which has its own copy. A guess.
const STANDBY_SAVE_MS: u64 = 30_000;

/// How often the primary does, besides once after each snapshot. Each write is synced.
const PRIMARY_SAVE_MS: u64 = 500;

pub(crate) struct RunLog {
    file: StateFile,
    /// The machine's change counters at the last write.
    saved: (u64, u64),
    saved_ms: u64,
    /// The newest snapshot at that time.
    saved_seq: u64,
}

fn newest_seq(machine: &Machine) -> u64 {
    machine.watermark().map_or(0, |mark| mark.running_seq)
}

impl RunLog {
    /// Also returns the persisted records.
    pub(crate) fn load(directory: &Path) -> (Self, Vec<RunRecord>) {
        let file = StateFile::new(directory, "runs.json");
        let records = file.read();
        (Self { file, saved: (0, 0), saved_ms: 0, saved_seq: 0 }, records)
    }

    /// Persists the records if that is due. Traffic that a crash leaves unrecorded counts as unknown.
    pub(crate) fn save(&mut self, cx: &Context, machine: &Machine, has_vm: bool) {
        let period_ms = if has_vm { PRIMARY_SAVE_MS } else { STANDBY_SAVE_MS };
        let is_urgent =
            machine.run_changes().1 != self.saved.1 || has_vm && newest_seq(machine) != self.saved_seq;
        if is_urgent || cx.now_ms() >= self.saved_ms + period_ms {
            self.flush(cx, machine);
        }
    }

    /// Persists the records if they have changed.
    pub(crate) fn flush(&mut self, cx: &Context, machine: &Machine) {
        let changes = machine.run_changes();
        if changes != self.saved {
            (self.saved, self.saved_ms, self.saved_seq) = (changes, cx.now_ms(), newest_seq(machine));
            self.file.write(&cx.tasks, &machine.runs());
        }
    }
}
