//! A VM that is powered on: snapshots, state and shutdown of its QEMU.

use std::io;
use std::time::Instant;

use serde_json::json;
use sustain_gateway::Router;

use super::chassis::{Chassis, Frozen};
use super::command_line::{DRIVE_ID, ISO_ID, Origin};
use super::device_header::MachineDescription;
use super::disk;
use super::launch::{Launched, Machine, start_failure};
use super::pause::{Pause, resume};
use super::plan::Plan;
use super::stall::Stall;
use super::throttling::Throttling;
use crate::driver::{REGION_DEVICE, SnapshotScope, SnapshotSink, SnapshotTimings, VmState, milliseconds};
use crate::error::{ControlError, QmpError, SnapshotError, StartError, StopError};
use crate::firewall::Firewall;
use crate::gateway::Gateway;
use crate::guest::life::shows_life;
use crate::limits;
use crate::memory::precopy::{GuestMemory, offer};
use crate::memory::region_bytes::RegionBytes;
use crate::qmp::{EXIT_TIMEOUT, Watchdog, exit_report};
use crate::sys::memory_file;

/// The region in which a test driver passes all memory as of the pause.
const REGION_WITNESS: &str = "witness";

/// A QEMU process and the guest's memory.
pub(crate) struct Running {
    pub(crate) machine: Machine,
    pub(crate) throttling: Throttling,
    pub(crate) memory: GuestMemory,
    /// Whether a committed snapshot has this memory. After a boot, the parent's is another, or it has none.
    is_memory_stored: bool,
    /// The value of that field once the last snapshot or cut is committed.
    is_memory_offered: bool,
    /// Whether the guest is paused, according to the last event.
    paused: bool,
    /// Whether a disk error has paused it.
    stall: Stall,
    created: Instant,
    /// Whether it stays paused after its next snapshot.
    stay_paused: bool,
    /// Whether the power button has been pressed.
    is_asked_to_shut_down: bool,
    /// When to look next whether a silent guest has come up.
    life_due: Instant,
    watchdog: Watchdog,
}

/// The results of a pause: the chassis, and the witness copy of memory if a test wants one.
type InPause = (Frozen, Option<Vec<u8>>);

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

impl Running {
    /// Wraps a machine whose guest is running.
    pub(crate) fn new(mut machine: Machine, memory: GuestMemory, origin: Origin) -> Self {
        machine.firewall.iter().for_each(Firewall::plug_gateway);
        machine.qmp.kernel.is_silent =
            origin == Origin::Boot || !shows_life(&mut machine.qmp).unwrap_or(false);
        Self {
            throttling: Throttling::new(&mut machine),
            machine,
            memory,
            is_memory_stored: origin == Origin::Incoming,
            is_memory_offered: origin == Origin::Incoming,
            paused: false,
            stall: Stall::none(),
            created: Instant::now(),
            stay_paused: false,
            is_asked_to_shut_down: false,
            life_due: Instant::now(),
            watchdog: Watchdog::new(),
        }
    }

    /// Starts QEMU, and lets the guest boot.
    pub(crate) fn boot(plan: &Plan, chassis: &Chassis) -> Result<(Self, MachineDescription), StartError> {
        chassis.gateway().into_iter().for_each(Gateway::power_off);
        let bytes = plan.blueprint.spec.memory_bytes;
        let memory = memory_file::create_sized("sustain-ram", bytes)
            .map_err(|source| StartError::MemoryFile { what: "guest memory", bytes, source })?;
        let (mut machine, memory) =
            Launched::start(plan, Origin::Boot, memory, chassis)?.join(plan, chassis)?;
        let mut description = machine.describe(&plan.blueprint)?;
        if chassis.allows_data_port() {
            machine.add_data_port(&mut description)?;
        }
        // QEMU was started paused, so that an unsuitable QEMU never runs the guest.
        machine
            .qmp
            .execute("cont", json!({}), limits::QMP_COMMAND_TIMEOUT)
            .map_err(|source| start_failure(&machine.process, "starting the guest", source))?;
        let (service, accel) = (&machine.service, &description.accel);
        tracing::info!(%service, pid = machine.process.pid(), accel, "VM started");
        machine.guest.booted();
        Ok((Self::new(machine, memory, Origin::Boot), description))
    }

