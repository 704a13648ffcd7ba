//! Runs the commands in a guest that get its cached writes onto its disk.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sustain_base::error_chain;
use sustain_vmdriver::{GuestAgent, GuestCommand, GuestError, GuestExit, Power, Vm};
use tokio::sync::oneshot;

use crate::limits::{GUEST_SYNC_PATIENCE, LAST_SYNC_PATIENCE, SAVING_POLL};

/// The time between two attempts to reach a guest's agent.
const RETRY_MS: u64 = 2_000;

/// That time grows with each run that fails, up to this, because some agents never run a shell.
const RETRY_MS_MAX: u64 = 600_000;

/// The time for one attempt. Writing a full cache back through a slow link takes minutes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);

/// A shell command, which can be repeated without harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Script(&'static [&'static str]);

/// Limits the unwritten data in a Linux guest's cache to about 4 MiB, unless its owner has chosen a limit. The default
/// is a fifth of the memory, and every small write would queue behind that much on a slow link. The odd number lets
/// [`USUAL_CACHE`] recognise the setting.
const SMALL_CACHE: &str =
    "if grep -qsx 20 /proc/sys/vm/dirty_ratio; then echo 4198400 >/proc/sys/vm/dirty_bytes; fi";

const USUAL_CACHE: &str =
    "if grep -qsx 4198400 /proc/sys/vm/dirty_bytes; then echo 20 >/proc/sys/vm/dirty_ratio; fi";

/// Makes the appliance write data back after about a second.
const SHORT_DELAY: &str = "cd /proc/sys/vm && echo 50 >dirty_expire_centisecs && \
    echo 50 >dirty_writeback_centisecs && mount -o remount,commit=1 /data";

const USUAL_DELAY: &str = "cd /proc/sys/vm && echo 3000 >dirty_expire_centisecs && \
    echo 500 >dirty_writeback_centisecs && mount -o remount,commit=5 /data";

/// Makes the appliance sync its files before it answers, or stop doing so. One of version 0.4.0 cannot.
const BARRIER: &str = "if [ -x /usr/lib/sustain/barrier ]; then /usr/lib/sustain/barrier needed; fi";
const NO_BARRIER: &str = "if [ -x /usr/lib/sustain/barrier ]; then /usr/lib/sustain/barrier unneeded; fi";

impl Script {
    const SYNC: Self = Self(&["sync"]);

    /// Prepares a guest for failovers that lose its memory.
    pub(super) const fn last_sync(is_appliance: bool) -> Self {
        if is_appliance { Self(&[BARRIER, "sync"]) } else { Self::SYNC }
    }

    /// Makes a guest write its data back early.
    pub(super) const fn short_write_back(is_appliance: bool) -> Self {
        if is_appliance { Self(&[BARRIER, SMALL_CACHE, SHORT_DELAY]) } else { Self(&[SMALL_CACHE]) }
    }

    /// Restores the defaults of Linux.
    pub(super) const fn usual_write_back(is_appliance: bool) -> Self {
        if is_appliance { Self(&[NO_BARRIER, USUAL_CACHE, USUAL_DELAY]) } else { Self(&[USUAL_CACHE]) }
    }

    /// Runs the script on a thread of its own. Returns none if the guest has no agent.
    pub(super) fn start(self, vm: &mut dyn Vm, timeout: Duration) -> Option<Attempt> {
        let agent = vm.guest_agent().ok()?;
        Attempt::start(timeout, move || self.run(&*agent, timeout).is_ok_and(|exit| exit.code == Some(0)))
    }

    fn run(self, agent: &dyn GuestAgent, timeout: Duration) -> Result<GuestExit, GuestError> {
        let command = GuestCommand {
            // For a plain `sh`, BusyBox would take its own shell, which passes over the appliance's `sync`.
            program: "/bin/sh".to_owned(),
            arguments: vec!["-c".to_owned(), self.0.join(" && ")],
            environment: Vec::new(),
            deadline: timeout,
        };
        let exit = agent.run(&command, &mut io::empty(), &mut io::sink());
        let shown = exit.as_ref().map_err(|error| error_chain(error));
        tracing::debug!(script = ?self.0, exit = ?shown, "a command in the guest has ended");
        exit
    }
}

