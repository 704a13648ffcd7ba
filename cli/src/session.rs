//! Runs a program in a service's guest, through any node.

use std::io::{self, Read};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use sustain_node::admin::access::{
    ACCESS_PART_BYTES, AccessCall, AccessReply, AccessRequest, Data, ExecOutput, SESSION_LEASE,
};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, InputQuery, RAW_PART_BYTES};
use sustain_proto::ServiceName;
use sustain_proto::wire::PowerState;

use crate::client::Client;
use crate::interrupt::Interrupt;

/// The pause before a request is repeated, and between checks for Ctrl-C.
const PAUSE: Duration = Duration::from_millis(100);

/// The interval between requests that only renew the session's lease, in case nothing reads the output.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// The parts of an upload that travel at once, so that the link stays busy while one is acknowledged.
const UPLOAD_WINDOW: usize = 4;

/// Some of a program's input. An empty part is its end.
struct InputPart {
    offset: u64,
    bytes: Vec<u8>,
}

/// The way in which a program's input reaches the primary.
#[derive(Clone, Copy)]
enum InputPath {
    /// It is encoded in requests, of which this many travel at once.
    Requests { window: usize },
    /// It is sent as raw bytes.
    Raw { ticket: u64 },
}

/// Receives each part of a program's output. While the program is silent, it gets an empty part every second.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&ExecOutput) -> Result<(), Failure>;

/// The way to a service's guest.
#[derive(Clone)]
pub(crate) struct Guest {
    pub(crate) client: Client,
    pub(crate) service: ServiceName,
    pub(crate) interrupt: Interrupt,
}

impl Guest {
    pub(crate) fn new(client: Client, service: ServiceName) -> Self {
        Self { client, service, interrupt: Interrupt::watch() }
    }

    pub(crate) fn check_interrupt(&self) -> Result<(), Failure> {
        if self.interrupt.is_set() { Err(Failure::new(exit::INTERRUPTED, "interrupted")) } else { Ok(()) }
    }

    pub(crate) fn is_powered(&self) -> bool {
        let Ok(node) = self.client.status() else { return false };
        node.service(&self.service).is_some_and(|it| it.status.power != Some(PowerState::Stopped))
    }

    /// Runs a program, and returns its exit code. `start` makes the first request from the session's ID.
    pub(crate) fn run(
        &self,
        start: impl FnOnce(u64) -> AccessRequest,
        input: Box<dyn Read + Send>,
        sink: Sink<'_>,
    ) -> Result<u8, Failure> {
        let session =
            Arc::new(Session { guest: self.clone(), id: rand::random(), input_failure: OnceLock::new() });
        let start = start(session.id);
        let is_upload = matches!(start, AccessRequest::Upload { .. });
        // This request is never repeated: without a reply, the command may have started.
        session.ask(start)?;
        let path = if is_upload { session.path_of_upload() } else { InputPath::Requests { window: 1 } };
        let outcome = start_input(&session, input, path).and_then(|()| session.copy_output(sink));
        let ended = session.ask(AccessRequest::End { session: session.id });
        match outcome {
            Err(_) if self.interrupt.is_set() => Err(match ended {
                Ok(_) => Failure::new(exit::INTERRUPTED, "interrupted; the command was terminated"),
                Err(failure) => Failure::new(
                    exit::INTERRUPTED,
                    format!("interrupted; the command may still run: {}", failure.error),
                ),
            }),
            Err(failure) => Err(session.input_failure.get().cloned().unwrap_or(failure)),
            status => status,
        }
    }
}

struct Session {
    guest: Guest,
    id: u64,
    input_failure: OnceLock<Failure>,
}

/// Starts the threads that read the input and send it. They end when they find that the session has ended.
fn start_input(
    session: &Arc<Session>,
    mut input: Box<dyn Read + Send>,
    path: InputPath,
) -> Result<(), Failure> {
    let (window, part_bytes) = match path {
        InputPath::Requests { window } => (window, ACCESS_PART_BYTES),
        InputPath::Raw { .. } => (UPLOAD_WINDOW, RAW_PART_BYTES),
    };
    let (sender, parts) = mpsc::sync_channel(1);
    let read = move || {
        let mut offset = 0;
        loop {
            let mut part = vec![0; part_bytes];
            let read = match input.read(&mut part) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map(|count| {
                    part.truncate(count);
                    InputPart { offset, bytes: part }
                }),
            };
            let count = read.as_ref().map_or(0, |part| part.bytes.len());
            offset += count as u64;
            if sender.send(read).is_err() || count == 0 {
                return;
            }
        }
    };
    let parts = Arc::new(Mutex::new(parts));
    let session = session.clone();
    let send = move || {
        if session.copy_input(&parts, path).is_err() {
            // The main thread may be blocked on its output. It reports what happened.
            let _ = session.ask(AccessRequest::End { session: session.id });
        }
    };
    let failed = |error| Failure::new(exit::FAILURE, format!("cannot start a thread: {error}"));
    thread::Builder::new().spawn(read).map_err(failed)?;
    for _ in 0..window {
        thread::Builder::new().spawn(send.clone()).map_err(failed)?;
    }
    Ok(())
}

