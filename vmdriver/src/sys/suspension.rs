//! Suspends a process with `SIGSTOP`, and counts its page faults and processor time.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use rustix::process::{Signal, pidfd_send_signal};

/// The positions of `minflt` and `utime` among the fields after the program's name in `/proc/PID/stat`; see proc(5).
const MINOR_FAULTS_FIELD: usize = 7;
const USER_TIME_FIELD: usize = 11;

/// The unit of `utime` on the supported architectures.
const TICK_MS: u64 = 10;

/// Suspends and continues one process. A signal to a process that has exited has no effect.
#[derive(Debug)]
pub(crate) struct Suspension {
    pidfd: OwnedFd,
    /// Since when the process is suspended, as far as that time is not yet in `time`.
    since: Option<Instant>,
    time: Duration,
}

impl Suspension {
    pub(crate) const fn new(pidfd: OwnedFd) -> Self {
        Self { pidfd, since: None, time: Duration::ZERO }
    }

    pub(crate) fn set(&mut self, is_suspended: bool) {
        if is_suspended != self.since.is_some() {
            let signal = if is_suspended { Signal::STOP } else { Signal::CONT };
            // The process's owner notices its exit in another way.
            let _ = pidfd_send_signal(&self.pidfd, signal);
            self.time = self.take_time();
            self.since = is_suspended.then(Instant::now);
        }
    }

    pub(crate) const fn is_active(&self) -> bool {
        self.since.is_some()
    }

    /// Returns the time for which the process was suspended since the last call.
    pub(crate) fn take_time(&mut self) -> Duration {
        if let Some(since) = &mut self.since {
            self.time += std::mem::replace(since, Instant::now()).elapsed();
        }
        std::mem::take(&mut self.time)
    }
}

/// What all threads of a process have used.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    /// Minor page faults.
    pub(crate) faults: u64,
    /// Processor time in user mode, which includes that of a guest.
    pub(crate) cpu_ms: u64,
}

/// Reads the usage of one process.
#[derive(Debug)]
pub(crate) struct UsageCounter(File);

impl UsageCounter {
    pub(crate) fn open(pid: u32) -> io::Result<Self> {
        File::open(format!("/proc/{pid}/stat")).map(Self)
    }

    /// The usage so far, or `None` if the process has exited.
    pub(crate) fn read(&self) -> Option<Usage> {
        let mut buffer = [0; 512];
        let bytes = self.0.read_at(&mut buffer, 0).ok()?;
        let text = String::from_utf8_lossy(&buffer[..bytes]);
        let (_, fields) = text.rsplit_once(") ")?;
        let field = |position: usize| fields.split(' ').nth(position)?.parse::<u64>().ok();
        Some(Usage { faults: field(MINOR_FAULTS_FIELD)?, cpu_ms: field(USER_TIME_FIELD)? * TICK_MS })
    }
}

/// How long a thread has run, and how long it has waited for a processor. The kernel's `sched-stats.rst` describes
/// the file.
pub(crate) fn scheduled_times(pid: u32, thread: u64) -> Option<(Duration, Duration)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/task/{thread}/schedstat")).ok()?;
    let mut times = text.split(' ').map_while(|field| field.parse().ok()).map(Duration::from_nanos);
    times.next().zip(times.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_that_is_touched_for_the_first_time_counts() {
        let counter = UsageCounter::open(std::process::id()).unwrap();
        let mut memory = memmap2::MmapMut::map_anon(256 * 4_096).unwrap();
        let before = counter.read().unwrap().faults;
        memory.fill(1);
        assert!(counter.read().unwrap().faults >= before + 256);
    }
}
