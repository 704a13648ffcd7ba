//! Anonymous memory files (memfd), used for guest RAM and device state. They disappear when the last process that
//! holds them exits, even after a crash.

use std::fs::File;
use std::io;

use rustix::fs::{MemfdFlags, memfd_create};

/// Creates an empty file. The name appears only in `/proc`.
pub(crate) fn create(name: &str) -> io::Result<File> {
    // Close on exec, so that a child gets the file only if it is passed explicitly. Mapping it requires a seal.
    Ok(File::from(memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?))
}

/// Creates a sparse file of this size.
pub(crate) fn create_sized(name: &str, bytes: u64) -> io::Result<File> {
    let file = create(name)?;
    file.set_len(bytes)?;
    Ok(file)
}