    /// Processes QEMU's pending events.
    fn note_events(&mut self) -> Result<(), QmpError> {
        let now = self.created.elapsed();
        for event in self.machine.qmp.take_events()? {
            match event.name.as_str() {
                _ if event.stops_for_disk() => {
                    if !self.stall.is_stalled() {
                        tracing::warn!(service = %self.machine.service, "the VM is paused, waiting for its disk");
                    }
                    self.stall.stopped(now);
                }
                "STOP" => self.paused = true,
                "RESUME" => self.paused = false,
                "RESET" => self.throttling.has_reset = true,
                _ => {}
            }
        }
        self.note_paused();
        Ok(())
    }

    /// Tells the clock and the gateway whether the guest runs.
    fn note_paused(&mut self) {
        let Machine { guest, qmp, service, .. } = &mut self.machine;
        guest.update_clock(qmp, service, self.paused || self.stall.is_stalled());
        if let Some(gateway) = self.machine.gateway().filter(|_| !self.paused) {
            gateway.quietly(Router::thaw);
        }
    }

    /// Notices that a silent guest has come up. A suspended one is left alone, because any command would continue it.
    fn look_for_life(&mut self) {
        let qmp = &mut self.machine.qmp;
        let is_reachable = !qmp.is_suspended() && qmp.unresponsive().is_none();
        if !qmp.kernel.is_silent || !is_reachable || Instant::now() < self.life_due {
            return;
        }
        let resets = qmp.kernel.resets;
        if shows_life(qmp).unwrap_or(false) && qmp.kernel.resets == resets {
            qmp.kernel.is_silent = false;
        }
        self.life_due = Instant::now() + limits::LIFE_POLL_INTERVAL;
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
        chassis: &mut Chassis,
        description: &mut MachineDescription,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        let mut timings = SnapshotTimings::default();
        // Drain old events, so that the STOP event awaited below belongs to this snapshot.
        self.note_events().map_err(|source| SnapshotError::Qmp { doing: "reporting events", source })?;
        if self.stall.is_stalled() {
            return Err(SnapshotError::Stalled);
        }
        if let Some(disk) = &mut chassis.disk {
            disk::check(disk)?;
        }
        if self.paused {
            resume(&mut self.machine.qmp)?;
            self.paused = false;
            self.note_paused();
        }
        let started = Instant::now();
        let memory_scope = if self.is_memory_stored { scope } else { SnapshotScope::Whole };
        if self.throttling.has_few_changes() {
            self.memory.expect_few_changes();
        }
        self.memory.before_pause(memory_scope, started, sink)?;
        self.machine.state_file.rewind()?;
        // Check again, because pre-copy may have taken long.
        chassis.served_iso().into_iter().chain(&chassis.disk).try_for_each(disk::before_pause)?;
        self.await_processors()?;
        timings.before_ms = milliseconds(started.elapsed());
        self.machine.guest.clock.set_paused(true);
        self.throttling.release_reads(chassis.disk.as_ref());
        let taken = self.pause(chassis, description, scope, &mut timings);
        self.throttling.suspend_again(&mut self.machine.qmp);
        self.throttling.count_pause(timings.pause_ms);
        self.note_paused();
        let (frozen, witness) = taken?;
        if self.paused {
            // A guest may have powered off just before the pause. QEMU then exits instead of answering, and the state
            // of a halted guest is not passed on. Otherwise, resuming has shown that.
            let asked = self.machine.qmp.execute("query-status", json!({}), limits::QMP_COMMAND_TIMEOUT);
            asked.map_err(|source| SnapshotError::Qmp { doing: "reporting its status", source })?;
        }
        let started = Instant::now();
        description.has_panicked = self.machine.qmp.kernel.is_halted;
        let device = RegionBytes(self.machine.state_file.region(description)?);
        offer(sink, REGION_DEVICE, &device, None)?;
        self.memory.after_pause(memory_scope, started, sink)?;
        chassis.offer(frozen, scope, sink)?;
        self.machine.qmp.prime();
        timings.after_ms = milliseconds(started.elapsed());
        if let Some(witness) = witness {
            offer(sink, REGION_WITNESS, &RegionBytes(witness), None)?;
        }
        Ok(timings)
    }

