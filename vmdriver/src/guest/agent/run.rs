//! Runs a program in the guest: uploads its input to a file, starts it, and follows its output file.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use serde_json::json;

use super::Agent;
use super::connection::AgentError;
use super::file::{GuestFile, number};
use super::shell::{POLL_INTERVAL, shell};
use crate::driver::{GuestCommand, GuestExit};
use crate::error::GuestError;
use crate::limits::{self, AGENT_ANSWER_TIMEOUT};

const PREPARE: &str = concat!(include_str!("readers.sh"), include_str!("prepare.sh"));
const START: &str = include_str!("start.sh");
const END: &str =
    concat!(include_str!("readers.sh"), r#"kill_readers "$2"; kill -KILL "-$1" || kill -KILL "$1""#);
pub(super) const CLEAN: &str = r#"rm -rf "$1""#;

/// The agent commands needed to run a program.
pub(super) const COMMANDS: [&str; 6] = [
    "guest-exec",
    "guest-exec-status",
    "guest-file-open",
    "guest-file-read",
    "guest-file-write",
    "guest-file-close",
];

/// The program search path in the guest.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A program's exit code and the signal that terminated it.
pub(super) type Ending = (Option<i32>, Option<i32>);

/// Creates a run's directory and calls `work`. The directory is removed afterwards if the agent still responds.
pub(super) fn in_directory<T>(
    agent: &Agent,
    total: Duration,
    work: impl FnOnce(&Run<'_>) -> Result<T, GuestError>,
) -> Result<T, GuestError> {
    let mut run = Run { agent, total, deadline: Instant::now() + total, answered: false, dir: String::new() };
    run.check_agent()?;
    run.dir = run.prepare()?;
    let outcome = work(&run);
    // Without a responsive agent, cleanup is left to the next run.
    if !matches!(&outcome, Err(GuestError::Lost { .. } | GuestError::Silent { .. })) {
        let cleaned = shell(&mut agent.lock(), CLEAN, &[&run.dir], AGENT_ANSWER_TIMEOUT);
        if let Err(error) = cleaned {
            tracing::debug!(%error, dir = run.dir, "cannot remove a guest program's directory");
        }
    }
    outcome
}

pub(super) struct Run<'a> {
    pub(super) agent: &'a Agent,
    total: Duration,
    deadline: Instant,
    /// Whether the agent has responded during this run.
    answered: bool,
    dir: String,
}

impl Run<'_> {
    /// The timeout for the next command.
    pub(super) fn timeout(&self) -> Result<Duration, GuestError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(self.timed_out()) } else { Ok(left.min(AGENT_ANSWER_TIMEOUT)) }
    }

    fn timed_out(&self) -> GuestError {
        GuestError::Deadline { deadline: self.total }
    }

    pub(super) fn explain(&self, doing: &'static str, error: AgentError) -> GuestError {
        match error {
            AgentError::Closed | AgentError::Io(_) => GuestError::Lost { source: error.into() },
            AgentError::Silent { .. } if self.answered && Instant::now() >= self.deadline => self.timed_out(),
            AgentError::Silent { .. } => GuestError::Silent { source: error.into() },
            AgentError::Refused { .. } | AgentError::Invalid { .. } => {
                GuestError::Failed { doing, source: error.into() }
            }
        }
    }

    fn check_agent(&mut self) -> Result<(), GuestError> {
        let timeout = self.timeout()?;
        let info =
            self.agent.lock().info(timeout).map_err(|error| self.explain("listing its commands", error))?;
        self.answered = true;
        match info.first_missing(&COMMANDS) {
            Some(command) => Err(GuestError::Incapable { version: info.version, command }),
            None => Ok(()),
        }
    }

    fn prepare(&self) -> Result<String, GuestError> {
        let doing = "creating a directory for the program";
        let timeout = self.timeout()?;
        let made = shell(&mut self.agent.lock(), PREPARE, &[], timeout)
            .map_err(|error| self.explain(doing, error))?;
        let dir = String::from_utf8_lossy(&made.stdout).into_owned();
        if made.code == Some(0) && dir.starts_with('/') {
            return Ok(dir);
        }
        let stderr = String::from_utf8_lossy(&made.stderr).trim().to_owned();
        Err(GuestError::Failed { doing, source: printable(&stderr).into() })
    }

    /// Runs the program with its input and output in files of the guest.
    pub(super) fn through_files(
        &self,
        command: &GuestCommand,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError> {
        let input_bytes = self.upload(&format!("{}/in", self.dir), input)?;
        let pid = self.start(command)?;
        let ((code, signal), output_bytes) =
            self.watch(pid, output).inspect_err(|error| self.abandon(pid, error))?;
        Ok(GuestExit { code, signal, stderr_tail: self.stderr_tail()?, input_bytes, output_bytes })
    }

    /// Kills a program for which nothing will wait after `error`.
    pub(super) fn abandon(&self, pid: i64, error: &GuestError) {
        if matches!(error, GuestError::Lost { .. }) {
            return;
        }
        if let Err(error) =
            shell(&mut self.agent.lock(), END, &[&pid.to_string(), &self.dir], AGENT_ANSWER_TIMEOUT)
        {
            tracing::warn!(%error, pid, "cannot kill an abandoned guest program");
        }
    }

    /// How the program ended, if it has. The agent reports that only once.
    pub(super) fn exit_of(&self, pid: i64) -> Result<Option<Ending>, GuestError> {
        let timeout = self.timeout()?;
        let status = self.agent.lock().call("guest-exec-status", &json!({ "pid": pid }), timeout);
        let status = status.map_err(|error| match error {
            // The agent forgets a process only if the agent was restarted.
            AgentError::Refused { .. } => GuestError::Lost { source: error.into() },
            error => self.explain("polling the program's status", error),
        })?;
        let part = |key: &str| status[key].as_i64().and_then(|number| i32::try_from(number).ok());
        Ok((status["exited"].as_bool() == Some(true)).then(|| (part("exitcode"), part("signal"))))
    }

    /// Uploads the input to a file. Empty input creates no file.
    fn upload(&self, path: &str, input: &mut dyn Read) -> Result<u64, GuestError> {
        let doing = "writing the program's input";
        let mut part = vec![0; limits::AGENT_PART_BYTES];
        let mut file = None;
        let mut total = 0;
        loop {
            let count = fill(input, &mut part).map_err(|source| GuestError::Input { source })?;
            if count == 0 {
                break;
            }
            let timeout = self.timeout()?;
            let opened = match file {
                Some(file) => Ok(file),
                None => GuestFile::open(&mut self.agent.lock(), path, "w", timeout),
            };
            let opened = opened.map_err(|error| self.explain(doing, error))?;
            file = Some(opened);
            let written = opened.write(&mut self.agent.lock(), &part[..count], timeout);
            if let Err(error) = written {
                let _ = opened.close(&mut self.agent.lock(), AGENT_ANSWER_TIMEOUT);
                return Err(self.explain(doing, error));
            }
            total += count as u64;
        }
        if let Some(file) = file {
            let timeout = self.timeout()?;
            file.close(&mut self.agent.lock(), timeout).map_err(|error| self.explain(doing, error))?;
        }
        Ok(total)
    }

    pub(super) fn start(&self, command: &GuestCommand) -> Result<i64, GuestError> {
        let (doing, dir) = ("starting the program", self.dir.as_str());
        let mut environment = BTreeMap::from([("PATH", PATH), ("HOME", "/")]);
        environment.extend(command.environment.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        environment.insert("SUSTAIN_RUN", dir);
        let environment: Vec<String> =
            environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut arguments = vec!["-c", START, "sh", dir, command.program.as_str()];
        arguments.extend(command.arguments.iter().map(String::as_str));
        let call = json!({ "path": "/bin/sh", "arg": arguments, "env": environment });
        let timeout = self.timeout()?;
        let answer = self.agent.lock().call("guest-exec", &call, timeout);
        let pid = answer.and_then(|answer| number(&answer, "pid", "guest-exec"));
        pid.map_err(|error| self.explain(doing, error))
    }

    /// Copies output until the program exits. Returns its status and the number of bytes copied.
    fn watch(&self, pid: i64, output: &mut dyn Write) -> Result<(Ending, u64), GuestError> {
        let doing = "reading the program's output";
        let timeout = self.timeout()?;
        let file = GuestFile::open(&mut self.agent.lock(), &format!("{}/out", self.dir), "r", timeout)
            .map_err(|error| self.explain(doing, error))?;
        let outcome = self.follow(file, pid, output);
        if !matches!(&outcome, Err(GuestError::Lost { .. } | GuestError::Silent { .. })) {
            let closed = file.close(&mut self.agent.lock(), AGENT_ANSWER_TIMEOUT);
            closed.map_err(|error| self.explain(doing, error))?;
        }
        outcome
    }

    fn follow(&self, file: GuestFile, pid: i64, output: &mut dyn Write) -> Result<(Ending, u64), GuestError> {
        let mut pause = POLL_INTERVAL;
        let mut total = 0;
        loop {
            // Query the status first, so that the read after an exit sees all output.
            let ending = self.exit_of(pid)?;
            let copied = self.copy_output(file, output)?;
            total += copied;
            if let Some(ending) = ending {
                output.flush().map_err(|source| GuestError::Output { source })?;
                return Ok((ending, total));
            }
            pause = if copied > 0 { POLL_INTERVAL } else { (pause * 2).min(limits::AGENT_POLL_INTERVAL_MAX) };
            std::thread::sleep(pause.min(self.timeout()?));
        }
    }

    /// Copies the output that is currently available.
    fn copy_output(&self, file: GuestFile, output: &mut dyn Write) -> Result<u64, GuestError> {
        let mut copied = 0;
        loop {
            let timeout = self.timeout()?;
            let part = file.read(&mut self.agent.lock(), timeout);
            let part = part.map_err(|error| self.explain("reading the program's output", error))?;
            if part.is_empty() {
                return Ok(copied);
            }
            output.write_all(&part).map_err(|source| GuestError::Output { source })?;
            copied += part.len() as u64;
        }
    }

    /// The end of the program's standard error.
    pub(super) fn stderr_tail(&self) -> Result<String, GuestError> {
        let script = format!("tail -c {} \"$1/err\"", limits::GUEST_STDERR_BYTES_MAX);
        let timeout = self.timeout()?;
        let read = shell(&mut self.agent.lock(), &script, &[&self.dir], timeout);
        let read = read.map_err(|error| self.explain("reading the program's standard error", error))?;
        Ok(printable(&String::from_utf8_lossy(&read.stdout)))
    }
}

/// Reads until the part is full or the input ends.
fn fill(input: &mut dyn Read, part: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < part.len() {
        match input.read(&mut part[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Strips control characters, so that the guest cannot control the user's terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars().filter(|c| *c == '\n' || !c.is_control()).collect()
}
