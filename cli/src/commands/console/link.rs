//! The requests to a guest's console, and the state that the threads share.

use std::io::{self, IsTerminal, Write};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_node::admin::access::{
    ACCESS_PART_BYTES, AccessCall, AccessReply, AccessRequest, ConsolePart, Data,
};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;
use sustain_proto::human::escaped;

use super::history::HISTORY_BYTES_MAX;
use crate::client::Client;

/// The pause before a request is repeated.
pub(super) const RETRY: Duration = Duration::from_millis(200);

/// How long a script waits for a primary at its start, and for a guest to read its input.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) struct Link {
    client: Client,
    pub(super) service: ServiceName,
    state: Mutex<State>,
}

struct State {
    /// The console that was read last.
    console: u64,
    last_output: Instant,
    last_notice: String,
}

impl Link {
    pub(super) fn new(client: Client, service: ServiceName) -> Self {
        let state = State { console: 0, last_output: Instant::now(), last_notice: String::new() };
        Self { client, service, state: Mutex::new(state) }
    }

    fn ask(&self, request: AccessRequest) -> Result<AccessReply, Failure> {
        self.client.post(routes::ACCESS, &AccessCall::new(self.service.clone(), request))
    }

    pub(super) fn console(&self) -> u64 {
        self.state.lock().console
    }

    pub(super) fn quiet_for(&self) -> Duration {
        self.state.lock().last_output.elapsed()
    }

    /// Prints a notice on a line of its own, unless it was the last thing shown.
    pub(super) fn notice(&self, text: &str) {
        if std::mem::replace(&mut self.state.lock().last_notice, text.to_owned()) != text {
            let (before, after) = if io::stderr().is_terminal() { ("\r\n", "\r\n") } else { ("", "\n") };
            // A failure to write to standard error cannot be reported.
            let _ = io::stderr().write_all(format!("{before}[{}]{after}", escaped(text)).as_bytes());
        }
    }

    /// Waits briefly for output from `offset` on. Another console than the given one starts with all its history.
    pub(super) fn read(&self, console: Option<u64>, offset: u64) -> Result<ConsolePart, Failure> {
        let mut part = self.read_part(console, offset)?;
        let mut is_full = console != Some(part.console) && part.bytes.0.len() == ACCESS_PART_BYTES;
        while is_full && part.bytes.0.len() < HISTORY_BYTES_MAX {
            let end = part.offset.saturating_add(part.bytes.0.len() as u64);
            let more = self.read_part(Some(part.console), end)?;
            is_full = (more.console, more.offset) == (part.console, end);
            if is_full {
                is_full = more.bytes.0.len() == ACCESS_PART_BYTES;
                part.bytes.0.extend(more.bytes.0);
            }
        }
        let mut state = self.state.lock();
        state.console = part.console;
        if !part.bytes.0.is_empty() {
            (state.last_output, state.last_notice) = (Instant::now(), String::new());
        }
        Ok(part)
    }

    fn read_part(&self, console: Option<u64>, offset: u64) -> Result<ConsolePart, Failure> {
        match self.ask(AccessRequest::ReadConsole { console, offset })? {
            AccessReply::Console(part) => Ok(part),
            _ => Err(Failure::new(exit::FAILURE, "the primary's reply is invalid")),
        }
    }

    /// Reads the history, waiting for a service that is starting or failing over. For a person at a terminal, it
    /// waits without a limit.
    pub(super) fn first_history(&self, is_interactive: bool) -> Result<ConsolePart, Failure> {
        let started = Instant::now();
        loop {
            match self.read(None, 0) {
                Err(failure)
                    if failure.exit_code == exit::UNREACHABLE
                        && (is_interactive || started.elapsed() < PATIENCE)
                        && self.client.is_listening() =>
                {
                    self.notice(&format!("waiting: {}", failure.error));
                    thread::sleep(RETRY);
                }
                outcome => return outcome,
            }
        }
    }

    /// Types on a console. A request is never repeated, because the guest may have received it.
    pub(super) fn type_on(&self, console: u64, mut bytes: &[u8]) -> Result<(), Failure> {
        let mut progressed = Instant::now();
        while !bytes.is_empty() {
            match self.ask(AccessRequest::Type { console, bytes: Data(bytes.to_vec()) })? {
                AccessReply::Accepted(0) if progressed.elapsed() > PATIENCE => {
                    return Err(Failure::new(exit::FAILURE, "the guest does not read its console"));
                }
                AccessReply::Accepted(0) => {}
                AccessReply::Accepted(count) => {
                    (bytes, progressed) = (bytes.get(count as usize..).unwrap_or_default(), Instant::now());
                }
                _ => {
                    return Err(Failure::new(
                        exit::UNREACHABLE,
                        format!("{} has failed over or moved", self.service),
                    ));
                }
            }
        }
        Ok(())
    }
}
