//! Runs a program in a service's guest, through any node.

use std::io::{self, Read};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use sustain_node::admin::access::{
    ACCESS_PART_BYTES, AccessCall, AccessReply, AccessRequest, Data, ExecOutput, SESSION_LEASE,
};
use sustain_node::internal::{exit, routes};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::client::Client;
use crate::interrupt::Interrupt;

/// The pause before a request is repeated, and between checks for Ctrl-C.
const PAUSE: Duration = Duration::from_millis(100);

/// The interval between requests that only renew the session's lease, in case nothing reads the output.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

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

    /// Runs a program, and returns its exit code. `start` makes the first request from the session's ID.
    pub(crate) fn run(
        &self,
        start: impl FnOnce(u64) -> AccessRequest,
        input: Box<dyn Read + Send>,
        sink: Sink<'_>,
    ) -> Result<u8, Failure> {
        let session =
            Arc::new(Session { guest: self.clone(), id: rand::random(), input_failure: OnceLock::new() });
        // This request is never repeated: without a reply, the command may have started.
        session.ask(start(session.id))?;
        let outcome = start_input(session.clone(), input).and_then(|()| session.copy_output(sink));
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
fn start_input(session: Arc<Session>, mut input: Box<dyn Read + Send>) -> Result<(), Failure> {
    let (sender, parts) = mpsc::sync_channel(1);
    let read = move || {
        loop {
            let mut part = vec![0; ACCESS_PART_BYTES];
            let read = match input.read(&mut part) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map(|bytes| part[..bytes].to_vec()),
            };
            let is_last = !read.as_ref().is_ok_and(|part| !part.is_empty());
            if sender.send(read).is_err() || is_last {
                return;
            }
        }
    };
    let send = move || {
        if session.copy_input(&parts).is_err() {
            // The main thread may be blocked on its output. It reports what happened.
            let _ = session.ask(AccessRequest::End { session: session.id });
        }
    };
    let started = thread::Builder::new().spawn(read).and_then(|_| thread::Builder::new().spawn(send));
    started.map(drop).map_err(|error| Failure::new(exit::FAILURE, format!("cannot start a thread: {error}")))
}

impl Session {
    fn ask(&self, request: AccessRequest) -> Result<AccessReply, Failure> {
        self.guest.client.post(routes::ACCESS, &AccessCall::new(self.guest.service.clone(), request))
    }

    fn unknown_outcome(why: &str) -> Failure {
        Failure::new(exit::UNREACHABLE, format!("the command's outcome is unknown: {why}"))
            .with_hint("it is not run again; check its effects in the guest")
    }

    /// Repeats a request while the primary is unavailable, for as long as it keeps the session.
    fn insist(&self, request: &AccessRequest) -> Result<AccessReply, Failure> {
        let started = Instant::now();
        loop {
            self.guest.check_interrupt()?;
            match self.ask(request.clone()) {
                Ok(AccessReply::Unknown) => {
                    let why =
                        format!("{} has failed over or moved, or the session expired", self.guest.service);
                    return Err(Self::unknown_outcome(&why));
                }
                Err(failure) if failure.exit_code == exit::UNREACHABLE => {
                    if started.elapsed() > SESSION_LEASE || !self.guest.client.is_listening() {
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

    /// Sends the input, of which an empty part is the end, and keeps renewing the lease. Returns only an error.
    fn copy_input(&self, parts: &mpsc::Receiver<io::Result<Vec<u8>>>) -> Result<(), Failure> {
        let mut offset = 0;
        let mut sent = Instant::now();
        loop {
            self.guest.check_interrupt()?;
            let (bytes, is_last) = match parts.recv_timeout(PAUSE) {
                Ok(Ok(bytes)) => (Data(bytes.clone()), bytes.is_empty()),
                // The command must not take truncated input for complete.
                Ok(Err(error)) => {
                    let what = format!("cannot read standard input, so the command was terminated: {error}");
                    return Err(self.input_failure.get_or_init(|| Failure::new(exit::FAILURE, what)).clone());
                }
                Err(_) if sent.elapsed() >= RENEWAL_INTERVAL => (Data::default(), false),
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => {
                    thread::sleep(PAUSE);
                    continue;
                }
            };
            let end = offset + bytes.0.len() as u64;
            let request = AccessRequest::Input { session: self.id, offset, bytes, is_last };
            while self.insist(&request)? != AccessReply::Accepted(end) {}
            offset = end;
            sent = Instant::now();
        }
    }
}
