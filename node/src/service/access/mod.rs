//! The primary's side of `snapctl console` and `snapctl exec`.
//!
//! The caller polls, and each request waits briefly for something to report. Streams are addressed by offset, so a
//! request whose reply was lost can be repeated. Only starting a program and typing cannot.

mod console;
mod programs;
pub(crate) mod protocol;
pub(crate) mod raw;
mod streams;

use std::time::Duration;

use tokio::io::AsyncReadExt;

use self::console::ConsoleReaders;
use self::programs::{Mode, Programs};
use self::protocol::{AccessReply, AccessRequest};
use super::commit::{OutputGate, Target};
use super::handle::ServiceHandle;
use crate::exit;
use crate::failure::Failure;

/// How long a request waits for output, or for room for its input.
const POLL_WAIT: Duration = Duration::from_secs(1);

/// The sessions of one service. Dropping them terminates their programs.
#[derive(Default)]
pub(crate) struct Sessions {
    console: ConsoleReaders,
    programs: Programs,
}

impl Sessions {
    /// Answers an authenticated request.
    pub(crate) async fn serve(&self, handle: &ServiceHandle, request: &[u8]) -> Vec<u8> {
        let reply = match serde_json::from_slice(request) {
            Ok(request) => self.answer(handle, request).await,
            Err(error) => Err(Failure::new(
                exit::USAGE,
                format!("the primary does not understand the request: {error}"),
            )),
        };
        serde_json::to_vec(&reply).unwrap_or_default()
    }

    /// Takes a raw part of an upload, and returns the offset to continue at. Returns none for an unknown ticket.
    pub(crate) async fn supply(&self, ticket: u64, offset: u64, bytes: &[u8]) -> Option<u64> {
        self.programs.supply(ticket, offset, bytes).await
    }

    async fn answer(&self, handle: &ServiceHandle, request: AccessRequest) -> Result<AccessReply, Failure> {
        match request {
            AccessRequest::ReadConsole { console, offset } => {
                self.console.read(handle, console, offset).await
            }
            AccessRequest::Type { console, bytes } => self.console.write(handle, console, &bytes.0).await,
            AccessRequest::Start { session, command, environment, timeout_ms } => {
                let timeout = timeout_ms.map_or(Duration::MAX, Duration::from_millis);
                self.programs
                    .start(handle, session, command, environment, Mode::Interactive { timeout })
                    .await
            }
            AccessRequest::Upload { session, command, input_bytes } => {
                self.programs.start(handle, session, command, Vec::new(), Mode::Upload { input_bytes }).await
            }
            AccessRequest::Input { session, offset, bytes, is_last } => {
                self.programs.input(session, offset, &bytes.0, is_last).await
            }
            AccessRequest::Output { session, offsets } => {
                self.programs.output(handle, session, offsets).await
            }
            AccessRequest::End { session } => self.programs.end(session).await,
            AccessRequest::Ticket { session } => Ok(self.programs.ticket(session)),
        }
    }
}

/// Waits until the service may deal with clients, and records client traffic, so that a choice between branches does
/// not take the operator's work for idleness.
async fn pass_as_client(handle: &ServiceHandle, wait: Duration) -> Result<(), Failure> {
    let pass = async {
        let mut target = handle.target();
        loop {
            let gate = match &*target.borrow_and_update() {
                Target::Local(_, ports) => ports.gate().cloned(),
                _ => None,
            };
            gate.iter().for_each(OutputGate::note_operator);
            let through = async {
                match gate {
                    Some(gate) => gate.for_operator().wrap(&[0_u8][..]).read_u8().await.is_ok(),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                has_passed = through => return has_passed,
                changed = target.changed() => if changed.is_err() { return false },
            }
        }
    };
    if tokio::time::timeout(wait, pass).await == Ok(true) {
        return Ok(());
    }
    Err(unavailable(format!("{} is not serving clients at the moment", handle.name())))
}

/// A failure that may be temporary.
fn unavailable(what: String) -> Failure {
    Failure::new(exit::UNREACHABLE, what).with_hint("`snapctl status` shows the reason")
}

fn no_vm(handle: &ServiceHandle) -> Failure {
    unavailable(format!("{} is starting or moving", handle.name()))
}

fn powered_off(handle: &ServiceHandle) -> Failure {
    let service = handle.name();
    Failure::new(exit::FAILURE, format!("{service} is stopped"))
        .with_hint(format!("`snapctl service start {service}` starts it"))
}
