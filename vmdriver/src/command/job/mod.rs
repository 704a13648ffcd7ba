//! Runs a user-supplied program in its own process group.
//!
//! The kernel kills the program when this process dies (see `sys::process`), but not the program's children. A
//! *watcher* therefore reads from a pipe whose write end only this process holds, and kills the group when the pipe
//! closes, whether the handle was dropped or this process was killed. The watcher has its own session because a
//! snapshot may have stopped the entire group at that moment. It leaves an unreaped child in the group, which
//! prevents reuse of the group id until then.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use super::output::Output;
use crate::error::{ExitReport, ProgramError};
use crate::limits;
use crate::sys::console::ConsoleFile;
use crate::sys::process::{Launch, Process, command_for_env};

/// Arguments: the working directory, the input file, `log` or `answer`, then the program. The program starts once the
/// watcher has left its group.
const STARTER: &str = r#"
cd "$1" || exit 1
exec 3<&0 <"$2" || exit 1
[ "$3" = answer ] || exec >&2
shift 3
watcher='echo up; exec >/dev/null; read -r _; kill -s KILL -- "-$1"'
up=$( (
    trap '' HUP INT QUIT TERM
    { read -r _ <&3; } >/dev/null 2>&1 &
    exec setsid /bin/sh -c "$watcher" sh "$$" <&3 3<&- 2>/dev/null
) & )
[ "$up" = up ] || exit 1
exec 3<&-
exec "$@"
"#;

/// A program invocation.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(super) program: PathBuf,
    pub(super) arguments: Vec<OsString>,
    /// The complete environment.
    pub(super) environment: Vec<(String, OsString)>,
    /// The working directory.
    pub(super) dir: PathBuf,
    /// The file to use as standard input.
    pub(super) input: PathBuf,
    /// The directory and name of the log file for standard error.
    pub(super) log: Option<(PathBuf, String)>,
    /// Whether a process that left the group has held an output pipe open. Shared by all calls of a service.
    pub(super) output_held: Arc<AtomicBool>,
}

/// The output of a successful program.
#[derive(Debug)]
pub(super) struct Finished {
    pub(super) stdout: Vec<u8>,
    /// When the program printed `paused` and `resumed`.
    pub(super) paused: Option<Instant>,
    pub(super) resumed: Option<Instant>,
}

/// A running program. Dropping it kills its process group.
#[derive(Debug)]
pub(super) struct Job {
    process: Process,
    /// The write end of the watcher's pipe. It is never written to.
    _alive: OwnedFd,
}

impl Call {
    /// Adds an environment variable.
    pub(super) fn with(mut self, name: &str, value: impl Into<OsString>) -> Self {
        self.environment.push((name.to_owned(), value.into()));
        self
    }

    fn command_line(&self, answers: bool) -> Vec<OsString> {
        let mut line: Vec<OsString> = ["/bin/sh", "-c", STARTER, "sh"].map(OsString::from).to_vec();
        line.extend([self.dir.clone().into(), self.input.clone().into()]);
        line.push(if answers { "answer" } else { "log" }.into());
        // Pass on neither the node's environment nor the signals that `sys::process` blocks for QEMU.
        line.extend(["env", "-i", "--default-signal=HUP,INT,TERM"].map(OsString::from));
        for (name, value) in &self.environment {
            let mut pair = OsString::from(name);
            pair.push("=");
            pair.push(value);
            line.push(pair);
        }
        line.extend(command_for_env(&[self.program.clone().into()]));
        line.extend(self.arguments.iter().cloned());
        line
    }

    pub(super) fn launch(&self, stdout: OwnedFd, answers: bool) -> io::Result<Job> {
        let console = match &self.log {
            Some((dir, name)) => Some(ConsoleFile::create_named(dir, name)?),
            None => None,
        };
        let (watched, alive) = pipe()?;
        let command_line = self.command_line(answers);
        let process = Process::start(Launch { command_line, stdin: watched, stdout, console })?;
        Ok(Job { process, _alive: alive })
    }

    /// Starts a long-running program, with standard output redirected to standard error.
    pub(super) fn start(&self) -> Result<Job, ProgramError> {
        let started = File::open("/dev/null").and_then(|null| self.launch(null.into(), false));
        started.map_err(|source| ProgramError::Start { path: self.program.clone(), source })
    }

    /// Runs the program to completion. Its process group is always killed afterwards.
    pub(super) fn run(&self, timeout: Duration) -> Result<Finished, ProgramError> {
        self.run_unless(timeout, &mut || None)
    }