    /// Under KVM, waits until every processor has run since its state was last saved. QEMU would otherwise save the
    /// same APIC again, without the interrupts that have arrived since, and a restored guest would wait for them.
    fn await_processors(&mut self) -> Result<(), SnapshotError> {
        let Some(registers) = self.machine.registers.clone() else { return Ok(()) };
        let doing = "letting the guest's processors run";
        let started = Instant::now();
        while registers.has_cached_registers().map_err(|source| SnapshotError::Track { source })? {
            self.machine.qmp.set_suspended(false);
            self.note_events().map_err(|source| SnapshotError::Qmp { doing, source })?;
            if self.stall.is_stalled() {
                return Err(SnapshotError::Stalled);
            }
            if started.elapsed() >= limits::PROCESSOR_PATIENCE {
                return Err(SnapshotError::Unscheduled);
            }
            std::thread::sleep(limits::PROCESSOR_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Pauses the guest, captures the last changes and resumes it.
    fn pause(
        &mut self,
        chassis: &mut Chassis,
        description: &mut MachineDescription,
        scope: SnapshotScope,
        timings: &mut SnapshotTimings,
    ) -> Result<InPause, SnapshotError> {
        let mut gate = self.machine.guest.read_gate().close();
        // Settling first shortens the pause, but a throttled guest would use that time to outrun its link.
        if !self.throttling.is_throttled() {
            let settled = gate.settle(&mut self.machine.qmp);
            settled.map_err(|source| SnapshotError::Qmp { doing: "pausing the guest", source })?;
        }
        let started = Instant::now();
        let was_freezing = self.machine.guest.may_be_frozen();
        chassis.set_pausing(true);
        let begun = Pause::begin(&mut self.machine.qmp, &mut self.paused, &mut gate);
        chassis.set_pausing(false);
        let mut pause = begun?;
        let stopped_at = pause.since;
        let stopped = Instant::now();
        // During the pause, so that the history has no reading from after the snapshot.
        description.clock = self.machine.guest.clock.history();
        description.may_be_frozen = was_freezing || self.machine.guest.may_be_frozen();
        let taken = self.memory.in_pause();
        let copied = Instant::now();
        self.throttling.in_pause(chassis.disk.as_mut());
        let frozen = taken.and_then(|()| chassis.freeze(scope, self.stay_paused, false));
        let froze = Instant::now();
        let taken = pause.finish_save().and(frozen);
        let saved = Instant::now();
        let taken = taken.map(|frozen| (frozen, None));
        #[cfg(any(test, feature = "testing"))]
        let taken = match taken {
            Ok((frozen, _)) if chassis.settings.witness => {
                self.memory.read_all().map(|all| (frozen, Some(all)))
            }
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

    pub(crate) fn state(&mut self) -> VmState {
        if let Some(report) = self.machine.process.exited() {
            return VmState::Exited(report);
        }
        self.look_for_life();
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

    pub(crate) fn snapshot(
        &mut self,
        chassis: &mut Chassis,
        description: &mut MachineDescription,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        let taken = self.try_snapshot(chassis, description, scope, sink);
        self.is_memory_offered = self.is_memory_stored || taken.is_ok();
        taken.map_err(|error| match error {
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

    /// Passes a portion of the memory to the sink, if one is wanted, and freezes the chassis for a cut. The guest is
    /// paused only if it is to stay so.
    pub(crate) fn cut(
        &mut self,
        chassis: &mut Chassis,
        scope: SnapshotScope,
        memory_bytes: Option<u64>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<Frozen, SnapshotError> {
        self.memory.end_series();
        self.is_memory_offered = memory_bytes.is_some();
        match memory_bytes {
            None => {}
            Some(bytes) if self.is_memory_stored && scope == SnapshotScope::Changes => {
                self.memory.offer_portion(bytes, sink)?;
            }
            Some(_) => {
                self.is_memory_stored = false;
                self.memory.offer_blank(sink)?;
            }
        }
        if !self.stay_paused {
            // An earlier attempt to resume the guest may have failed.
            if !self.stall.is_stalled() {
                self.stay_after_snapshot(false)?;
            }
            return chassis.cut(scope, memory_bytes.is_none());
        }
        self.stop_guest(chassis)?;
        chassis.freeze(scope, true, memory_bytes.is_none())
    }

    /// Pauses the guest, and waits for its disk requests.
    fn stop_guest(&mut self, chassis: &mut Chassis) -> Result<(), SnapshotError> {
        if let Some(disk) = &mut chassis.disk {
            disk::check(disk)?;
        }
        chassis.served_iso().into_iter().chain(&chassis.disk).try_for_each(disk::before_pause)?;
        let stopped = self.machine.qmp.execute("stop", json!({}), limits::QMP_COMMAND_TIMEOUT);
        let noted = stopped.and_then(|_| self.note_events());
        noted.map_err(|source| SnapshotError::Qmp { doing: "pausing the guest", source })?;
        if self.stall.is_stalled() { Err(SnapshotError::Stalled) } else { Ok(()) }
    }

    /// See [`Vm::unsent_memory_bytes`](crate::Vm::unsent_memory_bytes).
    pub(crate) fn unsent_memory_bytes(&mut self, few_bytes: u64) -> Option<u64> {
        // A successor of an earlier release would not thaw the guest.
        if !self.is_memory_stored || self.machine.guest.may_be_frozen() {
            return None;
        }
        self.memory.unsaved_bytes(few_bytes).ok()
    }

    pub(crate) fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.stay_paused = stay;
        if self.paused && !stay {
            resume(&mut self.machine.qmp)?;
            self.paused = false;
            self.note_paused();
        }
        Ok(())
    }

    pub(crate) fn committed(&mut self) {
        self.memory.committed();
        // The throttle notices writes sooner if they cause page faults.
        self.memory.review_open_pages(!self.throttling.is_throttled());
        self.is_memory_stored = self.is_memory_offered;
    }

    /// Whether the guest has powered off. QEMU then exits, and this gives it some time to close its files.
    pub(crate) fn has_powered_off(&mut self) -> bool {
        // The connection may be closed by now, but the last events are read first.
        let _ = self.note_events();
        if !self.machine.qmp.has_guest_powered_off() {
            return false;
        }
        if self.machine.process.wait(limits::QUIT_TIMEOUT).is_none() {
            tracing::warn!(service = %self.machine.service, "QEMU is slow to exit after the guest has powered off");
        }
        true
    }

    /// Presses the power button. Some guests ignore it, so a repeated request also goes to the agent.
    pub(crate) fn request_shutdown(&mut self) -> Result<(), ControlError> {
        let Machine { qmp, guest, .. } = &mut self.machine;
        let pressed = qmp.execute("system_powerdown", json!({}), limits::QMP_COMMAND_TIMEOUT);
        pressed.map_err(|source| ControlError::Qmp { doing: "pressing the power button", source })?;
        if std::mem::replace(&mut self.is_asked_to_shut_down, true) {
            guest.request_shutdown(qmp);
        }
        Ok(())
    }

    /// Takes the ISO out of the drive, even if the guest has locked it.
    pub(crate) fn eject(&mut self) -> Result<(), ControlError> {
        let qmp = &mut self.machine.qmp;
        let ejected =
            qmp.execute("eject", json!({ "id": DRIVE_ID, "force": true }), limits::QMP_COMMAND_TIMEOUT);
        ejected.map_err(|source| ControlError::Qmp { doing: "ejecting the ISO", source })?;
        if let Err(error) =
            qmp.execute("blockdev-del", json!({ "node-name": ISO_ID }), limits::QMP_COMMAND_TIMEOUT)
        {
            tracing::warn!(%error, "the ejected ISO occupies space until the VM stops");
        }
        Ok(())
    }

    /// Ends QEMU and waits for its exit.
    pub(crate) fn quit(&mut self) -> Result<(), StopError> {
        let Machine { process, qmp, .. } = &mut self.machine;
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
