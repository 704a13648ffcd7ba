//! The interface between a node and a VM driver: traits, and the types in their signatures.

mod blocks;
mod console;
mod guest;
mod power;
mod proof;
pub(crate) mod throttle_control;
mod writes;

use std::error::Error;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sustain_proto::RegionName;
use sustain_store::{RegionSource, RestoreTarget};

use crate::error::{CheckError, ControlError, ExitReport, GuestError, SnapshotError, StartError, StopError};
use crate::gateway::Gateway;
use crate::spec::{Accel, MachineSpec, PortForward};

pub(crate) use blocks::chunk_bytes;
pub use blocks::{BlockRegion, BlockSource, ChunkContent, Unavailable};
pub use console::{Console, ConsoleOutput};
pub use guest::{
    ChannelEnd, GuestAgent, GuestCommand, GuestExit, GuestProgram, PortReader, ProgramOutput, WakeReport,
    WakeStep,
};
pub(crate) use guest::{PROGRAM_GRACE, shell_status};
pub use power::{Hardware, KernelState, Power, RestoreMode, requested_hardware};
pub use proof::{Installation, Proof, SavedRegions};
pub use writes::{FrozenRegion, WriteSource, Writes};

/// The region that holds the guest's memory.
pub const REGION_RAM: &str = "ram";

/// The region that holds CPU and device state.
pub const REGION_DEVICE: &str = "device";

/// The region that holds the guest's disk, if it has one.
pub const REGION_DISK: &str = "disk0";

/// The region that holds the ISO in the optical drive, if there is one.
pub const REGION_ISO: &str = "iso";

/// The region that holds the flash image with a UEFI guest's variables.
pub const REGION_UEFI_VARIABLES: &str = "uefi-vars";

pub(crate) const NO_LOADED_MEMORY: StartError =
    StartError::Unsupported { what: "use memory that is loaded already" };

/// Starts and restores VMs.
pub trait VmDriver: Send + Sync {
    /// Checks whether this host can currently restore a VM with this spec. A problem that affects only booting is not
    /// an error; it is reported in [`CheckReport::boot_problem`].
    ///
    /// # Errors
    /// Names the unmet requirement.
    fn check(&self, spec: &MachineSpec) -> Result<CheckReport, CheckError>;

    /// Boots a VM, with its console log in `run_dir`. The VM is killed when the handle is dropped or this process
    /// dies. A guest that powers off leaves a VM with [`Power::Off`].
    ///
    /// # Errors
    /// If the spec is invalid, the host lacks a requirement, or the VM fails to start.
    fn start(&self, spec: &MachineSpec, run_dir: &Path) -> Result<Box<dyn Vm>, StartError>;

    /// The regions that a restored VM loads on demand, through [`PreparedVm::set_disk`] and
    /// [`PreparedVm::set_iso`]. None by default.
    fn lazy_regions(&self, spec: &MachineSpec) -> Vec<RegionName> {
        let _ = spec;
        Vec::new()
    }

    /// The regions present in every snapshot. Empty if user-supplied programs choose the regions.
    fn regions(&self) -> &'static [&'static str] {
        &[]
    }

    /// Creates the files that a snapshot is restored into, and starts as much of the VM as possible while they are
    /// filled. [`PreparedVm::resume`] completes the restore; dropping the handle aborts it. The hardware is the
    /// snapshot's, whatever the spec says.
    ///
    /// # Errors
    /// As for [`VmDriver::start`].
    fn prepare(
        &self,
        spec: &MachineSpec,
        run_dir: &Path,
        mode: RestoreMode,
    ) -> Result<Box<dyn PreparedVm>, StartError>;

    /// Checks, without starting a process, that the host has room for a VM with `memory_bytes`, of which `held_bytes`
    /// are allocated already.
    ///
    /// # Errors
    /// If it has not, or the driver has no guest memory.
    fn check_memory(&self, spec: &MachineSpec, memory_bytes: u64, held_bytes: u64) -> Result<(), StartError> {
        let _ = (spec, memory_bytes, held_bytes);
        Err(NO_LOADED_MEMORY)
    }

    /// The memory that a VM and its snapshots need on this host, or 0 if that is unknown.
    fn memory_needed(&self, _spec: &MachineSpec) -> u64 {
        0
    }

    /// Shows whether this host can restore a snapshot, without running its guest. The result is `earlier` if neither
    /// the saved machine nor the host's programs have changed since. A driver without such a test returns `None`.
    fn prove(
        &self,
        _spec: &MachineSpec,
        _run_dir: &Path,
        _regions: &SavedRegions<'_>,
        _earlier: Option<&Proof>,
    ) -> Option<Proof> {
        None
    }

    /// Creates guest memory that contains only zeros, for [`PreparedVm::set_memory`].
    ///
    /// # Errors
    /// If the file cannot be created, or the driver has no guest memory.
    fn create_memory(&self, bytes: u64) -> Result<File, StartError> {
        let _ = bytes;
        Err(NO_LOADED_MEMORY)
    }
}

