//! A child process that outlives neither this process nor its handle.
//!
//! ```text
//! handle ── thread ── setpriv --pdeathsig KILL ── sh (checks the parent) ── env ── QEMU
//! ```
//! The kernel sends the death signal when the *thread* that started the child exits, so each child has a dedicated
//! thread that waits for it. A second thread copies its output to the log. `setpriv`, `sh` and `env` each exec the
//! next program, so there is a single process id. Only the three standard descriptors are passed on, and those that
//! a [`Confinement`] names.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process_group, pidfd_open, pidfd_send_signal, waitid,
};

use super::confinement::Confinement;
use super::console::{ConsoleFile, Tail, pump};
use super::memory_file;
use crate::error::ExitReport;
use crate::limits;

/// This process may die between the fork and setpriv's `prctl`. The parent id then differs, and the script exits.
///
/// Signals sent to the node by name, terminal or cgroup, as by a service manager, also reach the child. They are
/// blocked so that the node can take a final snapshot first. QEMU installs handlers for them but does not unblock
/// them.
///
/// The child does not inherit the node's protection from the OOM killer, which must choose a VM before its node.
const STARTER: &str = r#"[ "$PPID" = "$1" ] || exit 1; shift
{ read -r score </proc/self/oom_score_adj && [ "$score" -lt 100 ] && echo 100 >/proc/self/oom_score_adj; } 2>/dev/null
exec env --block-signal=HUP,INT,TERM -- "$@""#;

/// A command line and its standard descriptors.
pub(crate) struct Launch {
    /// The program and its arguments.
    pub(crate) command_line: Vec<OsString>,
    /// Descriptor 0.
    pub(crate) stdin: OwnedFd,
    /// Descriptor 1.
    pub(crate) stdout: OwnedFd,
    /// Where descriptor 2 is logged.
    pub(crate) console: Option<ConsoleFile>,
}

/// The exit status, once the process has exited.
#[derive(Debug, Default)]
struct Exit {
    status: Mutex<Option<ExitStatus>>,
    changed: Condvar,
}

/// A child process. Dropping it kills the process and waits for its exit.
#[derive(Debug)]
pub(crate) struct Process {
    pid: u32,
    /// A pidfd, which stays valid even if the process id is reused.
    descriptor: OwnedFd,
    exit: Arc<Exit>,
    tail: Tail,
    thread: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts the process.
    ///
    /// # Errors
    /// If a thread or process cannot be created, or `setpriv` is missing.
    pub(crate) fn start(launch: Launch) -> io::Result<Self> {
        Self::start_in(launch, None, None)
    }

    /// Starts a process that reaches only what its confinement allows.
    pub(crate) fn start_confined(launch: Launch, confinement: Confinement) -> io::Result<Self> {
        Self::start_in(launch, None, Some(confinement))
    }

    /// Starts a process with an optional working directory and an optional confinement.
    pub(crate) fn start_in(
        launch: Launch,
        dir: Option<PathBuf>,
        confinement: Option<Confinement>,
    ) -> io::Result<Self> {
        let exit = Arc::new(Exit::default());
        let tail = Tail::default();
        let (started, result) = mpsc::sync_channel(1);
        let supervisor = Supervisor { exit: Arc::clone(&exit), tail: tail.clone(), console: launch.console };
        let command_line = launch.command_line;
        let (stdin, stdout) = (launch.stdin, launch.stdout);
        let thread = std::thread::Builder::new().name("vm-supervisor".into()).spawn(move || {
            let spawned = spawn(&command_line, dir, confinement, stdin, stdout);
            supervisor.run(spawned, &started);
        })?;
        let (pid, descriptor) =
            result.recv().map_err(|_| io::Error::other("the supervisor thread exited"))??;
        Ok(Self { pid, descriptor, exit, tail, thread: Some(thread) })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// The exit status, if the process has exited.
    pub(crate) fn exited(&self) -> Option<ExitReport> {
        let status = *self.exit.status.lock();
        status.map(|status| self.report(status))
    }

    /// Waits for the process to exit.
    pub(crate) fn wait(&self, timeout: Duration) -> Option<ExitReport> {
        let mut status = self.exit.status.lock();
        self.exit.changed.wait_while_for(&mut status, |status| status.is_none(), timeout);
        status.map(|status| self.report(status))
    }

    /// Kills the process. Has no effect if it has exited.
    pub(crate) fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(&self.descriptor, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// A handle that suspends and continues the process.
    pub(crate) fn suspension(&self) -> io::Result<super::suspension::Suspension> {
        self.descriptor.try_clone().map(super::suspension::Suspension::new)
    }

    /// The last lines of its output.
    pub(crate) fn tail(&self) -> String {
        self.tail.text()
    }

    /// The buffer behind [`Process::tail`], for more output of the same process.
    pub(crate) fn tail_buffer(&self) -> Tail {
        self.tail.clone()
    }

    fn report(&self, status: ExitStatus) -> ExitReport {
        ExitReport { code: status.code(), signal: status.signal(), output_tail: self.tail() }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            // Waiting could block forever.
            tracing::error!(pid = self.pid, %error, "cannot kill a child process");
            return;
        }
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(pid = self.pid, "the supervisor thread of a child process panicked");
        }
    }
}

