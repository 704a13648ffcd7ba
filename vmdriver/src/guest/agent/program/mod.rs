//! A guest program whose standard streams are connected to the host.
//!
//! ```text
//! guest-exec ──▶ cat ──▶ in ──▶ program ──▶ out ──▶ dd ──▶ out.part ──▶ guest-file-read
//!                                       └─▶ err ──▶ dd ──▶ err.part ──▶ guest-file-read
//! ```
//!
//! `in`, `out` and `err` are named pipes, which the agent holds open. Each `dd` copies at most 1 MiB, and the next one
//! starts only when the host has read that. Output of any size therefore needs bounded space in the guest.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::Agent;
use super::connection::AgentError;
use super::file::{GuestFile, number};
use super::run::{CLEAN, COMMANDS, PATH, printable};
use super::shell::{POLL_INTERVAL, shell};
use crate::driver::{GuestCommand, GuestProgram, PROGRAM_GRACE, ProgramOutput, shell_status};
use crate::error::GuestError;
use crate::limits::{AGENT_ANSWER_TIMEOUT, AGENT_PART_BYTES};

const PREPARE: &str = include_str!("prepare.sh");
const START: &str = include_str!("start.sh");
const ORPHANS: &str = include_str!("orphans.sh");
const SIGNAL: &str = r#"kill "-$1" "-$2" 2>/dev/null || kill "-$1" "$2""#;

// Both scripts first open the pipe in both directions, because opening one end blocks if the other has been closed.
const FEED: &str = r#"exec 3<>"$1" >"$1" 3<&-; exec cat"#;
const DRAIN: &str = r#"exec 3<>"$1" <"$1" 3>&- >>"$1.part"; exec dd bs=65536 count=16"#;

/// Timeout of an agent command. The program competes with the agent, and a timeout ends it.
const TIMEOUT: Duration = AGENT_ANSWER_TIMEOUT.saturating_mul(3);

/// Numbers the programs' directories.
static STARTED: AtomicU64 = AtomicU64::new(0);

pub(super) struct Program {
    agent: Agent,
    dir: String,
    /// The program's process, until its exit has been reported.
    pid: Option<i64>,
    exit: Option<u8>,
    /// The agent's end of `in`. Closing it ends the input.
    input: Option<GuestFile>,
    /// The `cat` that is writing to `in`.
    feeder: Option<i64>,
    is_input_complete: bool,
    outputs: Vec<Stream>,
    /// Whether the agent has stopped responding, which makes cleanup futile.
    is_lost: bool,
}

/// Standard output or standard error.
struct Stream {
    path: String,
    /// The agent's end of the pipe, which keeps its contents between two runs of `dd`.
    pipe: GuestFile,
    part: Option<Part>,
    is_at_end: bool,
}

/// The file that one `dd` writes.
struct Part {
    file: GuestFile,
    /// The `dd`, until it has exited.
    writer: Option<i64>,
    is_empty: bool,
}

fn explain(doing: &'static str, error: AgentError) -> GuestError {
    match error {
        AgentError::Closed | AgentError::Io(_) => GuestError::Lost { source: error.into() },
        AgentError::Silent { .. } => GuestError::Silent { source: error.into() },
        AgentError::Refused { .. } | AgentError::Invalid { .. } => {
            GuestError::Failed { doing, source: error.into() }
        }
    }
}

/// Starts a script without waiting for it. `more` has further arguments of `guest-exec`.
fn start_script(agent: &Agent, script: &str, arguments: &[&str], mut more: Value) -> Result<i64, AgentError> {
    more["path"] = "/bin/sh".into();
    more["arg"] = [&["-c", script, "sh"], arguments].concat().into();
    number(&agent.lock().call("guest-exec", &more, TIMEOUT)?, "pid", "guest-exec")
}

/// The status of a process that has exited. The agent reports it only once.
fn exit_of(agent: &Agent, pid: i64) -> Result<Option<u8>, AgentError> {
    let status = agent.lock().call("guest-exec-status", &json!({ "pid": pid }), TIMEOUT)?;
    let has_exited = status["exited"].as_bool() == Some(true);
    Ok(has_exited.then(|| shell_status(status["exitcode"].as_i64(), status["signal"].as_i64())))
}