/// A VM that is being restored.
pub trait PreparedVm: Send + Sync {
    /// The target that the store writes the snapshot's regions to.
    fn target(&self) -> &dyn RestoreTarget;

    /// Sets the source of the disk's chunks. The target omits [`REGION_DISK`]; the disk fetches chunks on demand and
    /// prefetches the rest. If the snapshot has a disk, call this before [`PreparedVm::resume`], and as early as
    /// possible, because QEMU cannot start without it.
    fn set_disk(&mut self, source: Arc<dyn BlockSource>) {
        drop(source);
    }

    /// Sets the source of the ISO's chunks, before the store fills the regions. The target then omits [`REGION_ISO`],
    /// and the drive fetches chunks on demand.
    fn set_iso(&mut self, source: Arc<dyn BlockSource>) {
        drop(source);
    }

    /// Sets the guest's memory to a file from [`VmDriver::create_memory`] that the caller fills. Call this after
    /// [`PreparedVm::set_disk`] and [`PreparedVm::set_iso`]. The target then omits [`REGION_RAM`].
    ///
    /// # Errors
    /// If the host has no room for the VM, or the VM has memory already or needs none.
    fn set_memory(&mut self, memory: File) -> Result<(), StartError> {
        drop(memory);
        Err(NO_LOADED_MEMORY)
    }

    /// Lets [`PreparedVm::resume`] return a VM that awaits its boot, if this host cannot resume a memory that the
    /// snapshot calls optional.
    fn allow_boot(&mut self) {}

    /// Resumes the VM from the snapshot, after the store has filled all regions.
    ///
    /// # Errors
    /// If a region is missing or has the wrong size, or QEMU rejects the state.
    fn resume(self: Box<Self>) -> Result<Box<dyn Vm>, StartError>;
}

/// A VM. Dropping it kills it.
pub trait Vm: Send {
    /// The process id, or 0 while the VM is powered off.
    fn pid(&self) -> u32;

    /// The port forwards, with automatically assigned ports filled in. Empty while the VM is powered off.
    fn forwards(&self) -> &[PortForward];

    /// Polls the VM's state. A VM that is powered off reports [`VmState::Paused`]; see [`Vm::power`].
    fn state(&mut self) -> VmState;

    /// Timings of the restore that produced this VM, or `None` if it was booted.
    fn resume_timings(&self) -> Option<ResumeTimings> {
        None
    }

    /// Takes a consistent snapshot: pauses the VM, saves the device state, passes the requested parts of each region
    /// to the sink, and resumes the VM even if the sink fails.
    ///
    /// # Errors
    /// If the VM has exited, cannot be paused, saved or resumed, or if the sink fails.
    fn snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError>;

    /// Takes a *cut*: a snapshot of the disk at one instant, without a pause, that a restore treats like a power cut.
    /// With `memory_bytes`, it also carries about that much of the memory that is not stored yet, which makes a later
    /// [`Vm::snapshot`] small.
    ///
    /// # Errors
    /// As for [`Vm::snapshot`].
    fn cut(
        &mut self,
        scope: SnapshotScope,
        _memory_bytes: Option<u64>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        self.snapshot(scope, sink)
    }

    /// The disk's writes after the last committed cut, if the driver streams them. Whoever takes any must pass them to
    /// the log that the VM's later sinks continue.
    fn write_source(&self) -> Option<Arc<dyn WriteSource>> {
        None
    }

    /// The space on this host that [`Vm::evict_disk`] could free at most.
    fn cached_disk_bytes(&self) -> u64 {
        0
    }

