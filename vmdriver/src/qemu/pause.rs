//! The snapshot pause. It is kept as short as possible, and the guest is resumed on every error path.

use std::time::Duration;

use serde_json::json;

use super::device_state;
use crate::error::SnapshotError;
use crate::guest::read_gate::ClosedGate;
use crate::limits::QMP_COMMAND_TIMEOUT;
use crate::qmp::{Client, Event, Pending};

/// A guard for a paused guest. Dropping it resumes the guest, so that not even a panic leaves a service paused.
pub(crate) struct Pause<'a> {
    qmp: &'a mut Client,
    paused: &'a mut bool,
    saving: Option<Pending>,
    stay_paused: bool,
    /// The start of the pause, by QEMU's clock.
    pub(crate) since: Duration,
}

impl<'a> Pause<'a> {
    /// Pauses the guest and makes QEMU save the device state while the caller copies memory. The two commands are
    /// pipelined, so that QEMU does not wait between them, unless the gate has yet to settle.
    ///
    /// # Errors
    /// If the guest cannot be paused, or a disk request fails during the pause.
    pub(crate) fn begin(
        qmp: &'a mut Client,
        paused: &'a mut bool,
        gate: &mut ClosedGate<'_>,
    ) -> Result<Self, SnapshotError> {
        let failed = |source| SnapshotError::Qmp { doing: "pausing the guest", source };
        // Create the guard before sending, so that the guest is resumed even if the response is lost.
        let mut pause = Self { qmp, paused, saving: None, stay_paused: false, since: Duration::ZERO };
        *pause.paused = true;
        let qmp = &mut *pause.qmp;
        let stopping = qmp.begin("stop", &json!({}), QMP_COMMAND_TIMEOUT).map_err(failed)?;
        if gate.is_settled() {
            pause.saving = Some(device_state::begin_save(qmp).map_err(failed)?);
        }
        qmp.prime();
        // The STOP event precedes the completion of pending disk requests; the response follows it.
        pause.qmp.finish(stopping).map_err(failed)?;
        if pause.qmp.has_event(Event::stops_for_disk) {
            // QEMU keeps the failed request and retries it on resume.
            return Err(SnapshotError::Unreachable);
        }
        let stopped = pause.qmp.wait_for_event("STOP", QMP_COMMAND_TIMEOUT, |event| event.name == "STOP");
        pause.since = stopped.map_err(failed)?.at;
        if !gate.is_settled() {
            gate.settle(pause.qmp).map_err(failed)?;
            pause.saving = Some(device_state::begin_save(pause.qmp).map_err(failed)?);
        }
        Ok(pause)
    }

    /// Waits until the device state is saved.
    pub(crate) fn finish_save(&mut self) -> Result<(), SnapshotError> {
        let Some(saving) = self.saving.take() else { return Ok(()) };
        let failed = |source| SnapshotError::Qmp { doing: "saving the device state", source };
        self.qmp.finish(saving).map(drop).map_err(failed)
    }

    /// Leaves the guest paused. Returns the start of the pause, by QEMU's clock.
    pub(crate) fn stay(mut self) -> Duration {
        self.stay_paused = true;
        self.since
    }

    /// Resumes the guest and returns the time, by QEMU's clock. On error the guest remains paused.
    pub(crate) fn end(self) -> Result<Duration, SnapshotError> {
        let resumed = resume(self.qmp)?;
        *self.paused = false;
        Ok(resumed)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        if *self.paused && !self.stay_paused {
            match resume(self.qmp) {
                Ok(_) => *self.paused = false,
                Err(error) => tracing::error!(%error, "cannot resume the VM after a failed snapshot"),
            }
        }
    }
}

/// Resumes the guest and returns the time, by QEMU's clock.
pub(crate) fn resume(qmp: &mut Client) -> Result<Duration, SnapshotError> {
    let failed = |source| SnapshotError::Resume { source };
    qmp.execute("cont", json!({}), QMP_COMMAND_TIMEOUT).map_err(failed)?;
    let resumed = qmp.wait_for_event("RESUME", QMP_COMMAND_TIMEOUT, |event| event.name == "RESUME");
    resumed.map(|event| event.at).map_err(failed)
}