pub(super) fn end_orphans(agent: &Agent) {
    let grace = PROGRAM_GRACE.as_secs().to_string();
    if let Err(error) = shell(&mut agent.lock(), ORPHANS, &[&agent.0.owner, &grace], AGENT_ANSWER_TIMEOUT) {
        tracing::debug!(%error, "cannot look for orphaned guest programs");
    }
}

impl Program {
    pub(super) fn start(agent: &Agent, command: &GuestCommand) -> Result<Self, GuestError> {
        let info = agent.lock().info(AGENT_ANSWER_TIMEOUT);
        let info = info.map_err(|error| explain("listing its commands", error))?;
        if let Some(command) = info.first_missing(&COMMANDS) {
            return Err(GuestError::Incapable { version: info.version, command });
        }
        let doing = "creating a directory for the program";
        let number = STARTED.fetch_add(1, Ordering::Relaxed).to_string();
        let made = shell(&mut agent.lock(), PREPARE, &[&agent.0.owner, &number], TIMEOUT);
        let made = made.map_err(|error| explain(doing, error))?;
        let dir = String::from_utf8_lossy(&made.stdout).into_owned();
        if made.code != Some(0) || !dir.starts_with('/') {
            let source = printable(String::from_utf8_lossy(&made.stderr).trim()).into();
            return Err(GuestError::Failed { doing, source });
        }
        let mut program = Self {
            agent: agent.clone(),
            dir,
            pid: None,
            exit: None,
            input: None,
            feeder: None,
            is_input_complete: false,
            outputs: Vec::new(),
            is_lost: false,
        };
        program.launch(command).map_err(|error| explain("starting the program", error))?;
        Ok(program)
    }

    fn open(&self, name: &str, mode: &str) -> Result<GuestFile, AgentError> {
        GuestFile::open(&mut self.agent.lock(), &format!("{}/{name}", self.dir), mode, TIMEOUT)
    }

