//! The directory lock behind the commit lock. It excludes other processes for the length of a commit, never of an
//! entire operation, and the kernel releases it when its process exits.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::disk::{Disk, DiskLock};
use crate::error::Fault;
use crate::limits;

/// Locks the store's directory, waiting up to the timeout.
pub(crate) fn lock_dir(disk: &dyn Disk, dir: &Path, timeout: Duration) -> Result<Box<dyn DiskLock>, Fault> {
    let started = Instant::now();
    let mut pause = Duration::from_micros(50);
    loop {
        match disk.lock(dir) {
            Ok(lock) => return Ok(lock),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(fault(dir, error)),
        }
        if started.elapsed() >= timeout {
            return Err(Fault::Busy { path: dir.to_owned(), process: disk.lock_holder(dir) });
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(limits::LOCK_POLL_MAX);
    }
}

/// Converts a locking error other than contention.
pub(crate) fn fault(path: &Path, source: io::Error) -> Fault {
    use rustix::io::Errno;
    // Network file systems return these; see flock(2). EBADF comes from those that emulate flock with fcntl locks.
    let none = [Errno::NOLCK, Errno::OPNOTSUPP, Errno::NOSYS, Errno::BADF];
    if none.iter().any(|errno| source.raw_os_error() == Some(errno.raw_os_error())) {
        return Fault::NoLocks { path: path.to_owned(), source };
    }
    Fault::Disk { doing: "lock", path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use crate::sys::disk::RealDisk;

    #[test]
    fn a_lock_timeout_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let held = RealDisk.lock(dir.path()).unwrap();
        let busy = lock_dir(&RealDisk, dir.path(), Duration::from_millis(20)).unwrap_err();
        assert_eq!(busy.kind(), ErrorKind::Busy);
        assert!(busy.to_string().contains(&format!("process {}", std::process::id())), "{busy}");
        drop(held);
        lock_dir(&RealDisk, dir.path(), Duration::ZERO).unwrap();
    }

    #[test]
    fn missing_lock_support_is_distinguished_from_an_io_error() {
        let code = |errno: rustix::io::Errno| io::Error::from_raw_os_error(errno.raw_os_error());
        let message = fault(Path::new("/s"), code(rustix::io::Errno::NOLCK)).to_string();
        assert!(message.contains("no locks"), "{message}");
        assert!(matches!(fault(Path::new("/s"), code(rustix::io::Errno::IO)), Fault::Disk { .. }));
    }
}