    /// Like [`Call::run`], but aborts as soon as `abort` returns an error.
    pub(super) fn run_unless(
        &self,
        timeout: Duration,
        abort: &mut dyn FnMut() -> Option<ProgramError>,
    ) -> Result<Finished, ProgramError> {
        let failed = |source| ProgramError::Start { path: self.program.clone(), source };
        let (output, theirs) = pipe().map_err(failed)?;
        let mut output = Output::new(output).map_err(failed)?;
        let job = self.launch(theirs, true).map_err(failed)?;
        let deadline = Instant::now() + timeout;
        let mut captured = Captured::default();
        let report = loop {
            let at_end = captured.take(&mut output, limits::COMMAND_LOOK_INTERVAL).is_none();
            let ended = if at_end { job.wait(limits::COMMAND_LOOK_INTERVAL) } else { job.exited() };
            if let Some(report) = ended {
                break report;
            }
            if Instant::now() >= deadline {
                return Err(ProgramError::TimedOut { path: self.program.clone(), patience: timeout });
            }
            if let Some(error) = abort() {
                return Err(error);
            }
        };
        drop(job);
        self.drain(&mut |timeout| captured.take(&mut output, timeout));
        let Captured { stdout, paused, resumed, .. } = captured;
        if report.code == Some(0) {
            return Ok(Finished { stdout, paused, resumed });
        }
        Err(ProgramError::Failed { path: self.program.clone(), report: Box::new(report) })
    }

    /// Drains a pipe after the program and its group have exited. Only a process that left the group can still hold
    /// it open. The first such case waits for the timeout and logs a warning; later calls do not wait.
    pub(super) fn drain(&self, take: &mut dyn FnMut(Duration) -> Option<usize>) {
        let timeout = if self.output_held.load(Ordering::Relaxed) {
            Duration::ZERO
        } else {
            limits::OUTPUT_END_TIMEOUT
        };
        let end = Instant::now() + timeout;
        let mut space = limits::COMMAND_OUTPUT_BYTES_MAX;
        while let Some(bytes) = take(end.saturating_duration_since(Instant::now())) {
            space = space.saturating_sub(bytes);
            if space == 0 || (bytes == 0 && Instant::now() >= end) {
                if !self.output_held.swap(true, Ordering::Relaxed) {
                    let program = self.program.display();
                    tracing::warn!(%program, "a process that left the program's group is holding its output open");
                }
                return;
            }
        }
    }
}

impl Job {
    pub(super) fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The exit status, if the program has exited.
    pub(super) fn exited(&self) -> Option<ExitReport> {
        self.process.exited()
    }

    /// Waits for the program to exit.
    pub(super) fn wait(&self, timeout: Duration) -> Option<ExitReport> {
        self.process.wait(timeout)
    }

    /// The last lines of standard error.
    pub(super) fn tail(&self) -> String {
        self.process.tail()
    }

    /// Pauses the process group.
    pub(super) fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes the process group.
    pub(super) fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Kills the process group.
    pub(super) fn kill(&self) -> io::Result<()> {
        self.signal(Signal::KILL)?;
        self.process.kill()
    }

    /// Signals the group only while its leader is alive, because the group id may be reused afterwards.
    fn signal(&self, signal: Signal) -> io::Result<()> {
        let group = i32::try_from(self.pid()).ok().and_then(Pid::from_raw);
        match (self.process.exited(), group) {
            (None, Some(group)) => match kill_process_group(group, signal) {
                Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
                Err(error) => Err(error.into()),
            },
            _ => Ok(()),
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            tracing::error!(pid = self.pid(), %error, "cannot kill the service's processes");
        }
    }
}

/// Creates a close-on-exec pipe. Returns the read end and the write end.
pub(super) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?)
}

#[derive(Debug, Default)]
struct Captured {
    stdout: Vec<u8>,
    paused: Option<Instant>,
    resumed: Option<Instant>,
    /// The start of the current, incomplete line.
    line: Vec<u8>,
}

impl Captured {
    /// Waits for output and records it. Returns the number of bytes read, or `None` at end of file.
    fn take(&mut self, output: &mut Output, timeout: Duration) -> Option<usize> {
        let mut buffer = [0_u8; 8 * 1024];
        // Treat a read error as end of file.
        let bytes = output.read(&mut buffer, timeout).ok().flatten()?;
        self.note(&buffer[..bytes], Instant::now());
        Some(bytes)
    }

    /// Stores the start of the output, and the times of the `paused` and `resumed` lines.
    fn note(&mut self, bytes: &[u8], now: Instant) {
        let space = limits::COMMAND_OUTPUT_BYTES_MAX.saturating_sub(self.stdout.len());
        self.stdout.extend_from_slice(&bytes[..bytes.len().min(space)]);
        for byte in bytes {
            if *byte != b'\n' {
                // A longer line cannot be a keyword.
                if self.line.len() <= 16 {
                    self.line.push(*byte);
                }
                continue;
            }
            match self.line.as_slice() {
                b"paused" => self.paused = self.paused.or(Some(now)),
                b"resumed" => self.resumed = self.resumed.or(Some(now)),
                _ => {}
            }
            self.line.clear();
        }
    }
}

/// Reads one of the node's environment variables that programs need.
pub(super) fn inherited(name: &str) -> Option<(String, OsString)> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| (name.to_owned(), value))
}

/// A call with no arguments, no log and a minimal environment.
pub(super) fn minimal_call(program: &Path, dir: &Path) -> Call {
    let environment = ["PATH", "HOME"].into_iter().filter_map(inherited).collect();
    Call {
        program: program.to_owned(),
        arguments: Vec::new(),
        environment,
        dir: dir.to_owned(),
        input: PathBuf::from(OsStr::new("/dev/null")),
        log: None,
        output_held: Arc::default(),
    }
}

#[cfg(test)]
mod tests;
