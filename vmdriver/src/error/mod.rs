//! Error types, one per operation. A message names the failed action; its cause is in `source`.

mod control;
mod disk;
mod guest;
mod program;
mod qmp;

use std::error::Error;
use std::path::PathBuf;
use std::{fmt, io};

use sustain_proto::human::Size;
use sustain_proto::{RegionName, ServiceName};

use crate::spec::SpecError;

pub use control::ControlError;
pub use disk::{DiskError, ImageError};
pub use guest::GuestError;
pub use program::ProgramError;
pub use qmp::QmpError;

/// The category of an error, which determines exit codes and hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The spec is invalid on any host.
    Invalid,
    /// A program or file is missing on this host; check the installation and the configuration.
    Missing,
    /// The host has too little free memory.
    NoMemory,
    /// The snapshot's regions do not match the VM.
    Corrupt,
    /// The VM has exited.
    Gone,
    /// An earlier operation is still in progress.
    Busy,
    /// The VM does not support the operation.
    Unsupported,
    /// Anything else.
    Failed,
}

/// Why a VM cannot start on this host.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The spec is invalid.
    #[error("invalid VM configuration for service {service}")]
    Spec {
        /// The service.
        service: ServiceName,
        /// The violated rule.
        source: SpecError,
    },
    /// A file needed for booting cannot be read.
    #[error("cannot read the guest's {what} {}", path.display())]
    GuestFile {
        /// The kind of file: kernel, initramfs or disk.
        what: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// QEMU cannot be run.
    #[error("cannot run QEMU ({})", path.display())]
    Qemu {
        /// The program.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The program is not QEMU, or is too old.
    #[error("{} reports {found:?}: QEMU {oldest} or newer is needed", path.display())]
    QemuVersion {
        /// The program.
        path: PathBuf,
        /// Its output for `--version`.
        found: String,
        /// The oldest supported version.
        oldest: &'static str,
    },
    /// The spec requires KVM, which does not work on this host.
    #[error("KVM is required but does not work on this host; the accelerator `tcg` emulates the VM instead")]
    NoKvm,
    /// A program of the command driver is missing or failed.
    #[error("cannot run service {service} with its programs")]
    Program {
        /// The service.
        service: ServiceName,
        /// The underlying error.
        source: ProgramError,
    },
    /// There is too little free memory. Starting anyway would trigger the OOM killer.
    #[error(
        "service {service} needs {} of memory, including QEMU's overhead, but only {} is available on the host or \
         in this cgroup",
        Size(*needed_bytes),
        Size(*available_bytes)
    )]
    Memory {
        /// The service.
        service: ServiceName,
        /// Guest memory plus overhead.
        needed_bytes: u64,
        /// Memory available on the host or under the cgroup limit.
        available_bytes: u64,
    },
    /// The host's free memory cannot be determined.
    #[error("cannot read the host's free memory from /proc/meminfo")]
    HostMemory {
        /// The underlying error.
        source: io::Error,
    },
    /// The KVM probe timed out. It is repeated by the next check.
    #[error(
        "cannot tell whether KVM works, because its probe timed out: try again when the host is less busy, or set \
         accel = \"tcg\" to emulate"
    )]
    KvmUndecided,
    /// No UEFI firmware is installed.
    #[error("UEFI needs the OVMF firmware: install ovmf (Debian, Ubuntu) or edk2-ovmf (Fedora, Arch)")]
    NoOvmf,
    /// QEMU does not know the machine type or CPU model, or cannot combine them with the VM's devices.
    #[error(
        "QEMU cannot build machine type {machine} with CPU model {cpu} (the type must be a q35 of `qemu-system-x86_64 \
         -machine help`; the model x86-64-v2, x86-64-v3 or one of `-cpu help`, or `--cpu common`): {reason}"
    )]
    Machine {
        /// The machine type.
        machine: String,
        /// The CPU model.
        cpu: String,
        /// QEMU's message.
        reason: String,
    },
    /// QEMU cannot load the kernel or the initramfs.
    #[error("QEMU cannot boot the kernel {}: {reason}", path.display())]
    Kernel {
        /// The kernel.
        path: PathBuf,
        /// QEMU's message.
        reason: String,
    },
    /// A guest cannot join the LAN through this interface.
    #[error("cannot use the interface {interface:?} for guests: {why}")]
    Lan {
        /// The interface's name.
        interface: String,
        /// The cause and its remedy.
        why: String,
    },
    /// The host lacks features of the CPU model that the nodes had in common. It can still boot the guest.
    #[error(
        "its CPU lacks {missing}; `snapctl service set NAME --cpu common` chooses what all nodes have now, and in a \
         configuration file, `cpu = \"x86-64-v2\"` fits every node from the guest's next boot"
    )]
    CpuFeatures {
        /// The names of the features.
        missing: String,
    },
}

