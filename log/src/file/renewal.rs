//! Replaces the table of a file of segments in steps, each of which must be synced before the next.
//!
//! The steps share the syncs of appended frames, so a slow disk makes no commit wait for several. The new table keeps
//! the segments that frames use meanwhile where they are, and its further slots are used only when it is complete.

use std::io;

use sustain_store::disk::DiskFile;

use super::table::{TABLE_BYTES, Table};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Grow,
    FirstTable,
    SecondTable,
    Finish,
}

#[derive(Debug)]
pub(super) struct Renewal {
    table: Table,
    /// The size of the file under the present table.
    present_bytes: u64,
    next: Step,
}

impl Renewal {
    pub(super) fn new(present: &Table, table: Table) -> Self {
        let present_bytes = present.file_bytes();
        let next = if table.file_bytes() > present_bytes { Step::Grow } else { Step::FirstTable };
        Self { table, present_bytes, next }
    }

    /// Writes the next step, and does not sync it.
    pub(super) fn write_step(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let write_table = |offset| file.write_at(offset, &self.table.to_frame().map_err(io::Error::other)?);
        self.next = match self.next {
            Step::Grow => {
                // Blocks that were only allocated would make the first sync of each change metadata.
                let zeros = vec![0; self.table.segment_bytes as usize];
                for offset in (self.present_bytes..self.table.file_bytes()).step_by(zeros.len()) {
                    file.write_at(offset, &zeros)?;
                }
                Step::FirstTable
            }
            Step::FirstTable => {
                write_table(0)?;
                Step::SecondTable
            }
            Step::SecondTable => {
                write_table(TABLE_BYTES)?;
                Step::Finish
            }
            Step::Finish => Step::Finish,
        };
        Ok(())
    }

    pub(super) fn is_written(&self) -> bool {
        self.next == Step::Finish
    }

    /// Frees the slots beyond those of the new table, and returns it. All steps must have been synced.
    pub(super) fn finish(self, file: &dyn DiskFile) -> io::Result<Table> {
        if self.table.file_bytes() < self.present_bytes {
            file.set_bytes(self.table.file_bytes())?;
        }
        Ok(self.table)
    }
}
