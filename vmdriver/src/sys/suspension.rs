//! Suspends a process with `SIGSTOP`, and counts its page faults.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::process::{Signal, pidfd_send_signal};

/// The position of `minflt` among the fields that follow the program's name in `/proc/PID/stat`; see proc(5).
const MINOR_FAULTS_FIELD: usize = 7;

/// Suspends and continues one process. A signal to a process that has exited has no effect.
#[derive(Debug)]
pub(crate) struct Suspension {
    pidfd: OwnedFd,
    is_suspended: bool,
}

impl Suspension {
    pub(crate) const fn new(pidfd: OwnedFd) -> Self {
        Self { pidfd, is_suspended: false }
    }

    pub(crate) fn set(&mut self, is_suspended: bool) {
        if is_suspended != self.is_suspended {
            let signal = if is_suspended { Signal::STOP } else { Signal::CONT };
            // The process's owner notices its exit in another way.
            let _ = pidfd_send_signal(&self.pidfd, signal);
            self.is_suspended = is_suspended;
        }
    }
}

/// The counter of a process's minor page faults.
#[derive(Debug)]
pub(crate) struct FaultCounter(File);

impl FaultCounter {
    pub(crate) fn open(pid: u32) -> io::Result<Self> {
        File::open(format!("/proc/{pid}/stat")).map(Self)
    }

    /// The faults of all threads so far, or `None` if the process has exited.
    pub(crate) fn read(&self) -> Option<u64> {
        let mut buffer = [0; 512];
        let bytes = self.0.read_at(&mut buffer, 0).ok()?;
        let text = String::from_utf8_lossy(&buffer[..bytes]);
        let (_, fields) = text.rsplit_once(") ")?;
        fields.split(' ').nth(MINOR_FAULTS_FIELD)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_that_is_touched_for_the_first_time_counts() {
        let counter = FaultCounter::open(std::process::id()).unwrap();
        let mut memory = memmap2::MmapMut::map_anon(256 * 4_096).unwrap();
        let before = counter.read().unwrap();
        memory.fill(1);
        assert!(counter.read().unwrap() >= before + 256);
    }
}