impl Session {
    fn ask(&self, request: AccessRequest) -> Result<AccessReply, Failure> {
        self.guest.client.post(routes::ACCESS, &AccessCall::new(self.guest.service.clone(), request))
    }

    fn unknown_outcome(why: &str) -> Failure {
        Failure::new(exit::UNREACHABLE, format!("the command's outcome is unknown: {why}"))
            .with_hint("it is not run again; check its effects in the guest")
    }

    /// Without a ticket, the input goes in requests, whose replies tell what has become of the session.
    fn path_of_upload(&self) -> InputPath {
        match self.insist(&AccessRequest::Ticket { session: self.id }) {
            Ok(AccessReply::Ticket(ticket)) => InputPath::Raw { ticket },
            _ => InputPath::Requests { window: UPLOAD_WINDOW },
        }
    }

    fn insist(&self, request: &AccessRequest) -> Result<AccessReply, Failure> {
        self.repeat(Some(Instant::now()), || self.ask(request.clone()))
    }

    /// Repeats a request while the primary is unavailable, for as long as it keeps the session. Without
    /// `failing_since`, that time counts from the first failure, because a large request may take longer by itself.
    fn repeat(
        &self,
        mut failing_since: Option<Instant>,
        ask: impl Fn() -> Result<AccessReply, Failure>,
    ) -> Result<AccessReply, Failure> {
        loop {
            self.guest.check_interrupt()?;
            match ask() {
                Ok(AccessReply::Unknown) => {
                    let why = format!(
                        "{} has failed over, moved or been rolled back, or the session expired",
                        self.guest.service
                    );
                    return Err(Self::unknown_outcome(&why));
                }
                Err(failure) if failure.exit_code == exit::UNREACHABLE => {
                    let failing = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if failing > SESSION_LEASE || !self.guest.client.is_listening() {
                        return Err(Self::unknown_outcome(&failure.error));
                    }
                    thread::sleep(PAUSE);
                }
                reply => return reply,
            }
        }
    }

    fn copy_output(&self, sink: Sink<'_>) -> Result<u8, Failure> {
        let mut offsets = [0, 0];
        loop {
            let AccessReply::Output(part) =
                self.insist(&AccessRequest::Output { session: self.id, offsets })?
            else {
                return Err(Self::unknown_outcome("the primary's reply is invalid"));
            };
            sink(&part)?;
            offsets = [offsets[0] + part.stdout.0.len() as u64, offsets[1] + part.stderr.0.len() as u64];
            if let Some(outcome) = part.outcome {
                return outcome;
            }
        }
    }

    /// Sends parts of the input, one at a time, and keeps renewing the lease. Returns only an error.
    fn copy_input(
        &self,
        parts: &Mutex<mpsc::Receiver<io::Result<InputPart>>>,
        path: InputPath,
    ) -> Result<(), Failure> {
        let mut sent = Instant::now();
        loop {
            self.guest.check_interrupt()?;
            let received = parts.lock().recv_timeout(PAUSE);
            let is_last = matches!(&received, Ok(Ok(part)) if part.bytes.is_empty());
            let InputPart { offset, bytes } = match received {
                Ok(Ok(part)) => part,
                // The command must not take truncated input for complete.
                Ok(Err(error)) => {
                    let what = format!("cannot read standard input, so the command was terminated: {error}");
                    return Err(self.input_failure.get_or_init(|| Failure::new(exit::FAILURE, what)).clone());
                }
                Err(_) if sent.elapsed() >= RENEWAL_INTERVAL => InputPart { offset: 0, bytes: Vec::new() },
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => {
                    thread::sleep(PAUSE);
                    continue;
                }
            };
            let end = offset + bytes.len() as u64;
            let bytes = Bytes::from(bytes);
            let send = || match path {
                InputPath::Raw { ticket } if !bytes.is_empty() => {
                    let query = InputQuery { service: self.guest.service.clone(), ticket, offset };
                    let route = routes::ACCESS_INPUT.query(&query);
                    self.guest.client.post_octets(route, bytes.clone()).map(AccessReply::Accepted)
                }
                _ => self.ask(AccessRequest::Input {
                    session: self.id,
                    offset,
                    bytes: Data(bytes.to_vec()),
                    is_last,
                }),
            };
            while !matches!(self.repeat(None, send)?, AccessReply::Accepted(taken) if taken >= end) {}
            sent = Instant::now();
        }
    }
}