    /// Frees about `bytes` of the disk's blocks, which are read from `stored` from now on. That source must have the
    /// last committed state except in the `unsaved` ranges, and may move only to later snapshots. Returns the bytes
    /// that will be freed.
    ///
    /// # Errors
    /// If the disk's files or its server fail.
    fn evict_disk(
        &mut self,
        _stored: Arc<dyn BlockSource>,
        _unsaved: &[Range<u64>],
        _bytes: u64,
    ) -> Result<u64, crate::error::DiskError> {
        Ok(0)
    }

    /// Whether the last cut has lent a disk with bulk data, and the snapshot of that cut has been stored.
    fn has_stored_bulk(&mut self) -> bool {
        false
    }

    /// Frees that data, which is read from `stored` from now on. That source must be the snapshot of that cut, and may
    /// move only to later ones. Without it, the disk keeps the data like any other.
    ///
    /// # Errors
    /// If the disk's server fails.
    fn fold_bulk(&mut self, _stored: Option<Arc<dyn BlockSource>>) -> Result<(), crate::error::DiskError> {
        Ok(())
    }

    /// The memory that cuts have yet to carry, if that is known. It includes the latest writes if it is at most
    /// `few_bytes`.
    fn unsent_memory_bytes(&mut self, _few_bytes: u64) -> Option<u64> {
        Some(0)
    }

    /// Whether the VM is off only because it was restored from a cut.
    fn awaits_boot(&self) -> bool {
        false
    }

    /// Whether the VM's snapshots say that a host which cannot resume their memory may boot their disk instead. A
    /// restored VM begins with the answer of its snapshot.
    fn is_memory_optional(&self) -> bool {
        false
    }

    /// Sets what the next snapshots say about that.
    fn set_memory_optional(&mut self, _is_optional: bool) {}

    /// The arguments with which a self-contained VM's kernel has last booted.
    fn kernel_args(&self) -> Option<String> {
        None
    }

    /// With `true`, the VM stays paused after its next snapshot, so that the snapshot contains its final state. With
    /// `false`, it resumes now and after later snapshots.
    ///
    /// # Errors
    /// If the VM has exited or cannot be resumed.
    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError>;

    /// Records that the last snapshot is stored, which makes it the baseline for change tracking. Without this call,
    /// the next [`SnapshotScope::Changes`] snapshot also includes that snapshot's changes.
    fn committed(&mut self);

    /// The bytes of its disk that the guest has changed, summed over the intervals between snapshots. `None` if that
    /// is unknown.
    fn disk_written_bytes(&mut self) -> Option<u64> {
        None
    }

    /// The throttle of a VM that is powered on, if its driver has any.
    fn throttle_control(&mut self) -> Option<&mut dyn throttle_control::ThrottleControl> {
        None
    }

    /// Returns a handle for running programs in the guest. It is separate from the VM, so that snapshots and
    /// monitoring continue while a program runs.
    ///
    /// # Errors
    /// If the driver does not support this, or no agent is running in the guest yet.
    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError>;

    /// Takes the guest channel. Returns `None` if the VM has none or it was already taken.
    fn take_channel(&mut self) -> Option<ChannelEnd> {
        None
    }

    /// Returns a reader for the channel that waits while a snapshot captures the VM.
    fn channel_reader(&self) -> Option<PortReader> {
        None
    }

    /// Reports panics and reboots, as of the last call of [`Vm::state`].
    fn kernel_state(&self) -> KernelState {
        KernelState::default()
    }

    /// Gives a self-contained VM that is powered off this cloud-init seed.
    ///
    /// # Errors
    /// If the VM is of another kind or runs, or the seed cannot be written. The previous seed then remains.
    fn replace_seed(&mut self, _image: &[u8]) -> Result<(), StartError> {
        Err(StartError::Unsupported { what: "use a cloud-init seed" })
    }

    /// Takes the result of the post-restore steps. Returns `None` if the VM was not restored, the steps are still
    /// running, or the result was already taken.
    fn take_wake_report(&mut self) -> Option<WakeReport> {
        None
    }

    /// Why the guest's clock is currently not kept in step with the host's, for example because the guest has no
    /// agent. Reflects the last call of [`Vm::state`] and does not block.
    fn clock_warning(&mut self) -> Option<String> {
        None
    }

