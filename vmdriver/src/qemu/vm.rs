//! A QEMU VM and its power states.
//!
//! ```text
//!            the guest powers off, or power_off
//! on: QEMU, memory ─────────────────────────────▶ off: only the chassis
//!         │        ◀─────────────────────────────
//!         ▼                   power_on
//! exited or hung
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_proto::{CpuTimes, ThrottleSetting, Work};

use super::boot_files::BootFile;
use super::chassis::Chassis;
use super::device_header::MachineDescription;
use super::network::Network;
use super::plan::{Plan, Qemu};
use super::running::Running;
use super::{disk, probe};
use crate::disk::{BlockSource, Disk, DiskError};
use crate::driver::throttle_control::{MemorySample, ThrottleControl};
use crate::driver::{
    ChannelEnd, Console, GuestAgent, Hardware, KernelState, PortReader, Power, REGION_DEVICE, ResumeTimings,
    SnapshotScope, SnapshotSink, SnapshotTimings, Vm, VmState, WakeReport, WriteSource, milliseconds,
};
use crate::error::{CheckError, ControlError, GuestError, SnapshotError, StartError, StopError};
use crate::firewall::Policy;
use crate::gateway::Gateway;
use crate::memory::precopy::offer;
use crate::memory::region_bytes::RegionBytes;
use crate::spec::{Accel, Firmware, MachineSpec, PortForward, SpecError, check_forwards};

pub(crate) struct QemuVm {
    /// Declared before `chassis`, so that QEMU exits before its disk is removed.
    running: Option<Running>,
    chassis: Chassis,
    /// The hardware that it has, or last had.
    description: MachineDescription,
    resumed: Option<ResumeTimings>,
}

impl QemuVm {
    /// A VM that is powered on, or off if `running` is `None`.
    pub(crate) fn new(running: Option<Running>, chassis: Chassis, description: MachineDescription) -> Self {
        Self { running, chassis, description, resumed: None }
    }

    /// Attaches the timings of the restore.
    pub(crate) fn restored(self, timings: ResumeTimings) -> Self {
        Self { resumed: Some(timings), ..self }
    }

    /// Ends QEMU and releases its resources if the guest has powered off. Returns whether it has.
    fn notice_power_off(&mut self) -> bool {
        let is_off = self.running.as_mut().is_some_and(Running::has_powered_off);
        if is_off {
            self.running = None;
        }
        is_off
    }

    fn snapshot_off(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        let started = Instant::now();
        if let Some(disk) = &mut self.chassis.disk {
            disk::check(disk)?;
        }
        // Ending a stream would make the next checkpoint read all that was written since the last stored snapshot.
        let streams = self.chassis.is_streaming();
        let frozen = self.chassis.freeze(scope, false, streams)?;
        offer_header(&self.description.powered_off(), sink)?;
        self.chassis.offer(frozen, scope, sink)?;
        Ok(SnapshotTimings { after_ms: milliseconds(started.elapsed()), ..SnapshotTimings::default() })
    }

    /// Makes every check of a power-on, and changes nothing.
    fn plan(&self, spec: &MachineSpec) -> Result<Plan, CheckError> {
        let invalid = |source| CheckError::Spec { service: spec.service.clone(), source };
        spec.validate().map_err(invalid)?;
        let chassis = &self.chassis;
        let has_kernel = chassis.boot_files.is_some() || spec.kernel.is_some();
        if !has_kernel && chassis.disk.is_none() {
            return Err(invalid(SpecError::NothingToBoot));
        }
        let qemu = Qemu::find(spec, &chassis.settings)?;
        let accel = qemu.choose_accel(spec.accel)?;
        qemu.check_memory(spec)?;
        let mut hardware = spec.clone();
        hardware.machine = probe::machine::check(&qemu.path, spec, accel)?;
        let blueprint = chassis.blueprint(hardware, accel, chassis.carries(BootFile::Iso));
        Plan::new(qemu, blueprint, Policy::of(spec), &chassis.run_dir)
    }
}

/// Passes the device region of a VM without device state to the sink.
fn offer_header(description: &MachineDescription, sink: &mut dyn SnapshotSink) -> Result<(), SnapshotError> {
    let header =
        description.to_header().map_err(|error| SnapshotError::Save { reason: error.to_string() })?;
    offer(sink, REGION_DEVICE, &RegionBytes(header), None)
}

impl ThrottleControl for QemuVm {
    fn look(&mut self) -> Work {
        let disk = self.chassis.disk.as_ref();
        self.running
            .as_mut()
            .map(|running| running.throttling.look(disk, running.memory.open_pages()))
            .unwrap_or_default()
    }

    fn sample(&mut self, rescans: bool) -> Option<MemorySample> {
        let running = self.running.as_mut()?;
        let faults = rescans.then(|| running.throttling.faults());
        if rescans {
            running.throttling.suspend_for_scan(&mut running.machine.qmp);
        }
        running.memory.sample(faults)
    }