/// The last arguments of an `env` that runs this command line. `env` takes a path with `=` for a variable, even after
/// `--`, so such a program is started through `setpriv`, which without options only executes it.
pub(crate) fn command_for_env(command_line: &[OsString]) -> Vec<OsString> {
    let mut arguments = Vec::new();
    if command_line.first().is_some_and(|program| program.as_encoded_bytes().contains(&b'=')) {
        arguments.extend(["setpriv", "--"].map(OsString::from));
    }
    arguments.extend_from_slice(command_line);
    arguments
}

fn spawn(
    command_line: &[OsString],
    dir: Option<PathBuf>,
    confinement: Option<Confinement>,
    stdin: OwnedFd,
    stdout: OwnedFd,
) -> io::Result<Child> {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--", "/bin/sh", "-c", STARTER, "sh"]);
    command.arg(std::process::id().to_string()).args(command_for_env(command_line));
    // A separate process group keeps Ctrl-C from the child; the node stops its VMs itself.
    command.process_group(0);
    if let Some(dir) = dir {
        command.current_dir(dir);
    }
    if let Some(confinement) = confinement {
        confinement.apply(&mut command)?;
    }
    command.stdin(stdin).stdout(stdout).stderr(Stdio::piped());
    command.spawn().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::new(error.kind(), "setpriv (of util-linux) is not installed"),
        _ => error,
    })
}

/// The part that runs on the child's thread.
struct Supervisor {
    exit: Arc<Exit>,
    tail: Tail,
    console: Option<ConsoleFile>,
}

type Started = mpsc::SyncSender<io::Result<(u32, OwnedFd)>>;

impl Supervisor {
    fn run(self, spawned: io::Result<Child>, started: &Started) {
        let mut child = match spawned {
            Ok(child) => child,
            Err(error) => {
                let _ = started.send(Err(error));
                return;
            }
        };
        let descriptor = match descriptor_of(&child) {
            Ok(descriptor) => descriptor,
            Err(error) => {
                // Not reaped yet, so the id is still this child's.
                let _ = child.kill();
                let _ = child.wait();
                let _ = started.send(Err(error));
                return;
            }
        };
        // If the receiver is gone, no handle exists to kill the child later.
        if started.send(Ok((child.id(), descriptor))).is_err() {
            let _ = child.kill();
        }
        let pumped = child.stderr.take().map(|output| spawn_pump(output, self.console, &self.tail));
        let ended = end_of(&mut child);
        if let Some(pumped) = pumped {
            // Wait for the last output, but not forever: an orphaned child may hold the pipe open.
            let _ = pumped.done.recv_timeout(limits::OUTPUT_END_TIMEOUT);
        }
        match ended {
            Ok(status) => {
                *self.exit.status.lock() = Some(status);
                self.exit.changed.notify_all();
            }
            Err(error) => tracing::error!(pid = child.id(), %error, "cannot wait for a child process"),
        }
    }
}