/// Makes a guest write its cache back. An agent that runs no shell, as on Windows and by default in the RHEL family,
/// freezes and thaws the file systems instead.
fn sync(agent: &dyn GuestAgent, timeout: Duration) -> Result<(), GuestError> {
    match Script::SYNC.run(agent, timeout) {
        Ok(exit) if exit.code == Some(0) => Ok(()),
        // The guest is busy, and a freeze would stop its programs for as long.
        Err(error @ (GuestError::Deadline { .. } | GuestError::Silent { .. })) => Err(error),
        _ => agent.flush(),
    }
}

/// Lets a guest write its cache back before a snapshot whose memory may be given up. Blocks briefly.
pub(super) fn sync_briefly(vm: &mut dyn Vm) {
    let attempt = start_sync(vm, LAST_SYNC_PATIENCE);
    while attempt.as_ref().is_some_and(Attempt::is_awaited) {
        thread::sleep(SAVING_POLL);
    }
}

/// Syncs a guest on a thread of its own. Returns none if the guest has no agent.
pub(super) fn start_sync(vm: &mut dyn Vm, timeout: Duration) -> Option<Attempt> {
    let agent = vm.guest_agent().ok()?;
    Attempt::start(timeout, move || sync(&*agent, timeout).is_ok())
}

/// Syncs a guest on a thread of its own, which sends the outcome. Snapshots and checkpoints continue meanwhile.
pub(super) fn sync_and_answer(vm: &mut dyn Vm, answer: oneshot::Sender<Result<(), String>>) {
    let is_diskless = vm.hardware().is_some_and(|hardware| hardware.disk_bytes.is_none());
    // The caller may have gone, and learns of a thread that has not started from the dropped sender.
    if is_diskless || vm.power() == Power::Off {
        let _ = answer.send(Ok(()));
        return;
    }
    let agent = vm.guest_agent();
    let _ = thread::Builder::new().name("errand".to_owned()).spawn(move || {
        let outcome = agent.and_then(|agent| sync(&*agent, GUEST_SYNC_PATIENCE));
        let _ = answer.send(outcome.map_err(|error| error_chain(&error)));
    });
}

/// One run of a script. Its thread returns whether the script has succeeded.
#[derive(Debug)]
pub(super) struct Attempt {
    thread: JoinHandle<bool>,
    deadline: Instant,
}

impl Attempt {
    fn start(timeout: Duration, run: impl FnOnce() -> bool + Send + 'static) -> Option<Self> {
        let thread = thread::Builder::new().name("errand".to_owned()).spawn(run).ok()?;
        Some(Self { thread, deadline: Instant::now() + timeout })
    }

    /// Whether the script has ended with success by now.
    pub(super) fn has_succeeded(self) -> bool {
        self.thread.is_finished() && self.thread.join().unwrap_or(false)
    }

    /// Whether the script is still running, and has time left.
    pub(super) fn is_awaited(&self) -> bool {
        !self.thread.is_finished() && Instant::now() < self.deadline
    }
}

/// A script that is tried until it succeeds, without blocking the VM's thread.
#[derive(Debug)]
pub(super) enum Errand {
    Due { script: Script, at_ms: u64, failures: u64 },
    Running { script: Script, thread: JoinHandle<bool>, failures: u64 },
    Done,
}

impl Errand {
    pub(super) const fn new(script: Script) -> Self {
        Self::Due { script, at_ms: 0, failures: 0 }
    }

    pub(super) fn is_in_guest(&self) -> bool {
        matches!(self, Self::Running { thread, .. } if !thread.is_finished())
    }

    /// Begins an attempt that is due, or takes the outcome of one that has ended.
    pub(super) fn advance(&mut self, now_ms: u64, vm: &mut dyn Vm) {
        *self = match std::mem::replace(self, Self::Done) {
            Self::Due { script, at_ms, failures } if now_ms >= at_ms => {
                match script.start(vm, ATTEMPT_TIMEOUT) {
                    Some(Attempt { thread, .. }) => Self::Running { script, thread, failures },
                    None => Self::Due { script, at_ms: now_ms + RETRY_MS, failures },
                }
            }
            Self::Running { script, thread, failures } if thread.is_finished() => {
                if thread.join().unwrap_or(false) {
                    Self::Done
                } else {
                    let failures = failures + 1;
                    Self::Due { script, at_ms: now_ms + (failures * RETRY_MS).min(RETRY_MS_MAX), failures }
                }
            }
            unchanged => unchanged,
        };
    }
}
