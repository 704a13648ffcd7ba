//! The disk server's reserve of space. A guest paused by a write error cannot be snapshotted, so its writes must
//! succeed from the moment the host's disk fills until the node has handed the service over.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;

use crate::sys::space_reserve::SpaceReserve;

/// A guess at how much a busy guest writes in the second before the node notices.
const RESERVE_BYTES: u64 = 32 << 20;

/// Each disk server is a separate process with one directory.
static RESERVE: OnceLock<SpaceReserve> = OnceLock::new();

pub(crate) fn establish(dir: &Path) {
    RESERVE.get_or_init(|| SpaceReserve::new(dir.to_owned())).grow(RESERVE_BYTES);
}

/// The free space in the disk's directory, if it is known.
pub(crate) fn free_bytes() -> Option<u64> {
    RESERVE.get()?.free_bytes()
}

pub(super) fn replenish() {
    RESERVE.get().into_iter().for_each(|reserve| reserve.grow(RESERVE_BYTES));
}

pub(super) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let write = || file.write_all_at(bytes, offset);
    RESERVE.get().map_or_else(write, |reserve| reserve.cover(bytes.len(), write))
}