    fn cpu_times(&self) -> CpuTimes {
        self.running.as_ref().map(|running| running.throttling.cpu_times()).unwrap_or_default()
    }

    fn take_held_time(&mut self) -> Duration {
        let Some(running) = &mut self.running else { return Duration::ZERO };
        running.throttling.take_held_time(&mut running.machine.qmp)
    }

    fn apply(&mut self, setting: ThrottleSetting) {
        if let Some(running) = &mut self.running {
            running.throttling.apply(setting, &mut running.machine.qmp, &self.chassis);
            running.machine.guest.clock.note_setting(setting);
        }
    }
}

impl Vm for QemuVm {
    fn pid(&self) -> u32 {
        self.running.as_ref().map_or(0, |running| running.machine.process.pid())
    }

    fn forwards(&self) -> &[PortForward] {
        self.running.as_ref().map_or(&[], |running| running.machine.forwards.assigned())
    }

    fn resume_timings(&self) -> Option<ResumeTimings> {
        self.resumed
    }

    fn state(&mut self) -> VmState {
        let Some(running) = &mut self.running else { return VmState::Paused };
        let state = running.state();
        let may_be_off = matches!(state, VmState::Exited(_)) || running.machine.qmp.has_guest_powered_off();
        if may_be_off && self.notice_power_off() { VmState::Paused } else { state }
    }

