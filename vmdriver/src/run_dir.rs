//! Cleanup of a service's run directory, for either driver.

use std::io;
use std::path::Path;

use crate::{command, qemu};

/// Removes the disk or command-driver state that a killed node left in `run_dir`. The next VM would remove it too,
/// but the service may never run on this node again. No VM may be running in the directory.
///
/// # Errors
/// If the files cannot be removed.
pub fn remove_left_behind(run_dir: &Path) -> io::Result<()> {
    qemu::remove_left_behind(run_dir).and(command::remove_left_behind(run_dir))
}
