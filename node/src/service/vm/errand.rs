//! Runs the commands in a guest with which disk mode gets cached writes onto its disk.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sustain_store::error_chain;
use sustain_vmdriver::{GuestAgent, GuestCommand, Vm};

/// The time between two attempts to reach a guest's agent.
const RETRY_MS: u64 = 2_000;

/// The time for one attempt. Writing a full cache back through a slow link takes minutes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);

/// A shell command, which can be repeated without harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Script(&'static str);

impl Script {
    pub(super) const SYNC: Self = Self("sync");

    /// Makes the appliance write data back after about a second.
    pub(super) const SHORT_WRITE_BACK: Self = Self(
        "cd /proc/sys/vm && echo 50 >dirty_expire_centisecs && echo 50 >dirty_writeback_centisecs && \
         mount -o remount,commit=1 /data",
    );

    /// Restores the defaults of Linux.
    pub(super) const USUAL_WRITE_BACK: Self = Self(
        "cd /proc/sys/vm && echo 3000 >dirty_expire_centisecs && echo 500 >dirty_writeback_centisecs && \
         mount -o remount,commit=5 /data",
    );

    /// Runs the script on a thread of its own. Returns none if the guest has no agent.
    pub(super) fn start(self, vm: &mut dyn Vm, timeout: Duration) -> Option<Attempt> {
        let agent: Arc<dyn GuestAgent> = vm.guest_agent().ok()?;
        let command = GuestCommand {
            program: "sh".to_owned(),
            arguments: vec!["-c".to_owned(), self.0.to_owned()],
            environment: Vec::new(),
            deadline: timeout,
        };
        let run = move || {
            let exit =
                agent.run(&command, &mut io::empty(), &mut io::sink()).map_err(|error| error_chain(&error));
            tracing::debug!(script = self.0, ?exit, "a command in the guest has ended");
            exit.is_ok_and(|exit| exit.code == Some(0))
        };
        let thread = thread::Builder::new().name("errand".to_owned()).spawn(run).ok()?;
        Some(Attempt { thread, deadline: Instant::now() + timeout })
    }
}

/// One run of a script. Its thread returns whether the script has succeeded.
#[derive(Debug)]
pub(super) struct Attempt {
    thread: JoinHandle<bool>,
    deadline: Instant,
}

impl Attempt {
    /// Whether the script is still running, and has time left.
    pub(super) fn is_awaited(&self) -> bool {
        !self.thread.is_finished() && Instant::now() < self.deadline
    }
}

/// A script that is tried until it succeeds, without blocking the VM's thread.
#[derive(Debug)]
pub(super) enum Errand {
    Due { script: Script, at_ms: u64 },
    Running { script: Script, thread: JoinHandle<bool> },
    Done,
}

impl Errand {
    pub(super) const fn new(script: Script) -> Self {
        Self::Due { script, at_ms: 0 }
    }

    /// Begins an attempt that is due, or takes the outcome of one that has ended.
    pub(super) fn advance(&mut self, now_ms: u64, vm: &mut dyn Vm) {
        let again = |script: Script| Self::Due { script, at_ms: now_ms + RETRY_MS };
        *self =
            match std::mem::replace(self, Self::Done) {
                Self::Due { script, at_ms } if now_ms >= at_ms => match script.start(vm, ATTEMPT_TIMEOUT) {
                    Some(Attempt { thread, .. }) => Self::Running { script, thread },
                    None => again(script),
                },
                Self::Running { script, thread } if thread.is_finished() => {
                    if thread.join().unwrap_or(false) { Self::Done } else { again(script) }
                }
                unchanged => unchanged,
            };
    }
}