    /// Translates a past host time into guest time, both in milliseconds since 1970. The result is a lower bound on
    /// the timestamps that the guest has assigned since then, even if its clock was corrected or the VM restored in
    /// between; 0 if there is no such bound. May wait for the guest agent.
    ///
    /// # Errors
    /// If the guest has a clock of its own and no agent answers.
    fn guest_time_ms(&mut self, host_ms: u64) -> Result<u64, GuestError> {
        Ok(host_ms)
    }

    /// The power state. A guest that has powered itself off is noticed by [`Vm::state`] and [`Vm::snapshot`].
    fn power(&self) -> Power {
        Power::On
    }

    /// Asks the guest to shut down, and returns without waiting: poll [`Vm::state`], then [`Vm::power`]. A guest that
    /// is still booting may miss the request, so repeat it every few seconds. Does nothing if the VM is powered off.
    ///
    /// # Errors
    /// If the request cannot be delivered.
    fn request_shutdown(&mut self) -> Result<(), ControlError> {
        Err(ControlError::Unsupported { what: "shut down" })
    }

    /// Cuts the power. The disk keeps every completed write. Does nothing if the VM is powered off.
    ///
    /// # Errors
    /// If the process cannot be ended.
    fn power_off(&mut self) -> Result<(), ControlError> {
        Err(ControlError::Unsupported { what: "power off" })
    }

    /// Boots a VM that is powered off from its disk, with the spec's memory, CPUs, CPU model, machine type, kernel
    /// arguments, disk size and network. The next snapshot may be of [`SnapshotScope::Changes`]. The process id, the
    /// forwards, the channel and the agent are new afterwards. Does nothing if the VM is powered on.
    ///
    /// # Errors
    /// As for [`VmDriver::start`]. The VM then remains powered off, with its disk intact.
    fn power_on(&mut self, spec: &MachineSpec) -> Result<(), StartError> {
        let _ = spec;
        Err(StartError::Unsupported { what: "power on" })
    }

    /// The current hardware, or `None` if the driver has no such notion.
    fn hardware(&self) -> Option<Hardware> {
        None
    }

    /// The serial console, or `None` if the driver has none.
    fn console(&self) -> Option<Arc<dyn Console>> {
        None
    }

    /// The gateway, if the VM is powered on and has one.
    fn gateway(&self) -> Option<Gateway> {
        None
    }

    /// Why clients do not reach the guest as [`MachineSpec::gateway`] asks. Does not block.
    fn gateway_warning(&self) -> Option<String> {
        None
    }

    /// Replaces the port forwards. Those that remain keep their assigned ports and their connections. Does nothing if
    /// the VM is powered off.
    ///
    /// # Errors
    /// If a forward is invalid or its address is in use. [`Vm::forwards`] shows which are in effect.
    fn set_forwards(&mut self, forwards: &[PortForward]) -> Result<(), ControlError> {
        let _ = forwards;
        Err(ControlError::Unsupported { what: "change its ports while it runs" })
    }

    /// Removes the ISO from the optical drive and from later snapshots, in either power state. Does nothing if there
    /// is none.
    ///
    /// # Errors
    /// If QEMU fails.
    fn eject(&mut self) -> Result<(), ControlError> {
        Ok(())
    }

    /// Stops the VM immediately, like a power cut, and waits for its process to exit.
    ///
    /// # Errors
    /// If the process cannot be killed.
    fn stop(self: Box<Self>) -> Result<(), StopError>;
}

/// How much data a snapshot passes to its sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotScope {
    /// Every region in full.
    Whole,
    /// The changes since the last [`committed`](Vm::committed) snapshot, or since the snapshot that the VM was
    /// restored from. A driver that does not track changes passes everything.
    Changes,
}

/// Receives a snapshot's regions.
pub trait SnapshotSink {
    /// Stores a region or part of it. The source is valid only during the call.
    ///
    /// With `changed`, only the chunks ([`CHUNK_BYTES`](sustain_proto::limits::CHUNK_BYTES)) that overlap those byte
    /// ranges are stored. Other chunks keep their content from an earlier call for this region, or else from the
    /// parent snapshot. Without `changed`, the entire region is stored. If a chunk is passed more than once, the last
    /// version wins.
    ///
    /// The ranges are as fine as the driver knows them, and no byte outside of them has changed. A sink may therefore
    /// read either the ranges alone or their chunks. Other chunks may be unreadable.
    ///
    /// # Errors
    /// Any error fails the snapshot.
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>>;