    fn snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        self.notice_power_off();
        let Some(running) = &mut self.running else { return self.snapshot_off(scope, sink) };
        match running.snapshot(&mut self.chassis, &mut self.description, scope, sink) {
            // The sink may have part of the memory, so this snapshot cannot become one of the VM that is off.
            Err(_) if self.notice_power_off() => Err(SnapshotError::PoweredOff),
            result => result,
        }
    }

    fn cut(
        &mut self,
        scope: SnapshotScope,
        memory_bytes: Option<u64>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        let started = Instant::now();
        let frozen = match &mut self.running {
            Some(running) => running.cut(&mut self.chassis, scope, memory_bytes, sink)?,
            None => self.chassis.cut(scope, memory_bytes.is_none())?,
        };
        offer_header(&self.description.cut(), sink)?;
        self.chassis.offer(frozen, scope, sink)?;
        Ok(SnapshotTimings { after_ms: milliseconds(started.elapsed()), ..SnapshotTimings::default() })
    }

    fn write_source(&self) -> Option<Arc<dyn WriteSource>> {
        self.chassis.write_source()
    }

    fn cached_disk_bytes(&self) -> u64 {
        self.chassis.disk.as_ref().map_or(0, Disk::cached_bytes)
    }

    fn evict_disk(
        &mut self,
        stored: Arc<dyn BlockSource>,
        unsaved: &[Range<u64>],
        bytes: u64,
    ) -> Result<u64, DiskError> {
        self.chassis.disk.as_mut().map_or(Ok(0), |disk| disk.evict(stored, unsaved, bytes))
    }

    fn has_stored_bulk(&mut self) -> bool {
        self.chassis.disk.as_mut().is_some_and(Disk::has_stored_bulk)
    }

    fn fold_bulk(&mut self, stored: Option<Arc<dyn BlockSource>>) -> Result<(), DiskError> {
        self.chassis.disk.as_mut().map_or(Ok(()), |disk| disk.fold_bulk(stored))
    }

    fn unsent_memory_bytes(&mut self, few_bytes: u64) -> Option<u64> {
        self.running.as_mut()?.unsent_memory_bytes(few_bytes)
    }

    fn awaits_boot(&self) -> bool {
        self.description.is_cut
    }

    fn is_memory_optional(&self) -> bool {
        self.description.is_memory_optional
    }

    fn set_memory_optional(&mut self, is_optional: bool) {
        self.description.is_memory_optional = is_optional;
    }

    fn kernel_args(&self) -> Option<String> {
        self.description.kernel_args.clone()
    }

    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.running.as_mut().map_or(Ok(()), |running| running.stay_after_snapshot(stay))
    }

    fn committed(&mut self) {
        self.running.iter_mut().for_each(Running::committed);
        self.chassis.committed();
    }

    fn disk_written_bytes(&mut self) -> Option<u64> {
        self.chassis.disk.as_ref().map_or(Some(0), |disk| disk.written_bytes().ok())
    }

    fn throttle_control(&mut self) -> Option<&mut dyn ThrottleControl> {
        if self.running.is_some() { Some(self) } else { None }
    }

    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        let machine = &mut self.running.as_mut().ok_or(GuestError::Absent)?.machine;
        machine.guest.agent(&mut machine.qmp)
    }

    fn take_channel(&mut self) -> Option<ChannelEnd> {
        self.running.as_mut()?.machine.guest.take_channel()
    }

    fn channel_reader(&self) -> Option<PortReader> {
        Some(self.running.as_ref()?.machine.guest.port_reader())
    }

    fn kernel_state(&self) -> KernelState {
        self.running.as_ref().map(|running| running.machine.qmp.kernel).unwrap_or_default()
    }

    fn replace_seed(&mut self, image: &[u8]) -> Result<(), StartError> {
        if self.running.is_some() {
            return Err(StartError::Unsupported { what: "replace the seed of a running VM" });
        }
        let Some(files) = &mut self.chassis.boot_files else {
            return Err(StartError::Unsupported { what: "add a seed to a VM that is not self-contained" });
        };
        files
            .replace_seed(image)
            .map_err(|source| StartError::BootFiles { path: self.chassis.run_dir.clone(), source })
    }

    fn take_wake_report(&mut self) -> Option<WakeReport> {
        self.running.as_mut()?.machine.guest.take_wake_report()
    }

    fn clock_warning(&mut self) -> Option<String> {
        self.running.as_ref()?.machine.guest.clock.warning(Instant::now())
    }

    fn guest_time_ms(&mut self, host_ms: u64) -> Result<u64, GuestError> {
        let machine = &mut self.running.as_mut().ok_or(GuestError::Absent)?.machine;
        machine.guest.guest_time_ms(&mut machine.qmp, host_ms)
    }

    fn power(&self) -> Power {
        if self.running.is_some() { Power::On } else { Power::Off }
    }

    fn request_shutdown(&mut self) -> Result<(), ControlError> {
        match self.running.as_mut().map(Running::request_shutdown) {
            Some(Err(error)) if !self.notice_power_off() => Err(error),
            _ => Ok(()),
        }
    }

    fn power_off(&mut self) -> Result<(), ControlError> {
        self.running.as_mut().map_or(Ok(()), Running::quit)?;
        self.running = None;
        Ok(())
    }

    fn power_on(&mut self, spec: &MachineSpec) -> Result<(), StartError> {
        self.notice_power_off();
        if self.running.is_some() {
            return Ok(());
        }
        let mut plan = self.plan(spec)?;
        let chassis = &mut self.chassis;
        chassis.network = chassis.network.take().or_else(|| Network::of(spec, None));
        disk::enlarge(&mut chassis.disk, spec, &chassis.run_dir, &chassis.settings.disk)?;
        plan.blueprint.has_disk = chassis.disk.is_some();
        let (running, description) = Running::boot(&plan, chassis)?;
        (self.running, self.description, self.resumed) = (Some(running), description, None);
        Ok(())
    }

    fn hardware(&self) -> Option<Hardware> {
        let MachineDescription { memory_bytes, cpus, cpu, machine, .. } = &self.description;
        Some(Hardware {
            memory_bytes: *memory_bytes,
            cpus: *cpus,
            cpu: cpu.clone(),
            machine: machine.clone(),
            accel: self.description.accelerator().unwrap_or(Accel::Auto),
            firmware: if self.chassis.carries(BootFile::Variables) { Firmware::Uefi } else { Firmware::Bios },
            disk_bytes: self.chassis.disk.as_ref().map(Disk::bytes),
            has_iso: self.chassis.carries(BootFile::Iso),
        })
    }

    fn console(&self) -> Option<Arc<dyn Console>> {
        Some(self.chassis.serial.clone())
    }

    fn gateway(&self) -> Option<Gateway> {
        self.running.as_ref()?.machine.gateway().cloned()
    }

    fn gateway_warning(&self) -> Option<String> {
        let machine = &self.running.as_ref()?.machine;
        if let Some(why) = &machine.gateway_refusal {
            return Some(format!(
                "the VM has no gateway, so it sees all clients as 10.0.2.2, gets no UDP, and loses its connections \
                 when it moves: {why}"
            ));
        }
        machine.gateway()?.quietly(|router| router.is_ignored()).then(|| {
            "the guest does not answer its clients' addresses; unless it is booting, it needs a default route via \
             10.0.2.2, which DHCP supplies, or else `--client-addresses hidden`"
                .to_owned()
        })
    }

    fn set_forwards(&mut self, forwards: &[PortForward]) -> Result<(), ControlError> {
        check_forwards(forwards)?;
        let Some(Running { machine, .. }) = &mut self.running else { return Ok(()) };
        machine.set_forwards(forwards)
    }

    fn eject(&mut self) -> Result<(), ControlError> {
        if self.chassis.carries(BootFile::Iso) {
            self.running.as_mut().map_or(Ok(()), Running::eject)?;
            self.chassis.boot_files.iter_mut().for_each(|files| files.remove(BootFile::Iso));
        }
        Ok(())
    }

    fn stop(mut self: Box<Self>) -> Result<(), StopError> {
        self.running.as_mut().map_or(Ok(()), Running::quit)
    }
}