/// Waits for the exit and kills the rest of the process group, because a wrapper script may not wait for QEMU.
fn end_of(child: &mut Child) -> io::Result<ExitStatus> {
    let group = pid_of(child)?;
    let no_reap = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    while let Err(Errno::INTR) = waitid(WaitId::Pid(group), no_reap) {}
    // The child is not reaped yet, so the group id cannot have been reused.
    if let Err(error) = kill_process_group(group, Signal::KILL) {
        tracing::debug!(pid = child.id(), %error, "the process group is already empty");
    }
    child.wait()
}

/// A thread that copies output until end of file or until this is dropped.
struct Pumping {
    /// Disconnects when the thread exits.
    done: mpsc::Receiver<()>,
    _stop: Option<OwnedFd>,
}

/// A reader that reports end of file once the `stopped` pipe closes, even if the output is still open.
struct UntilStopped {
    output: ChildStderr,
    stopped: OwnedFd,
}

impl Read for UntilStopped {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut either =
            [PollFd::new(&self.stopped, PollFlags::IN), PollFd::new(&self.output, PollFlags::IN)];
        poll(&mut either, None)?;
        if either[0].revents().is_empty() { self.output.read(buffer) } else { Ok(0) }
    }
}

/// Copies an output on a new thread.
fn spawn_pump(output: ChildStderr, console: Option<ConsoleFile>, tail: &Tail) -> Pumping {
    let (sender, receiver) = mpsc::sync_channel(1);
    let tail = tail.clone();
    let (stopped, stop) = match rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC) {
        Ok(ends) => ends,
        Err(error) => {
            tracing::warn!(%error, "cannot start reading a child process's output");
            return Pumping { done: receiver, _stop: None };
        }
    };
    let output = UntilStopped { output, stopped };
    let thread = std::thread::Builder::new().name("vm-output".into());
    let pumping = move || {
        pump(output, console, &tail);
        drop(sender);
    };
    if let Err(error) = thread.spawn(pumping) {
        // Dropping the closure closes the pipe, so writers get an error instead of blocking.
        tracing::warn!(%error, "cannot start reading a child process's output");
    }
    Pumping { done: receiver, _stop: Some(stop) }
}

fn descriptor_of(child: &Child) -> io::Result<OwnedFd> {
    Ok(pidfd_open(pid_of(child)?, PidfdFlags::empty())?)
}

fn pid_of(child: &Child) -> io::Result<Pid> {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    pid.ok_or_else(|| io::Error::other("invalid process id"))
}

/// Runs a program to completion and returns up to [`OUTPUT_BYTES_MAX`] of its standard output.
///
/// # Errors
/// If it cannot be started, times out or fails.
pub(crate) fn run_for_output(command_line: &[OsString], timeout: Duration) -> io::Result<String> {
    run_with_input(command_line, File::open("/dev/null")?, None, timeout)
}

