//! Raises the format of a store. No snapshot changes: each generation keeps its format until it is rebased.

use sustain_proto::StoreFormat;

use super::commit::Commit;
use super::processes::OtherProcesses;
use crate::error::Fault;
use crate::state::journal::contents::Changes;
use crate::v1::Capabilities;

impl Commit<'_> {
    /// Switches the store to format 2, unless it has that format.
    ///
    /// The key note is the point of no return: it shuts out older releases, and the next open completes the rest.
    pub(crate) fn upgrade(&mut self) -> Result<(), Fault> {
        let catalog = self.catalog;
        if !catalog.format().is_upgradable() {
            return Ok(());
        }
        let others = OtherProcesses::probe(catalog.disk.as_ref(), &catalog.layout)?;
        if let Some(process) = others.of_older_release() {
            return Err(Fault::OlderProcess { path: catalog.layout.root().to_owned(), process });
        }
        catalog.keys.note_format(&catalog.disk, &catalog.layout, StoreFormat::V2)?;
        self.journal.raise_format(StoreFormat::V2);
        // Running processes learn the format from the rewritten journal.
        self.journal.apply(&Changes::default())?;
        *catalog.format.lock() = StoreFormat::V2;
        Ok(())
    }
}
