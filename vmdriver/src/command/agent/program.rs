//! A call of `run-in-guest` with its standard streams on pipes.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process};

use super::path_of;
use crate::command::job::{Call, Job, pipe};
use crate::command::output::Output;
use crate::driver::{GuestProgram, PROGRAM_GRACE, ProgramOutput, shell_status};
use crate::error::GuestError;
use crate::limits::{COMMAND_PART_BYTES, OUTPUT_END_TIMEOUT};

/// Redirects standard error to the file `$1`, and executes the other arguments.
const REDIRECT: &str = r#"exec 2>"$1"; shift; exec "$@""#;

pub(super) struct Program {
    state: State,
    /// The service's process. Like a guest's programs, this one ends with it.
    service: Option<Pid>,
    input: Option<File>,
    stdout: Output,
    stderr: Output,
    /// The program's end of its input, which it opens by path.
    _input_end: OwnedFd,
}

enum State {
    /// With the program's end of its standard error, which it opens by path.
    Running { job: Job, _stderr_end: OwnedFd },
    /// The group is killed, and its remaining output is being read.
    Exited { status: u8, at: Instant },
}

fn failed(source: io::Error) -> GuestError {
    GuestError::Failed { doing: "running `run-in-guest`", source: source.into() }
}

impl Program {
    pub(super) fn start(call: Call) -> Result<Self, GuestError> {
        Self::launch(call).map_err(failed)
    }

    fn launch(mut call: Call) -> io::Result<Self> {
        let ((input_end, input), (stdout, stdout_end), (stderr, stderr_end)) = (pipe()?, pipe()?, pipe()?);
        rustix::io::ioctl_fionbio(&input, true)?;
        let program = std::mem::replace(&mut call.program, "env".into());
        // The node's children start with these signals blocked, which an operator's command would not expect.
        let shell = ["--default-signal=HUP,INT,TERM", "/bin/sh", "-c", REDIRECT, "sh"]
            .map(OsString::from)
            .into_iter();
        call.arguments.splice(..0, shell.chain([path_of(&stderr_end).into(), program.into()]));
        (call.input, call.log) = (path_of(&input_end), None);
        let service = call.environment.iter().find(|(name, _)| name == "SUSTAIN_PID");
        Ok(Self {
            service: service.and_then(|(_, pid)| Pid::from_raw(pid.to_str()?.parse().ok()?)),
            state: State::Running { job: call.launch(stdout_end, true)?, _stderr_end: stderr_end },
            input: Some(input.into()),
            stdout: Output::new(stdout)?,
            stderr: Output::new(stderr)?,
            _input_end: input_end,
        })
    }
}

/// The bytes that are available now, or `None` at end of file.
fn available(pipe: &mut Output) -> Result<Option<Vec<u8>>, GuestError> {
    let mut part = vec![0; COMMAND_PART_BYTES];
    let Some(bytes) = pipe.read(&mut part, Duration::ZERO).map_err(failed)? else { return Ok(None) };
    part.truncate(bytes);
    Ok(Some(part))
}

impl GuestProgram for Program {
    fn write(&mut self, input: &[u8]) -> Result<usize, GuestError> {
        match self.input.as_mut().map_or(Ok(0), |pipe| pipe.write(input)) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                Ok(0)
            }
            written => written.map_err(failed),
        }
    }

    fn close_input(&mut self) -> Result<(), GuestError> {
        self.input = None;
        Ok(())
    }

    fn read(&mut self) -> Result<ProgramOutput, GuestError> {
        if let State::Running { job, .. } = &self.state {
            if let Some(report) = job.exited() {
                let status = shell_status(report.code.map(i64::from), report.signal.map(i64::from));
                self.state = State::Exited { status, at: Instant::now() };
            } else if self.service.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH)) {
                return Err(GuestError::Lost { source: "the service has stopped on this node".into() });
            }
        }
        let (stdout, stderr) = (available(&mut self.stdout)?, available(&mut self.stderr)?);
        let is_at_end = stdout.is_none() && stderr.is_none();
        let (stdout, stderr) = (stdout.unwrap_or_default(), stderr.unwrap_or_default());
        let exit = match self.state {
            State::Running { .. } => None,
            State::Exited { status, at } => {
                // A process that has left the group may hold a pipe open forever.
                let is_abandoned =
                    stdout.is_empty() && stderr.is_empty() && at.elapsed() > OUTPUT_END_TIMEOUT;
                (is_at_end || is_abandoned).then_some(status)
            }
        };
        Ok(ProgramOutput { stdout, stderr, exit })
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let State::Running { job, .. } = &self.state else { return };
        // The group's id may be reused once its leader has exited. Dropping the job kills what remains.
        let group = i32::try_from(job.pid()).ok().and_then(Pid::from_raw).filter(|_| job.exited().is_none());
        if group.is_some_and(|group| kill_process_group(group, Signal::TERM).is_ok()) {
            job.wait(PROGRAM_GRACE);
        }
    }
}
