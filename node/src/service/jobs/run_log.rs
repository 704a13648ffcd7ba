//! Persists the state machine's run records, which say how far each primary served clients, whether the
//! service has a checkpoint log, and which term this node has missed by its shutdown.

use std::path::Path;

use sustain_failover::Machine;
use sustain_log::Position;
use sustain_proto::Term;
use sustain_proto::wire::RunRecord;

use super::Context;
use super::state_file::StateFile;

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
    log_file: StateFile,
    /// The contents of that file: whether a checkpoint log chooses the state of a takeover.
    has_log: Option<bool>,
    replaced_file: StateFile,
    /// The contents of that file: the position up to which no takeover needs a log.
    replaced_end: Option<Position>,
    missed_file: StateFile,
    /// The contents of that file: the term that went on after this node's shutdown.
    missed_term: Option<Term>,
}

fn newest_seq(machine: &Machine) -> u64 {
    machine.watermark().map_or(0, |mark| mark.running_seq)
}

impl RunLog {
    /// Also returns the persisted records.
    pub(crate) fn load(directory: &Path) -> (Self, Vec<RunRecord>) {
        let file = StateFile::new(directory, "runs.json");
        let records: Vec<RunRecord> = file.read();
        let log_file = StateFile::new(directory, "has-log.json");
        let mut has_log: Option<bool> = log_file.read();
        // Earlier releases lack that file, and keep an obsolete log. They record only asynchronous traffic.
        if has_log.is_none() && records.iter().any(|record| record.traffic_seq > 0) {
            has_log = Some(false);
        }
        let replaced_file = StateFile::new(directory, "replaced-log.json");
        let replaced_end = replaced_file.read();
        let missed_file = StateFile::new(directory, "missed-term.json");
        let missed_term = missed_file.read();
        let log = Self {
            file,
            saved: (0, 0),
            saved_ms: 0,
            saved_seq: 0,
            has_log,
            log_file,
            replaced_file,
            replaced_end,
            missed_file,
            missed_term,
        };
        (log, records)
    }

    pub(crate) const fn replaced_end(&self) -> Option<Position> {
        self.replaced_end
    }

    pub(crate) const fn missed_term(&self) -> Option<Term> {
        self.missed_term
    }

    /// Whether the service had a checkpoint log when this node last ran it, if that is on record.
    pub(crate) const fn has_log(&self) -> Option<bool> {
        self.has_log
    }

    /// Persists the records if that is due. Traffic that a crash leaves unrecorded counts as unknown.
    pub(crate) fn save(&mut self, cx: &Context, machine: &Machine, has_vm: bool) {
        if self.has_log.unwrap_or(false) != machine.has_log() {
            self.has_log = Some(machine.has_log());
            self.log_file.write(&cx.tasks, &self.has_log);
        }
        if self.replaced_end != machine.replaced_log_end() {
            self.replaced_end = machine.replaced_log_end();
            self.replaced_file.write(&cx.tasks, &self.replaced_end);
        }
        if self.missed_term != machine.presence().missed {
            self.missed_term = machine.presence().missed;
            self.missed_file.write(&cx.tasks, &self.missed_term);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_of_a_log_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        for (text, has_log) in [("true", true), ("false", false)] {
            std::fs::write(directory.path().join("has-log.json"), text).unwrap();
            assert_eq!(RunLog::load(directory.path()).0.has_log(), Some(has_log));
        }
    }

    #[test]
    fn the_record_of_a_replaced_log_is_frozen() {
        let node = sustain_proto::NodeId::from_bytes([0x11; 32]);
        let term = sustain_proto::Term { counter: 3, node, nonce: 300 };
        let directory = tempfile::tempdir().unwrap();
        let load = |bytes: &[u8]| {
            std::fs::write(directory.path().join("replaced-log.json"), bytes).unwrap();
            RunLog::load(directory.path()).0.replaced_end()
        };
        let ends = [Some(Position { term, index: 200 })];
        crate::frozen::assert_values("replaced-log", &ends, |end| serde_json::to_vec(end).unwrap(), load);
    }
}