/// Why a VM did not boot or resume from a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A preliminary check failed.
    #[error(transparent)]
    Check(#[from] CheckError),
    /// The console log cannot be created.
    #[error("cannot use {} for the VM's console log", path.display())]
    RunDir {
        /// The path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A memory file cannot be created.
    #[error("cannot create a memory file of {bytes} bytes for {what}")]
    MemoryFile {
        /// Its purpose.
        what: &'static str,
        /// Its size.
        bytes: u64,
        /// The underlying error.
        source: io::Error,
    },
    /// A process, thread or socket cannot be created.
    #[error("cannot start QEMU's process")]
    Spawn {
        /// The underlying error.
        source: io::Error,
    },
    /// QEMU exited during startup.
    #[error("QEMU exited while {doing}: {report}")]
    Exited {
        /// The operation.
        doing: &'static str,
        /// Its exit status.
        report: Box<ExitReport>,
    },
    /// A QMP command failed.
    #[error("QEMU failed while {doing}")]
    Qmp {
        /// The operation.
        doing: &'static str,
        /// The QMP error.
        source: QmpError,
    },
    /// The guest's disk cannot be created.
    #[error("cannot create the guest's disk")]
    Disk {
        /// The underlying error.
        source: DiskError,
    },
    /// A required region was not restored.
    #[error("the snapshot has no region {name}, which the VM requires")]
    RegionMissing {
        /// The region.
        name: &'static str,
    },
    /// A region's size does not match the VM.
    #[error(
        "the snapshot's region {name} has {found_bytes} bytes, but the configured VM has {expected_bytes}"
    )]
    RegionSize {
        /// The region.
        name: &'static str,
        /// The size in the spec.
        expected_bytes: u64,
        /// The size in the snapshot.
        found_bytes: u64,
    },
    /// The snapshot was taken on an incompatible machine.
    #[error("the snapshot was taken with {what} {saved} and cannot be restored with {here}")]
    Incompatible {
        /// The property that differs.
        what: &'static str,
        /// Its value in the snapshot.
        saved: String,
        /// Its value on this host.
        here: String,
    },
    /// The header of the device region is invalid.
    #[error("cannot read the snapshot's device state: {reason}")]
    DeviceHeader {
        /// The problem.
        reason: String,
    },
    /// A program of the command driver failed.
    #[error("cannot start the service with its programs")]
    Program {
        /// The underlying error.
        #[from]
        source: ProgramError,
    },
    /// QEMU rejected the device state.
    #[error("QEMU cannot load the snapshot's device state: {reason}")]
    Load {
        /// QEMU's error and its last output.
        reason: String,
    },
    /// The driver lacks the operation.
    #[error("this service's driver cannot {what}")]
    Unsupported {
        /// The operation.
        what: &'static str,
    },
    /// The firmware, kernel or media cannot be placed in the VM's directory.
    #[error("cannot write the VM's boot files to {}", path.display())]
    BootFiles {
        /// The VM's directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Why a snapshot failed. The VM keeps running unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The VM has exited.
    #[error("QEMU exited while {doing}: {report}")]
    Exited {
        /// The operation.
        doing: &'static str,
        /// Its exit status.
        report: Box<ExitReport>,
    },
    /// A QMP command failed.
    #[error("QEMU failed while {doing}")]
    Qmp {
        /// The operation.
        doing: &'static str,
        /// The QMP error.
        source: QmpError,
    },
    /// The device state cannot be saved.
    #[error("QEMU cannot save the device state: {reason}")]
    Save {
        /// QEMU's error.
        reason: String,
    },
    /// The device state is empty or implausibly large.
    #[error("the device state has {bytes} bytes; expected 1 to {bytes_max}")]
    DeviceSize {
        /// Its size.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// Write tracking failed.
    #[error("cannot track writes to guest memory")]
    Track {
        /// The underlying error.
        source: io::Error,
    },
    /// A program of the command driver failed.
    #[error("the service's programs failed to take a snapshot")]
    Program {
        /// The underlying error.
        #[from]
        source: ProgramError,
    },
    /// A memory file cannot be created or read.
    #[error("cannot {doing}")]
    MemoryFile {
        /// The operation.
        doing: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The store is lagging: the frozen disk layers of earlier snapshots are not folded yet.
    #[error("snapshot skipped: the disk has too many unfinished snapshots")]
    Busy,
    /// The VM is paused by a disk I/O error.
    #[error("snapshot skipped: the VM is paused, waiting for its disk")]
    Stalled,
    /// The guest is reading unavailable disk chunks, so the pause would last until they arrive.
    #[error("snapshot skipped: the guest is waiting for unavailable disk blocks")]
    Unreachable,
    /// The guest's disk cannot be snapshotted.
    #[error("cannot snapshot the guest's disk")]
    Disk {
        /// The underlying error.
        source: DiskError,
    },
    /// The sink failed to store a region.
    #[error("cannot store region {region} of the snapshot")]
    Sink {
        /// The region.
        region: RegionName,
        /// The underlying error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The VM could not be resumed and remains paused.
    #[error("the VM remains paused: QEMU did not resume it after a snapshot")]
    Resume {
        /// The QMP error.
        source: QmpError,
    },
    /// The guest powered off during the snapshot. The next snapshot records that.
    #[error("snapshot skipped: the guest has just powered off")]
    PoweredOff,
    /// The host has not let a virtual processor run since the last snapshot, so its state would be outdated.
    #[error("snapshot skipped: the host gives a processor of the guest no time")]
    Unscheduled,
}

/// Why a VM could not be stopped.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// The process cannot be killed, or does not exit.
    #[error("cannot kill QEMU's process {pid}")]
    Kill {
        /// The process.
        pid: u32,
        /// The underlying error.
        source: io::Error,
    },
}

impl CheckError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Spec { .. } | Self::Kernel { .. } => ErrorKind::Invalid,
            Self::Machine { .. } | Self::NoOvmf | Self::Lan { .. } | Self::CpuFeatures { .. } => {
                ErrorKind::Missing
            }
            Self::KvmUndecided => ErrorKind::Busy,
            Self::GuestFile { .. } | Self::Qemu { .. } | Self::QemuVersion { .. } | Self::NoKvm => {
                ErrorKind::Missing
            }
            Self::Program { source, .. } => source.kind(),
            Self::Memory { .. } => ErrorKind::NoMemory,
            Self::HostMemory { .. } => ErrorKind::Failed,
        }
    }
}