    /// Stores a region that has grown since the parent snapshot. Outside of `changed`, it has the parent's content,
    /// followed by zeros. By default the entire region is stored.
    ///
    /// # Errors
    /// Any error fails the snapshot.
    fn grown_region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: &[Range<u64>],
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let _ = changed;
        self.region(name, source, None)
    }

    /// Receives the ranges of a stored region that the guest has recently read, and probably has in its memory.
    fn guest_reads(&mut self, _name: &RegionName, _source: &dyn RegionSource, _ranges: &[Range<u64>]) {}

    /// Whether the changes of the disk suffice even for [`SnapshotScope::Whole`]. All of the disk is then readable.
    fn continues_disk(&self) -> bool {
        false
    }

    /// Whether the sink continues a log that has the writes from [`Vm::write_source`], and therefore accepts
    /// [`SnapshotSink::writes`].
    fn takes_writes(&self) -> bool {
        false
    }

    /// Receives the rest of a disk's stream of writes, instead of a call of [`SnapshotSink::region`]. The changed
    /// ranges of `frozen` are offered again until it is told that they are stored.
    ///
    /// # Errors
    /// Any error fails the snapshot.
    fn writes(
        &mut self,
        _name: &RegionName,
        _writes: &Writes,
        _frozen: Box<dyn FrozenRegion>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        Err("the sink takes no stream of writes".into())
    }

    /// Whether the snapshot has been cancelled because the VM is stopping. Drivers poll this during long waits.
    fn is_cancelled(&self) -> bool {
        false
    }
}

/// The result of [`VmDriver::check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    /// The QEMU program.
    pub qemu: PathBuf,
    /// The version string that it reports.
    pub qemu_version: String,
    /// The accelerator that will be used. QEMU's driver never reports [`Accel::Auto`].
    pub accel: Accel,
    /// Memory available on the host, or under this process's cgroup limit if that is less.
    pub memory_available_bytes: u64,
    /// How writes to guest memory will be tracked, or `None` if the driver has no guest memory.
    pub tracking: Option<TrackingReport>,
    /// Why this host can restore the VM but not boot it, or `None` if it can do both.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot_problem: Option<String>,
}

/// The method of tracking writes to guest memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrackingReport {
    /// The kernel tracks writes, which keeps pauses short.
    Kernel,
    /// All memory is compared with a copy, which doubles memory use and lengthens pauses.
    Comparison {
        /// Why kernel tracking is unavailable.
        reason: String,
        /// How to enable it.
        hint: String,
    },
}

/// The state of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmState {
    /// The guest is running.
    Running,
    /// The guest is paused.
    Paused,
    /// The guest is paused by a disk I/O error. Calls of [`Vm::state`] retry the I/O, with exponential backoff.
    Stalled,
    /// The process exists but is permanently unresponsive.
    Hung {
        /// How long it has not responded.
        silent: Duration,
    },
    /// The process has exited.
    Exited(ExitReport),
}

/// How long each step of a snapshot took.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct SnapshotTimings {
    /// The guest's pause, measured by QEMU's stop and resume timestamps.
    pub pause_ms: f64,
    /// Before the pause: finding and copying changes, including time in the sink.
    pub before_ms: f64,
    /// Pausing the guest.
    pub stop_ms: f64,
    /// During the pause: finding and copying the last written pages.
    pub memory_ms: f64,
    /// During the pause: saving device state, concurrently.
    pub device_ms: f64,
    /// During the pause: freezing the disk, concurrently.
    pub freeze_ms: f64,
    /// Resuming the guest.
    pub resume_ms: f64,
    /// After the pause: passing the remaining data to the sink, including time in the sink.
    pub after_ms: f64,
}

/// How long each step of [`PreparedVm::resume`] took.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct ResumeTimings {
    /// Waiting for QEMU, which starts while memory is filled, to answer its setup commands.
    pub start_ms: f64,
    /// Loading device state.
    pub load_ms: f64,
    /// Resuming the guest.
    pub resume_ms: f64,
}

/// Converts a duration to the unit of the timing reports.
pub(crate) fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
