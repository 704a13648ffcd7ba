//! `snapctl exec`: runs a program in a service's guest.

use std::io::{self, Read, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sustain_node::admin::access::{
    ACCESS_PART_BYTES, AccessCall, AccessReply, AccessRequest, Data, SESSION_LEASE,
};
use sustain_node::internal::{exit, routes};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::client::Client;
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::target::Selection;

/// The pause before a request is repeated, and between checks for Ctrl-C.
const PAUSE: Duration = Duration::from_millis(100);

/// The interval between requests that only renew the session's lease, in case nothing reads the output.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Run a command in a service's guest
///
/// The command runs as root, through qemu-guest-agent, without a shell or a terminal. Its standard input, output and
/// error are connected to this command's, and its exit code becomes this command's. Ctrl-C terminates it. If the
/// service fails over or moves meanwhile, this command fails with exit code 12; the command is never run again.
///
/// Example: snapctl exec web -- systemctl restart nginx
///
/// Example: snapctl exec db -- runuser -u postgres pg_dumpall > all.sql
#[derive(Debug, Args)]
#[command(after_help = "Exit codes:
  That of the command, or 128 plus the number of the signal that ended it. 124 after --timeout, 126 if the command
  cannot be executed, 127 if it is missing. An error of snapctl itself has one of the codes in `snapctl --help`.")]
pub(crate) struct ExecArgs {
    /// Service name
    service: ServiceName,

    /// Terminate the command after this time, such as 30s or 1h30m [default: 0, no limit]
    #[arg(long, value_name = "TIME", value_parser = crate::sizes::timeout)]
    timeout: Option<Duration>,

    /// Set an environment variable (can be repeated)
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<(String, String)>,

    /// The program and its arguments, after --
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

fn variable(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub(crate) fn run(args: ExecArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if output.is_json() {
        return Err(Failure::new(
            exit::USAGE,
            "`exec` prints the command's own output and does not support JSON",
        )
        .with_hint("omit --json, or put it after -- if it is meant for the command"));
    }
    if serde_json::json!([args.command, args.env]).to_string().len() > ACCESS_PART_BYTES {
        return Err(Failure::new(
            exit::USAGE,
            format!("the command is longer than {} KiB", ACCESS_PART_BYTES >> 10),
        )
        .with_hint("pass long data on its standard input"));
    }
    let session = Arc::new(Session {
        client: selection.client()?,
        service: args.service,
        id: rand::random(),
        interrupt: Interrupt::watch(),
        input_failure: OnceLock::new(),
    });
    let timeout_ms = args
        .timeout
        .filter(|timeout| !timeout.is_zero())
        .map(|timeout| timeout.as_micros().div_ceil(1_000) as u64);
    // Never repeated: without a reply, the command may have started.
    session.ask(AccessRequest::Start {
        session: session.id,
        command: args.command,
        environment: args.env,
        timeout_ms,
    })?;
    let outcome = start_input(&session).and_then(|()| session.copy_output(output));
    let ended = session.ask(AccessRequest::End { session: session.id });
    match outcome {
        Err(_) if session.interrupt.is_set() => Err(match ended {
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

struct Session {
    client: Client,
    service: ServiceName,
    id: u64,
    interrupt: Interrupt,
    input_failure: OnceLock<Failure>,
}

/// Starts the threads that read standard input and send it. They end with the process.
fn start_input(session: &Arc<Session>) -> Result<(), Failure> {
    let ((sender, parts), session) = (mpsc::sync_channel(1), session.clone());
    let read = move || {
        loop {
            let mut part = vec![0; ACCESS_PART_BYTES];
            let read = match io::stdin().lock().read(&mut part) {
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
        self.client.post(routes::ACCESS, &AccessCall::new(self.service.clone(), request))
    }

    fn check_interrupt(&self) -> Result<(), Failure> {
        if self.interrupt.is_set() { Err(Failure::new(exit::INTERRUPTED, "interrupted")) } else { Ok(()) }
    }

    fn unknown_outcome(why: &str) -> Failure {
        Failure::new(exit::UNREACHABLE, format!("the command's outcome is unknown: {why}"))
            .with_hint("it is not run again; check its effects in the guest")
    }

    /// Repeats a request while the primary is unavailable, for as long as it keeps the session.
    fn insist(&self, request: &AccessRequest) -> Result<AccessReply, Failure> {
        let started = Instant::now();
        loop {
            self.check_interrupt()?;
            match self.ask(request.clone()) {
                Ok(AccessReply::Unknown) => {
                    let why = format!("{} has failed over or moved, or the session expired", self.service);
                    return Err(Self::unknown_outcome(&why));
                }
                Err(failure) if failure.exit_code == exit::UNREACHABLE => {
                    if started.elapsed() > SESSION_LEASE || !self.client.is_listening() {
                        return Err(Self::unknown_outcome(&failure.error));
                    }
                    thread::sleep(PAUSE);
                }
                reply => return reply,
            }
        }
    }

    fn copy_output(&self, output: &Output) -> Result<u8, Failure> {
        let (mut stdout, mut offsets) = (output.data()?, [0, 0]);
        loop {
            let AccessReply::Output(part) =
                self.insist(&AccessRequest::Output { session: self.id, offsets })?
            else {
                return Err(Self::unknown_outcome("the primary's reply is invalid"));
            };
            stdout.write_all(&part.stdout.0).map_err(|error| Output::write_failure(&error))?;
            // As for any message, a failure to write to standard error cannot be reported.
            let _ = io::stderr().write_all(&part.stderr.0);
            offsets = [offsets[0] + part.stdout.0.len() as u64, offsets[1] + part.stderr.0.len() as u64];
            if let Some(outcome) = part.outcome {
                return outcome;
            }
        }
    }

    /// Sends the input, of which an empty part is the end, and keeps renewing the lease. Returns only an error.
    fn copy_input(&self, parts: &mpsc::Receiver<io::Result<Vec<u8>>>) -> Result<(), Failure> {
        let (mut offset, mut sent) = (0, Instant::now());
        loop {
            self.check_interrupt()?;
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
            (offset, sent) = (end, Instant::now());
        }
    }
}
