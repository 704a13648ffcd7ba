//! The QEMU driver.
//!
//! | module | role |
//! |---|---|
//! | `cpu`, `command_line`, `forwards` | CPU models, QEMU's arguments, and the port forwards |
//! | `device_header`, `device_state` | the `device` region |
//! | `disk`, `boot_files`, `serial`, `small_region`, `chassis` | what outlasts a power cycle, and its regions |
//! | `probe`, `plan` | what the host and its QEMU support |
//! | `launch` | starts the process |
//! | `pause`, `stall`, `running` | a VM that is powered on: the snapshot pause and disk I/O errors |
//! | `vm` | power states |
//! | `target`, `prepared` | a VM that is being restored |
//! | `proof` | shows that a restore would succeed |
//! | `driver` | [`QemuDriver`] |

mod boot_files;
mod chassis;
mod command_line;
mod cpu;
mod device_header;
mod device_state;
mod disk;
mod driver;
mod forwards;
mod launch;
mod network;
mod pause;
mod plan;
mod prepared;
mod probe;
mod proof;
mod running;
mod serial;
mod small_region;
mod stall;
mod target;
mod throttling;
mod vm;
mod write_source;

pub use driver::{QemuDriver, host_cpu};
pub use probe::features::is_exempt_from_landlock;
pub use probe::kvm::{KvmState, kvm_state};
pub use probe::ovmf::{Ovmf, find_ovmf};

/// Removes the disk and the boot files that a killed node left in `run_dir`.
pub(crate) fn remove_left_behind(run_dir: &std::path::Path) -> std::io::Result<()> {
    disk::remove_left_behind(run_dir).and(boot_files::remove_left_behind(run_dir))
}