    fn launch(&mut self, command: &GuestCommand) -> Result<(), AgentError> {
        self.input = Some(self.open("in", "r+")?);
        for name in ["out", "err"] {
            let (path, pipe) = (format!("{}/{name}", self.dir), self.open(name, "r")?);
            self.outputs.push(Stream { path, pipe, part: None, is_at_end: false });
        }
        let mut environment = BTreeMap::from([("PATH", PATH), ("HOME", "/root")]);
        environment.extend(command.environment.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        environment.insert("SUSTAIN_EXEC", &self.dir);
        let environment: Vec<String> =
            environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut arguments = vec![self.dir.as_str(), &command.program];
        arguments.extend(command.arguments.iter().map(String::as_str));
        self.pid = Some(start_script(&self.agent, START, &arguments, json!({ "env": environment }))?);
        // Until the program has opened the pipes, its output would appear to be at its end.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.open("pid", "r") {
                Ok(file) => return file.close(&mut self.agent.lock(), TIMEOUT),
                Err(AgentError::Refused { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(POLL_INTERVAL)
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs agent commands for a program that has started.
    fn attempt<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, AgentError>) -> Result<T, GuestError> {
        work(self).map_err(|error| {
            self.is_lost = matches!(error, AgentError::Closed | AgentError::Io(_));
            GuestError::Lost { source: error.into() }
        })
    }

    /// Whether all accepted input is in the pipe. Closes the pipe if that was the last.
    fn settle_input(&mut self) -> Result<bool, AgentError> {
        if let Some(feeder) = self.feeder {
            if exit_of(&self.agent, feeder)?.is_none() {
                return Ok(false);
            }
            self.feeder = None;
        }
        if let Some(input) = self.input.take_if(|_| self.is_input_complete) {
            input.close(&mut self.agent.lock(), TIMEOUT)?;
        }
        Ok(true)
    }

    fn terminate(&self, pid: i64) -> Result<(), AgentError> {
        let signal =
            |name| shell(&mut self.agent.lock(), SIGNAL, &[name, &pid.to_string()], AGENT_ANSWER_TIMEOUT);
        // Fails if the agent was restarted, in which case the id may belong to another process.
        let mut has_exited = exit_of(&self.agent, pid)?.is_some();
        signal("TERM")?;
        let deadline = Instant::now() + PROGRAM_GRACE;
        while !has_exited && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL * 4);
            has_exited = exit_of(&self.agent, pid)?.is_some();
        }
        signal("KILL").map(drop)
    }

    fn clean_up(&mut self) -> Result<(), AgentError> {
        if let Some(pid) = self.pid {
            self.terminate(pid)?;
        }
        let parts = self.outputs.iter().filter_map(|stream| Some(stream.part.as_ref()?.file));
        for file in self.outputs.iter().map(|stream| stream.pipe).chain(parts).chain(self.input) {
            file.close(&mut self.agent.lock(), AGENT_ANSWER_TIMEOUT)?;
        }
        shell(&mut self.agent.lock(), CLEAN, &[&self.dir], AGENT_ANSWER_TIMEOUT)?;
        // The agent keeps a record of each process until its exit has been queried.
        let writers = self.outputs.iter().filter_map(|stream| stream.part.as_ref()?.writer);
        writers.chain(self.feeder).try_for_each(|pid| exit_of(&self.agent, pid).map(drop))
    }
}

impl Stream {
    fn read(&mut self, agent: &Agent) -> Result<Vec<u8>, AgentError> {
        while !self.is_at_end {
            let Some(part) = &mut self.part else {
                // This mode empties the file.
                let file = GuestFile::open(&mut agent.lock(), &format!("{}.part", self.path), "w+", TIMEOUT)?;
                let part = self.part.insert(Part { file, writer: None, is_empty: true });
                part.writer = Some(start_script(agent, DRAIN, &[&self.path], json!({}))?);
                break;
            };
            let bytes = part.file.read(&mut agent.lock(), TIMEOUT)?;
            if !bytes.is_empty() {
                part.is_empty = false;
                return Ok(bytes);
            }
            if let Some(writer) = part.writer {
                match exit_of(agent, writer)? {
                    None => break,
                    // It may have written more since the read.
                    Some(0) => part.writer = None,
                    Some(_) => {
                        part.writer = None;
                        return Err(AgentError::Invalid {
                            command: "dd",
                            what: "the output cannot be copied",
                        });
                    }
                }
            } else if let Some(part) = self.part.take() {
                self.is_at_end = part.is_empty;
                part.file.close(&mut agent.lock(), TIMEOUT)?;
            }
        }
        Ok(Vec::new())
    }
}

impl GuestProgram for Program {
    fn write(&mut self, input: &[u8]) -> Result<usize, GuestError> {
        self.attempt(|this| {
            if input.is_empty() || this.is_input_complete || !this.settle_input()? {
                return Ok(0);
            }
            let part = &input[..input.len().min(AGENT_PART_BYTES)];
            let (path, data) = (format!("{}/in", this.dir), json!({ "input-data": STANDARD.encode(part) }));
            this.feeder = Some(start_script(&this.agent, FEED, &[&path], data)?);
            Ok(part.len())
        })
    }

    fn close_input(&mut self) -> Result<(), GuestError> {
        self.is_input_complete = true;
        self.attempt(Self::settle_input).map(drop)
    }

    fn read(&mut self) -> Result<ProgramOutput, GuestError> {
        self.attempt(|this| {
            if this.is_input_complete {
                this.settle_input()?;
            }
            let mut output = ProgramOutput::default();
            for (stream, bytes) in this.outputs.iter_mut().zip([&mut output.stdout, &mut output.stderr]) {
                *bytes = stream.read(&this.agent)?;
            }
            if let Some(pid) = this.pid.filter(|_| this.outputs.iter().all(|stream| stream.is_at_end)) {
                this.exit = exit_of(&this.agent, pid)?;
                this.pid = this.pid.filter(|_| this.exit.is_none());
            }
            output.exit = this.exit;
            Ok(output)
        })
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if self.is_lost {
            return;
        }
        if let Err(error) = self.clean_up() {
            tracing::debug!(%error, dir = self.dir, "cannot clean up after a guest program");
        }
    }
}
