//! The VM thread's part in an update.
//!
//! During the trial of a new version, the VM takes no snapshot and no checkpoint. The state from before the update thus
//! stays the newest one on every node, and any failure of this node undoes the update without a record of it.

use sustain_base::error_chain;
use sustain_vmdriver::Power;

use super::messages::VmReport;
use super::running::Running;
use super::thread::{Slot, Worker};

impl Worker {
    pub(super) fn begin_trial(&mut self) -> Result<(), String> {
        let running = self.running()?;
        if !running.stays_paused() {
            return Err("the service has resumed in the meantime".to_owned());
        }
        running.begin_trial().map_err(|error| error_chain(&error))
    }

    /// Returns the VM if its trial can still succeed.
    pub(super) fn on_trial(&mut self) -> Result<&mut Running, String> {
        let running = self.running()?;
        if !running.is_on_trial() || running.vm().power() == Power::Off {
            return Err("the update was interrupted".to_owned());
        }
        Ok(running)
    }

    pub(super) fn commit_trial(&mut self) -> Result<(), String> {
        let running = self.on_trial()?;
        running.commit_trial();
        let seq = running.next_seq();
        let position = running.position();
        self.report(VmReport::Awaits(seq));
        self.tidy_update_pins(position, true);
        Ok(())
    }

    /// Restores the state from before the trial, if there is a trial.
    pub(super) fn undo_trial(&mut self) -> Result<(), String> {
        let Slot::Running(running) = &self.vm else { return Ok(()) };
        let position = running.position();
        match position.parent {
            Some(pinned) if running.is_on_trial() => {
                self.return_to(pinned, position, position.seq)?;
                self.tidy_update_pins(position, false);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
