//! Starts, snapshots, restores and stops VMs. [`VmDriver`] is the interface; [`QemuDriver`] and [`CommandDriver`]
//! implement it.
//!
//! With QEMU, guest memory is a memory file shared with this process, and the kernel tracks which pages the guest
//! writes. A snapshot copies nearly all changes while the guest runs. During a pause of 2 to 3 ms, QEMU saves the
//! device state while the driver copies the last written pages; the sink receives them after the guest resumes. A
//! restore fills a new memory file while QEMU starts, then loads the device state. `docs/design/vm.md` gives the
//! reasons for this design.
//!
//! Each layer imports only those above it in this table.
//!
//! | layer | role |
//! |---|---|
//! | `limits`, `spec`, `error` | bounds, the description of a VM, error types |
//! | `driver` | the traits, and the types in their signatures |
//! | `sys` | child processes, memory files, host resources |
//! | `qmp` | QEMU's control protocol |
//! | `disk` | the guest's layered disk and its NBD server |
//! | `guest` | the guest agent, channel and clock |
//! | `memory` | write tracking and pre-copy of guest memory |
//! | `firewall` | keeps outbound traffic from the host and its network, and holds it for checkpoints |
//! | `command` | the driver that calls user-supplied programs |
//! | `qemu` | the QEMU driver |
//! | `run_dir` | cleanup after a killed node, for both drivers |
//!
//! The API is synchronous. Callers in an async runtime use a blocking thread.

mod command;
pub mod disk;
mod driver;
mod error;
mod firewall;
#[cfg(test)]
#[path = "../../testdata/frozen/mod.rs"]
mod frozen;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod guest;
pub mod images;
pub mod limits;
mod memory;
mod qemu;
mod qmp;
mod run_dir;
mod spec;
mod stamp;
mod sys;

pub use command::{CommandDriver, CommandSettings, Verb};
pub use disk::image::inspect::{ImageFormat, ImageInfo, inspect_image};
pub use driver::{
    ChannelEnd, CheckReport, Console, ConsoleOutput, GuestAgent, GuestCommand, GuestExit, Hardware, Power,
    PreparedVm, REGION_DEVICE, REGION_DISK, REGION_ISO, REGION_RAM, REGION_UEFI_VARIABLES, RestoreMode,
    ResumeTimings, SnapshotScope, SnapshotSink, SnapshotTimings, TrackingReport, Vm, VmDriver, VmState,
    WakeReport, WakeStep,
};
pub use driver::{GuestProgram, ProgramOutput};
pub use error::{
    CheckError, ControlError, ErrorKind, ExitReport, GuestError, ImageError, ProgramError, QmpError,
    SnapshotError, StartError, StopError,
};
pub use gateway::{Gateway, GatewayTunnel};
pub use guest::{CHANNEL_PORT, ChannelInput, ChannelLink};
pub use qemu::{KvmState, Ovmf, QemuDriver, find_ovmf, kvm_state};
pub use run_dir::remove_left_behind;
pub use spec::{
    Accel, CPU_DEFAULT, CPU_PORTABLE, DiskSpec, Firmware, KERNEL_ARGS_DEFAULT, KERNEL_ARGS_PORTABLE,
    MACHINE_DEFAULT, MEMORY_BYTES_DEFAULT, MacAddress, MachineSpec, OutputHold, PortForward, Reach,
    SharedHold, SpecError, VmSpec,
};
pub use sys::console::CONSOLE_FILE;
pub use sys::space_reserve::SpaceReserve;
pub use sys::temp_file::nameless_file;

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::disk::base_image::mark_disposable;
    pub use crate::driver::brakes::{Brake, Brakes, CpuTimes, MemorySample, PageRation, Work};
    pub use crate::driver::{FrozenRegion, WriteSource, Writes};
    pub use crate::driver::{Installation, KernelState, PortReader, Proof, SavedRegions, requested_hardware};
    pub use crate::firewall::lan::{check_lan_interface, lan_handicaps};
    pub use crate::gateway::restrict_tunnel;
    pub use crate::images::in_use::check_not_in_use;
    pub use crate::qemu::{host_cpu, is_exempt_from_landlock};
    pub use crate::spec::common_cpu::CommonCpu;
    pub use crate::spec::hold::Passage;
    pub use crate::spec::{DiskChange, plain_machine};
    pub use crate::sys::confinement::{Confinement, Gap, Right, confinement_gaps, is_readable_when_confined};
    pub use crate::sys::host::{memory_available, memory_of_vm};
    pub use crate::sys::label::is_peer_unconfined;
    pub use crate::sys::test_switch::is_test_switch_on;
    pub use crate::sys::tool::tool_confinement;
}
