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
pub use disk::base_image::mark_disposable;
pub use disk::image::inspect::{ImageFormat, ImageInfo, inspect_image};
pub use driver::throttle_control::{MemorySample, ThrottleControl};
pub use driver::{
    ChannelEnd, CheckReport, Console, ConsoleOutput, FrozenRegion, GuestAgent, GuestCommand, GuestExit,
    GuestProgram, Hardware, Installation, KernelState, PortReader, Power, PreparedVm, ProgramOutput, Proof,
    REGION_DEVICE, REGION_DISK, REGION_ISO, REGION_RAM, REGION_UEFI_VARIABLES, RestoreMode, ResumeTimings,
    SavedRegions, SnapshotScope, SnapshotSink, SnapshotTimings, TrackingReport, Vm, VmDriver, VmState,
    WakeReport, WakeStep, WriteSource, Writes, requested_hardware,
};
pub use error::{
    CheckError, ControlError, ErrorKind, ExitReport, GuestError, ImageError, ProgramError, QmpError,
    SnapshotError, StartError, StopError,
};
pub use firewall::lan::{check_lan_interface, lan_handicaps};
pub use gateway::{Gateway, GatewayTunnel, restrict_tunnel};
pub use guest::{CHANNEL_PORT, ChannelInput, ChannelLink};
pub use images::in_use::check_not_in_use;
pub use qemu::{KvmState, Ovmf, QemuDriver, find_ovmf, host_cpu, is_exempt_from_landlock, kvm_state};
pub use run_dir::remove_left_behind;
pub use spec::common_cpu::CommonCpu;
pub use spec::hold::Passage;
pub use spec::{
    Accel, CPU_DEFAULT, CPU_PORTABLE, DiskSpec, Firmware, KERNEL_ARGS_DEFAULT, KERNEL_ARGS_PORTABLE,
    MACHINE_DEFAULT, MEMORY_BYTES_DEFAULT, MacAddress, MachineSpec, OutputHold, PortForward, Reach,
    SharedHold, SpecError,
};
pub use sys::confinement::{Gap, confinement_gaps, is_readable_when_confined};
pub use sys::console::CONSOLE_FILE;
pub use sys::host::{memory_available, memory_of_process, memory_of_vm};
pub use sys::label::is_peer_unconfined;
pub use sys::space_reserve::SpaceReserve;
pub use sys::temp_file::nameless_file;
pub use sys::test_switch::is_test_switch_on;
