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
//! | `command` | the driver that calls user-supplied programs |
//! | `qemu` | the QEMU driver |
//! | `run_dir` | cleanup after a killed node, for both drivers |
//!
//! The API is synchronous. Callers in an async runtime use a blocking thread.

#[doc(hidden)]
pub mod fuzzing;
pub mod limits;

mod cgroup;
mod command;
mod command_line;
mod device_header;
mod device_state;
pub mod disk;
mod driver;
mod error;
mod features;
mod forwards;
mod guest;
mod host;
mod image_info;
mod kvm;
mod launch;
mod lines;
mod memory_file;
mod nameless;
mod output;
mod patience;
mod precopy;
mod prepared;
mod process;
mod qemu;
mod qmp;
mod region_bytes;
mod space_reserve;
mod spec;
mod staging;
mod stall;
mod standstill;
mod tracking;
mod vm;
mod vm_disk;
mod watch;

pub use command::{CommandDriver, CommandSettings, ProgramError, Verb};
pub use driver::{
    CheckReport, ExitReport, PreparedVm, REGION_DEVICE, REGION_DISK, REGION_RAM, ResumeTimings,
    SnapshotScope, SnapshotSink, SnapshotTimings, TrackingReport, Vm, VmDriver, VmState,
};
pub use error::{CheckError, ErrorKind, SnapshotError, StartError, StopError};
pub use guest::{
    CHANNEL_PORT, ChannelEnd, ChannelInput, ChannelLink, GuestAgent, GuestCommand, GuestError, GuestExit,
    WakeReport, WakeStep,
};
pub use image_info::{ImageError, ImageFormat, ImageInfo, inspect_image};
pub use nameless::nameless_file;
pub use output::CONSOLE_FILE;
pub use qemu::QemuDriver;
pub use qmp::QmpError;
pub use space_reserve::SpaceReserve;
pub use spec::{
    Accel, CPU_DEFAULT, DiskSpec, KERNEL_ARGS_DEFAULT, MACHINE_DEFAULT, MEMORY_BYTES_DEFAULT, PortForward,
    SpecError, VmSpec,
};
pub use vm_disk::remove_left_behind;
