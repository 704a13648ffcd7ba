//! A running QEMU VM: snapshots, state and shutdown.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use serde_json::json;

use super::device_header::MachineDescription;
use super::disk;
use super::launch::{Machine, Settings};
use super::pause::{Pause, resume};
use super::stall::Stall;
use crate::driver::{
    ChannelEnd, GuestAgent, REGION_DEVICE, ResumeTimings, SnapshotScope, SnapshotSink, SnapshotTimings, Vm,
    VmState, WakeReport, milliseconds,
};
use crate::error::{GuestError, QmpError, SnapshotError, StopError};
use crate::limits;
use crate::memory::precopy::{GuestMemory, offer};
use crate::memory::region_bytes::RegionBytes;
use crate::qmp::{EXIT_TIMEOUT, Watchdog, exit_report};
use crate::spec::PortForward;

/// The region in which a test driver passes all memory as of the pause.
const REGION_WITNESS: &str = "witness";

/// A VM in a QEMU process.
pub(crate) struct QemuVm {
    machine: Machine,
    memory: GuestMemory,
    description: MachineDescription,
    /// Whether the guest is paused, according to the last event.
    paused: bool,
    /// Whether a disk error has paused it.
    stall: Stall,
    created: Instant,
    /// Whether it stays paused after its next snapshot.
    stay_paused: bool,
    #[cfg_attr(not(any(test, feature = "testing")), expect(dead_code, reason = "only the witness reads it"))]
    settings: Settings,
    resumed: Option<ResumeTimings>,
    watchdog: Watchdog,
}

/// The results of a pause: the frozen disk layer and the witness copy of memory, where applicable.
type InPause = (Option<u64>, Option<Vec<u8>>);

/// Measures consecutive intervals.
pub(crate) struct Lap(Instant);

impl Lap {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn lap_ms(&mut self) -> f64 {
        let now = Instant::now();
        milliseconds(now - std::mem::replace(&mut self.0, now))
    }
}

impl QemuVm {
    /// Wraps a machine whose guest is running.
    pub(crate) fn new(
        machine: Machine,
        memory: GuestMemory,
        description: MachineDescription,
        settings: Settings,
    ) -> Self {
        let (stall, created, watchdog) = (Stall::none(), Instant::now(), Watchdog::new());
        let (paused, stay_paused) = (false, false);
        Self {
            machine,
            memory,
            description,
            paused,
            stay_paused,
            stall,
            created,
            settings,
            resumed: None,
            watchdog,
        }
    }

    /// Attaches the timings of the restore.
    pub(crate) fn restored(self, timings: ResumeTimings) -> Self {
        Self { resumed: Some(timings), ..self }
    }

    /// Processes QEMU's pending events.
    fn note_events(&mut self) -> Result<(), QmpError> {
        let now = self.created.elapsed();
        for event in self.machine.qmp.take_events()? {
            match event.name.as_str() {
                _ if event.stops_for_disk() => {
                    if !self.stall.is_stalled() {
                        tracing::warn!(service = %self.machine.spec.service, "the VM is paused, waiting for its disk");
                    }
                    self.stall.stopped(now);
                }
                "STOP" => self.paused = true,
                "RESUME" => self.paused = false,
                _ => {}
            }
        }
        self.update_clock();
        Ok(())
    }

    fn update_clock(&mut self) {
        let Machine { guest, qmp, spec, .. } = &mut self.machine;
        guest.update_clock(qmp, &spec.service, self.paused || self.stall.is_stalled());
    }

    /// Resumes a VM that a disk error paused, once its backoff has elapsed.
    fn resume_after_stall(&mut self) -> Result<(), QmpError> {
        let now = self.created.elapsed();
        if self.stall.is_due(now) {
            self.stall.resumed(now);
            self.machine.qmp.execute("cont", json!({}), limits::QMP_COMMAND_TIMEOUT)?;
            // If the retried request fails, QEMU sends another event.
            self.note_events()?;
        }
        Ok(())
    }

