//! Completes a written file, on a file system that may be remote.

use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;

/// Syncs a file after its last write, and returns any error that closing it would report.
///
/// Some network and FUSE file systems send a file only when a descriptor of it is closed, whatever a sync has answered.
/// Dropping a [`File`] ignores that error.
///
/// # Errors
/// If the file system has not stored the file.
pub fn finish_file(file: &File) -> io::Result<()> {
    file.sync_all()?;
    close_file(file.try_clone()?)
}

/// Closes a file without syncing it.
///
/// # Errors
/// If the file system reports a failed write.
#[expect(unsafe_code, reason = "the standard library and rustix have no safe close that returns its error")]
pub fn close_file(file: File) -> io::Result<()> {
    // SAFETY: This is the declaration of unistd.h.
    unsafe extern "C" {
        fn close(descriptor: c_int) -> c_int;
    }

    // SAFETY: Nothing else owns the descriptor, and Linux releases it even if the call fails.
    if unsafe { close(file.into_raw_fd()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