impl StartError {
    /// Whether this host cannot restore the snapshot's memory and devices because its CPU, accelerator or QEMU
    /// differs. Restoring with [`RestoreMode::PoweredOff`](crate::RestoreMode::PoweredOff) and powering on then works.
    #[must_use]
    pub fn needs_cold_boot(&self) -> bool {
        matches!(self, Self::Incompatible { .. } | Self::Load { .. })
    }

    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Check(error) => error.kind(),
            Self::RegionMissing { .. }
            | Self::RegionSize { .. }
            | Self::DeviceHeader { .. }
            | Self::Load { .. } => ErrorKind::Corrupt,
            Self::Incompatible { .. } | Self::Unsupported { .. } => ErrorKind::Unsupported,
            Self::Program { source } => source.kind(),
            Self::MemoryFile { .. } => ErrorKind::NoMemory,
            Self::Exited { .. } => ErrorKind::Gone,
            Self::Disk { source } => source.kind(),
            Self::RunDir { .. } | Self::BootFiles { .. } | Self::Spawn { .. } | Self::Qmp { .. } => {
                ErrorKind::Failed
            }
        }
    }
}

impl SnapshotError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Program { source } => source.kind(),
            Self::Exited { .. } => ErrorKind::Gone,
            Self::MemoryFile { .. } => ErrorKind::NoMemory,
            Self::Disk { source } => source.kind(),
            Self::Busy | Self::Stalled | Self::Unreachable | Self::PoweredOff | Self::Unscheduled => {
                ErrorKind::Busy
            }
            _ => ErrorKind::Failed,
        }
    }
}

impl StopError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Failed
    }
}

/// The exit status of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitReport {
    /// The exit code, or `None` if a signal terminated the process.
    pub code: Option<i32>,
    /// The terminating signal.
    pub signal: Option<i32>,
    /// The last few lines of its output, including the guest's console.
    pub output_tail: String,
}

impl fmt::Display for ExitReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.code, self.signal) {
            (Some(code), _) => write!(f, "exit code {code}")?,
            (None, Some(signal)) => write!(f, "signal {signal}")?,
            (None, None) => write!(f, "no exit code")?,
        }
        if self.output_tail.is_empty() { Ok(()) } else { write!(f, "; output: {}", self.output_tail) }
    }
}
