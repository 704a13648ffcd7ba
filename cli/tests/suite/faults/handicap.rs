//! Makes a running daemon's host slow: its syncs, its processors or its memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use sustain_testkit::cluster::try_wait;

/// A fifth of one processor, in microseconds of the default period of 100 ms.
const CPU_QUOTA_US: u32 = 20_000;

/// What the daemon and its children may allocate in addition, page cache included.
const MEMORY_BYTES: u64 = 48 << 20;

/// Dropping a handicap ends it.
pub(crate) enum Handicap {
    /// The `strace` that delays the syncs.
    Syncs(Child),
    /// A control group that the test has created, inside the one that the processes came from.
    Group(PathBuf),
}

impl Handicap {
    /// Delays each `fsync` and `fdatasync` of the daemon by 2 s.
    pub(crate) fn slow_syncs(daemon: u32) -> Self {
        Self::delayed_syncs(daemon, Duration::from_secs(2))
    }

    pub(crate) fn delayed_syncs(daemon: u32, delay: Duration) -> Self {
        let injection = format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros());
        let mut strace = Command::new("strace");
        strace.args(["-q", "-f", "-b", "execve", "-o", "/dev/null", "-e", "trace=fsync,fdatasync"]);
        strace.args(["-e", &injection, "-p", &daemon.to_string()]);
        let handicap = Self::Syncs(strace.stdin(Stdio::null()).spawn().unwrap());
        let is_traced = || {
            let status = fs::read_to_string(format!("/proc/{daemon}/status")).ok()?;
            (!status.contains("TracerPid:\t0\n")).then_some(())
        };
        try_wait(Duration::from_secs(10), "strace to attach", is_traced).unwrap();
        handicap
    }

    pub(crate) fn short_of_cpu(daemon: u32) -> Self {
        Self::limit(daemon, "cpu", ["cpu.cfs_quota_us", "cpu.max"], CPU_QUOTA_US.into())
    }

    /// The kernel first evicts the page cache, and then kills a process.
    pub(crate) fn short_of_memory(daemon: u32) -> Self {
        Self::limit(daemon, "memory", ["memory.limit_in_bytes", "memory.max"], MEMORY_BYTES)
    }

    /// Moves the daemon and its children into a new control group. `files` names its limit in versions 1 and 2.
    fn limit(daemon: u32, controller: &str, [first, second]: [&str; 2], limit: u64) -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let in_version_1 = own.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|name| name == controller).then_some(path)
        });
        let root = Path::new("/sys/fs/cgroup");
        // In version 2, only the root can have both processes and children with limits.
        let (parent, file) = match in_version_1 {
            Some(path) => (root.join(controller).join(path), first),
            None => (root.to_owned(), second),
        };
        let group = parent.join(format!("sustain-test-{daemon}"));
        fs::create_dir(&group).unwrap();
        let handicap = Self::Group(group.clone());
        fs::write(group.join(file), limit.to_string()).unwrap();
        for process in family(daemon) {
            // A child may have exited since it was listed.
            let _ = fs::write(group.join("cgroup.procs"), process);
        }
        assert!(!fs::read_to_string(group.join("cgroup.procs")).unwrap().is_empty());
        handicap
    }
}

/// The IDs of a process and of its children.
fn family(parent: u32) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).unwrap().flatten();
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    children.split_whitespace().map(str::to_owned).chain([parent.to_string()]).collect()
}

impl Drop for Handicap {
    fn drop(&mut self) {
        match self {
            Self::Syncs(strace) => {
                // An orderly detach hangs while the daemon starts a process, so the kernel must do it.
                let _ = kill_process(Pid::from_child(strace), Signal::KILL);
                let _ = strace.wait();
            }
            Self::Group(group) => {
                let remove = || {
                    for process in fs::read_to_string(group.join("cgroup.procs")).ok()?.lines() {
                        let _ = fs::write(group.with_file_name("cgroup.procs"), process);
                    }
                    fs::remove_dir(&*group).ok()
                };
                let removed = try_wait(Duration::from_secs(10), "an empty control group", remove);
                assert!(removed.is_ok() || std::thread::panicking(), "cannot remove {}", group.display());
            }
        }
    }
}
