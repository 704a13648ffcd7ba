//! A connection to the guest agent. Commands run one at a time, each with a deadline.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::wire::{self, Answer};
use crate::guest::read_gate::ReadGate;
use crate::limits::{AGENT_LINE_BYTES_MAX, AGENT_STALE_LINES_MAX};
use crate::sys::lines::Lines;

/// Bytes read at once.
const READ_BYTES: usize = 64 * 1024;

/// Why an agent command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    /// The agent did not respond in time.
    #[error("no response to {command} within {} ms", waited.as_millis())]
    Silent {
        /// The command.
        command: &'static str,
        /// The timeout.
        waited: Duration,
    },
    /// QEMU has closed the connection.
    #[error("the connection to the agent is closed")]
    Closed,
    /// The socket failed.
    #[error("the connection to the agent failed")]
    Io(#[from] io::Error),
    /// The agent returned an error.
    #[error("the agent rejected {command}: {description}")]
    Refused {
        /// The command.
        command: &'static str,
        /// The error class, such as `CommandNotFound`.
        class: String,
        /// The agent's description.
        description: String,
    },
    /// The response is invalid.
    #[error("invalid agent response to {command}: {what}")]
    Invalid {
        /// The command.
        command: &'static str,
        /// The problem.
        what: &'static str,
    },
}

/// The connection, and whether requests and responses are synchronized.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: UnixStream,
    gate: Arc<ReadGate>,
    lines: Lines,
    synced: bool,
    next_id: u64,
}

impl Connection {
    /// Wraps the host end of the port. Does not check whether an agent is listening.
    pub(crate) fn new(stream: UnixStream, gate: Arc<ReadGate>) -> Self {
        // Responses to an earlier connection may still arrive, so start from a different id each time.
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let next_id = u64::try_from(time.as_nanos()).unwrap_or_default() >> 11;
        Self { stream, gate, lines: Lines::new(AGENT_LINE_BYTES_MAX), synced: false, next_id }
    }

    /// Executes a command. After any failure other than an error response, the next call resynchronizes first.
    pub(crate) fn call(
        &mut self,
        command: &'static str,
        arguments: &Value,
        timeout: Duration,
    ) -> Result<Value, AgentError> {
        let deadline = Instant::now() + timeout;
        if !self.synced {
            self.resync(timeout)?;
        }
        self.synced = false;
        let id = self.take_id();
        let waiting = Deadline { command, timeout, deadline };
        self.send(&wire::command(command, arguments, id), &waiting)?;
        for _ in 0..AGENT_STALE_LINES_MAX {
            match wire::parse(&self.receive(&waiting)?) {
                Answer::Return { id: found, value } if found.is_none_or(|found| found == id) => {
                    self.synced = true;
                    return Ok(value);
                }
                Answer::Refusal { id: found, class, description }
                    if found.is_none_or(|found| found == id) =>
                {
                    self.synced = true;
                    return Err(AgentError::Refused { command, class, description });
                }
                Answer::Return { .. } | Answer::Refusal { .. } | Answer::Noise => {}
            }
        }
        Err(AgentError::Invalid { command, what: "too many stale responses" })
    }

    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Discards stale responses: those to abandoned commands and, after a restore, those meant for the previous host.
    fn resync(&mut self, timeout: Duration) -> Result<(), AgentError> {
        let number = self.take_id();
        let waiting =
            Deadline { command: "guest-sync-delimited", timeout, deadline: Instant::now() + timeout };
        self.send(&wire::sync(number), &waiting)?;
        for _ in 0..AGENT_STALE_LINES_MAX {
            if wire::is_synced(&self.receive(&waiting)?, number) {
                self.synced = true;
                return Ok(());
            }
        }
        Err(AgentError::Invalid { command: waiting.command, what: "too many stale responses" })
    }

    fn send(&mut self, bytes: &[u8], waiting: &Deadline) -> Result<(), AgentError> {
        // If the timeout truncates a line, the first byte of the next sync resets the agent's parser.
        self.stream.set_write_timeout(Some(waiting.left()?))?;
        self.stream.write_all(bytes).map_err(|error| waiting.or_io(error))
    }

    fn receive(&mut self, waiting: &Deadline) -> Result<Vec<u8>, AgentError> {
        let mut buffer = vec![0_u8; READ_BYTES];
        loop {
            // An oversized line cannot be a response to any of our commands.
            if let Some(line) = self.lines.next().unwrap_or_default() {
                return Ok(line);
            }
            self.stream.set_read_timeout(Some(waiting.left()?))?;
            match self.gate.read(&self.stream, &mut buffer) {
                Ok(0) => return Err(AgentError::Closed),
                Ok(bytes) => self.lines.push(&buffer[..bytes]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(waiting.or_io(error)),
            }
        }
    }

    /// Queries the agent's version and its enabled commands.
    pub(crate) fn info(&mut self, timeout: Duration) -> Result<AgentInfo, AgentError> {
        let answer = self.call("guest-info", &json!({}), timeout)?;
        let commands = answer["supported_commands"].as_array().into_iter().flatten();
        let enabled = commands.filter(|command| command["enabled"].as_bool() == Some(true));
        Ok(AgentInfo {
            version: answer["version"].as_str().unwrap_or("unknown").chars().take(64).collect(),
            commands: enabled.filter_map(|command| Some(command["name"].as_str()?.to_owned())).collect(),
        })
    }
}

/// The agent's version and enabled commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentInfo {
    pub(crate) version: String,
    pub(crate) commands: Vec<String>,
}

impl AgentInfo {
    /// The first of these commands that is missing or disabled.
    pub(crate) fn first_missing(&self, wanted: &[&'static str]) -> Option<&'static str> {
        wanted.iter().find(|wanted| !self.commands.iter().any(|command| command == *wanted)).copied()
    }
}

/// The deadline of one command.
struct Deadline {
    command: &'static str,
    timeout: Duration,
    deadline: Instant,
}

impl Deadline {
    fn left(&self) -> Result<Duration, AgentError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        // A socket rejects a zero timeout, so round up to one microsecond.
        if left.is_zero() { Err(self.silent()) } else { Ok(left.max(Duration::from_micros(1))) }
    }

    fn silent(&self) -> AgentError {
        AgentError::Silent { command: self.command, waited: self.timeout }
    }

    fn or_io(&self, error: io::Error) -> AgentError {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => self.silent(),
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => AgentError::Closed,
            _ => AgentError::Io(error),
        }
    }
}
