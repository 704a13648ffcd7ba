//! Queries about the host: executables and free memory.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use procfs::process::Process;
use procfs::{Current, Meminfo};

use super::cgroup;
use crate::error::CheckError;

pub(crate) fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

/// Bytes of memory available to this process and its children.
///
/// # Errors
/// If `/proc/meminfo` cannot be read.
pub fn memory_available() -> Result<u64, CheckError> {
    let found =
        Meminfo::current().map_err(|error| CheckError::HostMemory { source: io::Error::other(error) })?;
    let on_host = found.mem_available.ok_or_else(|| {
        let source = io::Error::new(io::ErrorKind::InvalidData, "MemAvailable is missing");
        CheckError::HostMemory { source }
    })?;
    Ok(cgroup::memory_left().map_or(on_host, |in_group| in_group.min(on_host)))
}

/// Whether `program` is this process's executable, and an upgrade has replaced its file.
pub(crate) fn is_replaced_executable(program: &OsStr) -> bool {
    fs::read_link("/proc/self/exe").is_ok_and(|own| is_deleted_version(own.as_os_str(), program))
}

/// Whether the target of a link in `/proc` is a deleted file that had this path. The path may itself have been read
/// from the link after the deletion.
fn is_deleted_version(target: &OsStr, path: &OsStr) -> bool {
    let former = target.as_encoded_bytes().strip_suffix(b" (deleted)");
    former.is_some_and(|former| former == path.as_encoded_bytes() || target == path)
}

/// The memory that a QEMU and its guest occupy, as far as it can be read. The guest's is QEMU's standard input.
#[must_use]
pub fn memory_of_vm(pid: u32) -> u64 {
    let guest_bytes =
        std::fs::metadata(format!("/proc/{pid}/fd/0")).map_or(0, |memory| memory.blocks() * 512);
    guest_bytes + memory_of_process(pid)
}

/// The memory that a process occupies besides the pages of files, as far as it can be read.
#[must_use]
pub fn memory_of_process(pid: u32) -> u64 {
    let status = Process::new(pid.cast_signed()).and_then(|process| process.status());
    status.ok().and_then(|status| status.rssanon).unwrap_or(0) * 1_024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replaced_executable_is_run_through_proc() {
        let own = std::env::current_exe().unwrap();
        assert!(!is_replaced_executable(own.as_os_str()));
        let deleted = OsStr::new("/bin/snapctl (deleted)");
        assert!(is_deleted_version(deleted, "/bin/snapctl".as_ref()) && is_deleted_version(deleted, deleted));
        assert!(!is_deleted_version(deleted, "/bin/other".as_ref()));
    }
}