    fn try_snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        let mut timings = SnapshotTimings::default();
        // Drain old events, so that the STOP event awaited below belongs to this snapshot.
        self.note_events().map_err(|source| SnapshotError::Qmp { doing: "reporting events", source })?;
        if self.stall.is_stalled() {
            return Err(SnapshotError::Stalled);
        }
        if let Some(disk) = &mut self.machine.disk {
            disk::check(disk)?;
        }
        if self.paused {
            resume(&mut self.machine.qmp)?;
            self.paused = false;
            self.update_clock();
        }
        let started = Instant::now();
        self.memory.before_pause(scope, sink)?;
        self.machine.state_file.rewind()?;
        // Check again, because pre-copy may have taken long.
        if let Some(disk) = &self.machine.disk {
            disk::before_pause(disk)?;
        }
        timings.before_ms = milliseconds(started.elapsed());
        self.machine.guest.clock.set_paused(true);
        let taken = self.pause(&mut timings);
        self.update_clock();
        let (frozen, witness) = taken?;
        let started = Instant::now();
        let device = RegionBytes(self.machine.state_file.region(&self.description)?);
        offer(sink, REGION_DEVICE, &device, None)?;
        self.memory.after_pause(scope, sink)?;
        if let (Some(layer), Some(disk)) = (frozen, &mut self.machine.disk) {
            disk::offer(disk, layer, scope, sink)?;
        }
        timings.after_ms = milliseconds(started.elapsed());
        if let Some(witness) = witness {
            offer(sink, REGION_WITNESS, &RegionBytes(witness), None)?;
        }
        Ok(timings)
    }

    /// Pauses the guest, captures the last changes and resumes it.
    fn pause(&mut self, timings: &mut SnapshotTimings) -> Result<InPause, SnapshotError> {
        let started = Instant::now();
        let mut pause = Pause::begin(&mut self.machine.qmp, &mut self.paused)?;
        let stopped_at = pause.since;
        let stopped = Instant::now();
        // During the pause, so that the history has no reading from after the snapshot.
        self.description.clock = self.machine.guest.clock.history();
        let taken = self.memory.in_pause();
        let copied = Instant::now();
        let frozen = taken.and_then(|()| self.machine.disk.as_mut().map(disk::freeze).transpose());
        let froze = Instant::now();
        let taken = pause.finish_save().and(frozen);
        let saved = Instant::now();
        let taken = taken.map(|frozen| (frozen, None));
        #[cfg(any(test, feature = "testing"))]
        let taken = match taken {
            Ok((frozen, _)) if self.settings.witness => self.memory.read_all().map(|all| (frozen, Some(all))),
            other => other,
        };
        let resuming = Instant::now();
        // Resume before checking the result. The guest stays paused only after a successful final snapshot.
        let resumed = if self.stay_paused && taken.is_ok() { Ok(pause.stay()) } else { pause.end() };
        timings.stop_ms = milliseconds(stopped - started);
        timings.memory_ms = milliseconds(copied - stopped);
        timings.freeze_ms = milliseconds(froze - copied);
        timings.device_ms = milliseconds(saved - stopped);
        timings.resume_ms = milliseconds(resuming.elapsed());
        if let (Err(error), Err(_)) = (&taken, &resumed) {
            tracing::error!(%error, "a snapshot failed, and the VM could not be resumed");
        }
        timings.pause_ms = milliseconds(resumed?.saturating_sub(stopped_at));
        taken
    }
}

impl Vm for QemuVm {
    fn pid(&self) -> u32 {
        self.machine.process.pid()
    }

    fn forwards(&self) -> &[PortForward] {
        &self.machine.forwards
    }

    fn resume_timings(&self) -> Option<ResumeTimings> {
        self.resumed
    }

    fn state(&mut self) -> VmState {
        if let Some(report) = self.machine.process.exited() {
            return VmState::Exited(report);
        }
        // Check liveness first, because the response also delivers the events of a QEMU that was unresponsive.
        let hung = self.watchdog.hung(&mut self.machine.qmp);
        if let Err(error) = self.note_events().and_then(|()| self.resume_after_stall()) {
            if let Some(report) = exit_report(&self.machine.process, &error) {
                return VmState::Exited(*report);
            }
            tracing::warn!(%error, "the VM's control connection failed, but its process is running");
        }
        if let Some(silent) = hung {
            return VmState::Hung { silent };
        }
        if self.stall.is_stalled() {
            return VmState::Stalled;
        }
        if self.paused { VmState::Paused } else { VmState::Running }
    }

    fn snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        self.try_snapshot(scope, sink).map_err(|error| match error {
            SnapshotError::Qmp { doing, source } => match exit_report(&self.machine.process, &source) {
                Some(report) => SnapshotError::Exited { doing, report },
                None => SnapshotError::Qmp { doing, source },
            },
            SnapshotError::Resume { source } => match exit_report(&self.machine.process, &source) {
                Some(report) => SnapshotError::Exited { doing: "resuming the guest", report },
                None => SnapshotError::Resume { source },
            },
            // Scanning fails if the process has exited.
            SnapshotError::Track { source } => match self.machine.process.wait(EXIT_TIMEOUT) {
                Some(report) => {
                    SnapshotError::Exited { doing: "taking a snapshot", report: Box::new(report) }
                }
                None => SnapshotError::Track { source },
            },
            other => other,
        })
    }

    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.stay_paused = stay;
        if self.paused && !stay {
            resume(&mut self.machine.qmp)?;
            self.paused = false;
            self.update_clock();
        }
        Ok(())
    }

    fn committed(&mut self) {
        self.memory.committed();
        if let Some(disk) = &mut self.machine.disk {
            disk.committed();
        }
    }

    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        self.machine.guest.agent(&mut self.machine.qmp)
    }

    fn take_channel(&mut self) -> Option<ChannelEnd> {
        self.machine.guest.take_channel()
    }

    fn take_wake_report(&mut self) -> Option<WakeReport> {
        self.machine.guest.take_wake_report()
    }

    fn clock_warning(&mut self) -> Option<String> {
        self.machine.guest.clock.warning(Instant::now())
    }

    fn guest_time_ms(&mut self, host_ms: u64) -> Result<u64, GuestError> {
        self.machine.guest.guest_time_ms(&mut self.machine.qmp, host_ms)
    }

    fn stop(self: Box<Self>) -> Result<(), StopError> {
        let Machine { process, mut qmp, .. } = self.machine;
        let pid = process.pid();
        let failed = |source| StopError::Kill { pid, source };
        // Ask first, so that QEMU can close its files. A refusal or an earlier exit is fine.
        let asked = qmp.execute("quit", json!({}), limits::QUIT_TIMEOUT);
        let ended = match asked {
            Ok(_) | Err(QmpError::Closed) => process.wait(limits::QUIT_TIMEOUT),
            Err(_) => None,
        };
        if ended.is_none() {
            process.kill().map_err(failed)?;
            if process.wait(limits::QUIT_TIMEOUT).is_none() {
                return Err(failed(io::ErrorKind::TimedOut.into()));
            }
        }
        Ok(())
    }
}
