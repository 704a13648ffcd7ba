//! The QEMU driver.
//!
//! | module | role |
//! |---|---|
//! | `command_line`, `forwards` | QEMU's arguments, and the ports that it assigns |
//! | `device_header`, `device_state` | the `device` region |
//! | `probe` | what the host and its QEMU support |
//! | `pause`, `stall`, `disk` | the snapshot pause, disk I/O errors, and the disk's part in a snapshot |
//! | `launch` | starts the process |
//! | `vm`, `prepared` | a running VM, and one being restored |
//! | `driver` | [`QemuDriver`] |

mod command_line;
mod device_header;
mod device_state;
mod disk;
mod driver;
mod forwards;
mod launch;
mod pause;
mod prepared;
mod probe;
mod stall;
mod vm;

pub(crate) use disk::remove_left_behind;
pub use driver::QemuDriver;
