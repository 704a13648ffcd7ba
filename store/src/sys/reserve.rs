//! A small reserve for a full disk, because freeing space needs space to record the change.
//!
//! The reserve is a file of random bytes, since some file systems compress anything else away. It is released when a
//! process cannot register or a commit that drops data cannot be written, and is recreated by an open that finds
//! space.

use super::disk::Disk;
use super::layout::Layout;
use crate::error::{ErrorKind, Fault};
use crate::limits;

/// Creates the reserve if it is missing, or short after a power cut. Does nothing if there is no space. The caller
/// holds the commit lock.
pub(crate) fn keep(disk: &dyn Disk, layout: &Layout) {
    let path = layout.reserve();
    if disk.stamp(&path).is_ok_and(|found| found.bytes < limits::RESERVE_BYTES as u64) {
        // Replace the file rather than extend it, because the name may be a link to an unrelated file.
        let _ = disk.remove(&path);
    }
    // The file is not synced, because a partial reserve is no worse than none.
    let Ok(file) = disk.create(&path) else { return };
    let mut bytes = vec![0; limits::RESERVE_BYTES];
    if getrandom::fill(&mut bytes).is_err() || file.write_at(0, &bytes).is_err() {
        let _ = disk.remove(&path);
    }
}

/// Runs `work`. If the disk is full, releases the reserve and runs it once more.
pub(crate) fn with_reserve<T>(
    disk: &dyn Disk,
    layout: &Layout,
    mut work: impl FnMut() -> Result<T, Fault>,
) -> Result<T, Fault> {
    match work() {
        Err(fault) if fault.kind() == ErrorKind::NoSpace && disk.remove(&layout.reserve()).is_ok() => work(),
        outcome => outcome,
    }
}