/// Like [`run_for_output`], with the given standard input and confinement.
pub(crate) fn run_with_input(
    command_line: &[OsString],
    stdin: File,
    confinement: Option<Confinement>,
    timeout: Duration,
) -> io::Result<String> {
    let stdout = memory_file::create("sustain-output")?;
    let launch = Launch {
        command_line: command_line.to_vec(),
        stdin: stdin.into(),
        stdout: stdout.try_clone()?.into(),
        console: None,
    };
    let process = Process::start_in(launch, None, confinement)?;
    match process.wait(timeout) {
        Some(report) if report.code == Some(0) => {}
        Some(report) => return Err(io::Error::other(report.to_string())),
        None => return Err(io::Error::new(io::ErrorKind::TimedOut, "the program timed out")),
    }
    let mut bytes = vec![0; OUTPUT_BYTES_MAX];
    let count = stdout.read_at(&mut bytes, 0)?;
    bytes.truncate(count);
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Maximum bytes read from a program's output.
const OUTPUT_BYTES_MAX: usize = 4 * 1024;

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn start(script: &str) -> Process {
        let null = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        let command_line = ["/bin/sh", "-c", script].map(OsString::from).to_vec();
        Process::start(Launch { command_line, stdin: null(), stdout: null(), console: None }).unwrap()
    }

    #[test]
    fn an_exit_reports_its_code_and_last_output() {
        let process = start("echo out of luck >&2; exit 7");
        let report = process.wait(Duration::from_secs(10)).unwrap();
        assert_eq!((report.code, report.signal), (Some(7), None));
        assert_eq!(report.to_string(), "exit code 7; output: out of luck");
        assert_eq!(process.exited(), Some(report));
        process.kill().unwrap();
    }

    /// Regression: a service manager stopped node and guest together, losing all changes since the last snapshot.
    #[test]
    fn termination_signals_are_blocked_in_children() {
        let process = start("exec sleep 600");
        let status = format!("/proc/{}/status", process.pid());
        let blocked = || {
            let status = std::fs::read_to_string(&status).unwrap();
            let mask =
                status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap().trim().to_owned();
            u64::from_str_radix(&mask, 16).unwrap()
        };
        let deadline = Instant::now() + Duration::from_secs(20);
        while [Signal::HUP, Signal::INT, Signal::TERM]
            .iter()
            .any(|one| blocked() & 1 << (one.as_raw() - 1) == 0)
        {
            assert!(Instant::now() < deadline, "{:x}", blocked());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn dropping_the_handle_kills_the_process() {
        let process = start("exec sleep 600");
        assert_eq!(process.wait(Duration::from_millis(20)), None);
        let dir = format!("/proc/{}", process.pid());
        assert!(std::path::Path::new(&dir).exists());
        drop(process);
        assert!(!std::path::Path::new(&dir).exists(), "the process is killed and reaped");
    }

    #[test]
    fn children_are_killed_with_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let process = start(&format!("sleep 600 & echo $! > {0}.new; mv {0}.new {0}; wait", file.display()));
        let deadline = Instant::now() + Duration::from_secs(20);
        while !file.exists() {
            assert!(Instant::now() < deadline, "the script did not start");
            std::thread::sleep(Duration::from_millis(5));
        }
        let line = format!("/proc/{}/cmdline", std::fs::read_to_string(&file).unwrap().trim());
        let sleeps = || std::fs::read_to_string(&line).is_ok_and(|line| line.contains("sleep"));
        // The command line reads as empty while the child is in `execve`.
        while !std::fs::read(&line).is_ok_and(|line| line.starts_with(b"sleep\0")) {
            assert!(Instant::now() < deadline, "the child did not start");
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(process);
        while sleeps() {
            assert!(Instant::now() < deadline, "the child survived");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Regression: each snapshot by such a program leaked a thread.
    #[test]
    fn reading_stops_even_if_the_output_stays_open() {
        let mut child = Command::new("sleep").arg("600").stderr(Stdio::piped()).spawn().unwrap();
        let pumping = spawn_pump(child.stderr.take().unwrap(), None, &Tail::default());
        let Pumping { done, _stop: stop } = pumping;
        assert_eq!(done.recv_timeout(Duration::from_millis(20)), Err(mpsc::RecvTimeoutError::Timeout));
        drop(stop);
        assert_eq!(done.recv_timeout(Duration::from_secs(20)), Err(mpsc::RecvTimeoutError::Disconnected));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn nothing_starts_if_the_parent_has_changed() {
        let output =
            Command::new("/bin/sh").args(["-c", STARTER, "sh", "1", "echo", "started"]).output().unwrap();
        assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(1), b"".as_slice()));
        let own = std::process::id().to_string();
        let output =
            Command::new("/bin/sh").args(["-c", STARTER, "sh", &own, "echo", "started"]).output().unwrap();
        assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(0), b"started\n".as_slice()));
    }

    /// Regression: `env` took the program for a variable.
    #[test]
    fn a_program_with_an_equals_sign_in_its_path_starts_like_any_other() {
        let dir = tempfile::Builder::new().prefix("stage=prod").tempdir().unwrap();
        let program = dir.path().join("grep");
        std::os::unix::fs::symlink("/bin/grep", &program).unwrap();
        let blocked_signals = |grep: OsString| {
            run_for_output(&[grep, "SigBlk".into(), "/proc/self/status".into()], Duration::from_secs(20))
                .unwrap()
        };
        assert_eq!(blocked_signals(program.into()), blocked_signals("grep".into()));
    }
}
