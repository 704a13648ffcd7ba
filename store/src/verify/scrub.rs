//! Scrubbing, which verifies packs against their ids one at a time and quarantines damaged ones immediately. Only the
//! pack being read is pinned, so a scrub can run for days.

use sustain_proto::PackId;

use super::VerifyError;
use super::run::Run;
use crate::error::Fault;
use crate::limits;
use crate::state::catalog::view::State;
use crate::sys::parallel::for_each_batch;

impl Run<'_> {
    pub(crate) fn hashes(&self) -> Result<(), VerifyError> {
        let make = || Ok::<_, VerifyError>(Vec::with_capacity(limits::PACK_BUFFER_BYTES));
        let count = self.order.len() as u64;
        for_each_batch(self.options.pace, count, 1, make, |scratch, range| {
            let id = self.order[range.start as usize].0;
            self.hash(&id, scratch)
        })?;
        Ok(())
    }

    fn hash(&self, id: &PackId, scratch: &mut Vec<u8>) -> Result<(), VerifyError> {
        let choose = |state: &State| {
            let is_present = state.packs.contains_key(id);
            Ok::<_, Fault>((is_present, vec![*id.as_bytes()]))
        };
        let (is_present, _pin) = self.catalog.pinned(choose)?;
        // Skip a pack that has been dropped. A pack that was already bad before this run is still read.
        if !is_present && !self.bad_before.contains(id) {
            return Ok(());
        }
        let read = self
            .catalog
            .pack_store
            .open(id)
            .map_err(VerifyError::from)
            .and_then(|file| file.check_hash(*id, scratch, |part| self.done(part)));
        match read {
            Ok(()) => {
                self.good(*id, false);
                Ok(())
            }
            Err(VerifyError::Fault(fault)) if fault.is_unreadable() => self.found_bad(id, fault),
            other => other,
        }
    }

    fn found_bad(&self, id: &PackId, fault: Fault) -> Result<(), VerifyError> {
        if self.options.set_aside && self.catalog.state().packs.contains_key(id) {
            self.set_aside(id);
        }
        self.judge(fault)
    }
}
