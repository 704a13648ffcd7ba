//! Detects an image that a running QEMU may write to. A copy of such an image would mix data from different times.
//!
//! The locks are read from `/proc/locks`, because rustix's `fcntl_getlk` fails a debug assertion on the kind that QEMU
//! uses. That list lacks the locks of other hosts, and on btrfs its device numbers match no file.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use procfs::{FromBufRead, Locks};
use rustix::fs::{major, minor};

use super::error::ImportError;

/// QEMU holds a shared lock on this byte of each image that it may write to (`block/file-posix.c`).
const WRITER_BYTE: u64 = 101;

/// Checks that no QEMU on this host has a file or block device open for writing. `name` is for messages.
///
/// # Errors
/// If one has. An image whose locks cannot be determined passes.
pub fn check_not_in_use(file: &File, name: &Path) -> Result<(), ImportError> {
    let Ok(metadata) = file.metadata() else { return Ok(()) };
    let Ok(table) = std::fs::read_to_string("/proc/locks") else { return Ok(()) };
    // The library refuses a whole table for one line that it cannot parse.
    let locks =
        table.lines().filter_map(|line| Locks::from_buf_read(line.as_bytes()).ok()).flat_map(|locks| locks.0);
    let file_id = (major(metadata.dev()), minor(metadata.dev()), metadata.ino());
    let mut own = locks.filter(|lock| (lock.devmaj, lock.devmin, lock.inode) == file_id);
    // A lock without an end is not QEMU's.
    if own.any(|lock| lock.offset_last.is_some_and(|last| (lock.offset_first..=last).contains(&WRITER_BYTE)))
    {
        return Err(ImportError::InUse { path: name.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::limits::QEMU_START_TIMEOUT;
    use crate::qmp::Client;
    use crate::sys::process::{Launch, Process};

    #[test]
    fn an_image_is_refused_only_while_qemu_may_write_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let [written, read] = ["written", "read"].map(|name| File::create(dir.path().join(name)).unwrap());
        let line = "qemu-system-x86_64 -accel tcg -S -m 16 -nodefaults -display none \
                    -chardev socket,id=control,fd=1 -qmp chardev:control \
                    -drive file=written,format=raw,if=virtio -drive file=read,format=raw,if=virtio,readonly=on";
        let (ours, theirs) = UnixStream::pair().unwrap();
        let launch = Launch {
            command_line: line.split(' ').map(Into::into).collect(),
            stdin: File::open("/dev/null").unwrap().into(),
            stdout: theirs.into(),
            console: None,
        };
        let qemu = Process::start_in(launch, Some(dir.path().to_owned()), None).unwrap();
        let _qmp = Client::connect(ours, QEMU_START_TIMEOUT).unwrap();
        let name = Path::new("disk.raw");
        let error = check_not_in_use(&written, name).unwrap_err();
        assert!(error.is_refusal() && error.to_string().contains("disk.raw"), "{error}");
        check_not_in_use(&read, name).unwrap();
        drop(qemu);
        check_not_in_use(&written, name).unwrap();
    }
}
