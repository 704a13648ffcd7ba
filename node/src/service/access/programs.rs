//! The programs that operators run in the guest. Each has a thread that moves data between it and its buffers.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_vmdriver::{Console, GuestAgent, GuestCommand, GuestError, GuestProgram, Power};
use tokio::sync::watch;
use tokio::time::timeout;

use super::protocol::{AccessReply, SESSION_LEASE, START_WAIT};
use super::streams::Streams;
use super::{POLL_WAIT, no_vm, pass_as_client, powered_off};
use crate::exit;
use crate::failure::Failure;
use crate::service::handle::ServiceHandle;

/// Sessions of one service.
const SESSIONS_MAX: usize = 16;

/// The bounds of the pause between two polls of a quiet program. Each poll costs the guest a few agent commands.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// How long a request to end a session waits for its program to terminate.
const END_WAIT: Duration = Duration::from_secs(10);

/// An upload may take this long, and one more second for each [`UPLOAD_RATE_MIN`] bytes.
const UPLOAD_WAIT: Duration = Duration::from_secs(900);
const UPLOAD_RATE_MIN: u64 = 64 << 10;

/// How long a raw part waits for room. It would cross the link again afterwards.
const ROOM_WAIT: Duration = Duration::from_secs(120);

/// How a program's streams reach the guest.
#[derive(Clone, Copy)]
pub(super) enum Mode {
    Interactive { timeout: Duration },
    Upload { input_bytes: u64 },
}

#[derive(Default)]
pub(super) struct Programs(Mutex<BTreeMap<u64, Arc<Session>>>);

struct Session {
    streams: watch::Sender<Streams>,
    /// When the caller last named the session.
    heard: Mutex<Instant>,
    is_cancelled: AtomicBool,
    thread: OnceLock<Thread>,
    ticket: u64,
    /// The console of the VM in which the program was started. It closes when another state replaces that VM.
    console: Option<Arc<dyn Console>>,
}

impl Drop for Programs {
    fn drop(&mut self) {
        self.0.lock().values().for_each(|session| session.cancel());
    }
}

impl Programs {
    pub(super) async fn start(
        &self,
        handle: &ServiceHandle,
        id: u64,
        command: Vec<String>,
        environment: Vec<(String, String)>,
        mode: Mode,
    ) -> Result<AccessReply, Failure> {
        let mut words = command.into_iter();
        let program = words.next().unwrap_or_default();
        let deadline = match mode {
            Mode::Interactive { timeout } => timeout,
            Mode::Upload { input_bytes } => UPLOAD_WAIT + Duration::from_secs(input_bytes / UPLOAD_RATE_MIN),
        };
        let command = GuestCommand { program, arguments: words.collect(), environment, deadline };
        let agent =
            timeout(START_WAIT, agent_of(handle)).await.map_err(|_| no_vm(handle)).and_then(|agent| agent);
        let (agent, console) = agent.map_err(|failure| Failure {
            error: format!("the command was not run: {}", failure.error),
            ..failure
        })?;
        let mut all = self.0.lock();
        all.retain(|_, session| !(session.is_over() && session.is_abandoned()));
        if all.len() >= SESSIONS_MAX || all.contains_key(&id) {
            let what =
                format!("the command was not run: {} already runs {} others", handle.name(), all.len());
            return Err(Failure::new(exit::BUSY, what).with_hint("run it again when one of them has ended"));
        }
        let session = Arc::new(Session {
            streams: watch::Sender::default(),
            heard: Mutex::new(Instant::now()),
            is_cancelled: AtomicBool::new(false),
            thread: OnceLock::new(),
            ticket: rand::random(),
            console,
        });
        let shared = session.clone();
        // The thread ends soon after the session is cancelled, because every agent command has a timeout. An upload
        // that has all of its input runs to its end.
        let spawned = thread::Builder::new().name("exec".to_owned()).spawn(move || {
            let outcome = match mode {
                Mode::Interactive { .. } => shared.run(&*agent, &command),
                Mode::Upload { input_bytes } => shared.upload(&*agent, &command, input_bytes),
            };
            shared.streams.send_modify(|streams| streams.outcome = Some(outcome));
        });
        let spawned = spawned
            .map_err(|error| Failure::new(exit::FAILURE, format!("cannot start a thread: {error}")))?;
        session.thread.get_or_init(|| spawned.thread().clone());
        all.insert(id, session);
        // The arguments may contain secrets.
        tracing::info!(service = %handle.name(), "running an operator's command in the guest");
        Ok(AccessReply::Done)
    }

    /// Finds a session and renews its lease.
    fn find(&self, id: u64) -> Option<Arc<Session>> {
        self.0.lock().get(&id).cloned().inspect(|session| *session.heard.lock() = Instant::now())
    }

    pub(super) async fn input(
        &self,
        id: u64,
        offset: u64,
        bytes: &[u8],
        is_last: bool,
    ) -> Result<AccessReply, Failure> {
        let Some(session) = self.find(id) else { return Ok(AccessReply::Unknown) };
        session.wait_until(POLL_WAIT, |streams| !streams.is_early(offset, bytes)).await;
        let end = session.change(|streams| streams.offer_input(offset, bytes, is_last));
        session.wake();
        Ok(AccessReply::Accepted(end))
    }

    pub(super) fn ticket(&self, id: u64) -> AccessReply {
        self.find(id).map_or(AccessReply::Unknown, |session| AccessReply::Ticket(session.ticket))
    }

    /// Takes a raw part once there is room for it, and returns the offset to continue at.
    pub(super) async fn supply(&self, ticket: u64, offset: u64, bytes: &[u8]) -> Option<u64> {
        let session = self.0.lock().values().find(|session| session.ticket == ticket).cloned()?;
        session
            .wait_until(ROOM_WAIT, |streams| !streams.is_early(offset, bytes) || streams.outcome.is_some())
            .await;
        let end = session.change(|streams| streams.offer_input(offset, bytes, false));
        session.wake();
        Some(end)
    }

    pub(super) async fn output(
        &self,
        handle: &ServiceHandle,
        id: u64,
        offsets: [u64; 2],
    ) -> Result<AccessReply, Failure> {
        let Some(session) = self.find(id) else { return Ok(AccessReply::Unknown) };
        let outdated = || Failure::new(exit::USAGE, "the requested output is not in the buffer");
        if !session.change(|streams| streams.acknowledge_output(offsets)) {
            return Err(outdated());
        }
        session.wake();
        session.wait_until(POLL_WAIT, Streams::has_news).await;
        // A repeated request may have overtaken this one.
        let output = session.change(|streams| streams.acknowledge_output(offsets).then(|| streams.output()));
        let output = output.ok_or_else(outdated)?;
        // After a failure, the VM may never serve again.
        if !matches!(session.streams.borrow().outcome, Some(Err(_))) {
            pass_as_client(handle, POLL_WAIT).await?;
        }
        // An update that is undone, or a rollback, has discarded whatever the program had written.
        if matches!(output.outcome, Some(Ok(_))) && session.has_lost_its_vm() {
            return Ok(AccessReply::Unknown);
        }
        Ok(AccessReply::Output(output))
    }

    pub(super) async fn end(&self, id: u64) -> Result<AccessReply, Failure> {
        let Some(session) = self.find(id) else { return Ok(AccessReply::Unknown) };
        session.cancel();
        session.wait_until(END_WAIT, |streams| streams.outcome.is_some()).await;
        if !session.is_over() {
            return Err(Failure::new(exit::FAILURE, "the guest has not confirmed the end of the program"));
        }
        self.0.lock().remove(&id);
        Ok(AccessReply::Done)
    }
}

/// Returns the agent and the console of one and the same VM.
async fn agent_of(
    handle: &ServiceHandle,
) -> Result<(Arc<dyn GuestAgent>, Option<Arc<dyn Console>>), Failure> {
    let found =
        handle.with_vm(|vm| (vm.power() == Power::On).then(|| (vm.guest_agent(), vm.console()))).await;
    let (agent, console) = found.ok_or_else(|| no_vm(handle))?.ok_or_else(|| powered_off(handle))?;
    let agent = agent.map_err(|error| failure_of(&error))?;
    pass_as_client(handle, START_WAIT / 2).await?;
    Ok((agent, console))
}

fn failure_of(error: &GuestError) -> Failure {
    let failure = |exit_code| Failure::new(exit_code, error_chain(error));
    match error {
        GuestError::Absent => failure(exit::FAILURE)
            .with_hint("wait if the guest is still booting; `snapctl console` works without the agent"),
        GuestError::Unsupported => {
            failure(exit::USAGE).with_hint("add a program `run-in-guest` to the service's folder")
        }
        GuestError::Invalid { .. } => failure(exit::USAGE),
        GuestError::Lost { .. } => {
            failure(exit::UNREACHABLE).with_hint("check its effects before you run it again")
        }
        GuestError::Deadline { .. } => failure(exit::TIMED_OUT),
        _ => failure(exit::FAILURE),
    }
}

impl Session {
    fn change<T: Default>(&self, change: impl FnOnce(&mut Streams) -> T) -> T {
        let mut result = T::default();
        self.streams.send_modify(|streams| result = change(streams));
        result
    }

    async fn wait_until(&self, wait: Duration, condition: impl FnMut(&Streams) -> bool) {
        // The caller looks at the streams in either case.
        let _ = timeout(wait, self.streams.subscribe().wait_for(condition)).await.is_ok();
    }

    fn wake(&self) {
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
        self.wake();
    }

    fn is_over(&self) -> bool {
        self.streams.borrow().outcome.is_some()
    }

    fn has_lost_its_vm(&self) -> bool {
        self.console.as_ref().is_some_and(|console| console.read(u64::MAX, 1, Duration::ZERO).is_closed)
    }

    fn is_abandoned(&self) -> bool {
        self.heard.lock().elapsed() > SESSION_LEASE
    }

    /// Runs the program. It has ended when this returns.
    fn run(&self, agent: &dyn GuestAgent, command: &GuestCommand) -> Result<u8, Failure> {
        let mut program = agent.spawn(command).map_err(|error| failure_of(&error))?;
        let (started, mut pause) = (Instant::now(), PAUSE_MIN);
        loop {
            if self.is_cancelled.load(Ordering::Acquire) {
                return Err(Failure::new(exit::INTERRUPTED, "the command was terminated"));
            }
            if self.is_abandoned() {
                let seconds = SESSION_LEASE.as_secs();
                return Err(Failure::new(
                    exit::UNREACHABLE,
                    format!("the command was terminated after {seconds} s without its caller"),
                ));
            }
            match self.step(&mut *program).map_err(|error| failure_of(&error))? {
                Step::Exited(status) => return Ok(status),
                _ if started.elapsed() >= command.deadline => {
                    return Err(failure_of(&GuestError::Deadline { deadline: command.deadline }));
                }
                Step::Moved => pause = PAUSE_MIN,
                Step::Idle => {
                    thread::park_timeout(pause);
                    pause = (pause + pause / 2).min(PAUSE_MAX);
                }
            }
        }
    }

    /// Runs the program on the data port. It has ended when this returns.
    fn upload(
        &self,
        agent: &dyn GuestAgent,
        command: &GuestCommand,
        input_bytes: u64,
    ) -> Result<u8, Failure> {
        let input: &mut dyn Read = &mut Blocking(self);
        let ended = agent.stream(command, input.take(input_bytes), &mut Blocking(self));
        let ended = ended.map_err(|error| failure_of(&error))?;
        self.change(|streams| streams.push_output([&[], ended.stderr_tail.as_bytes()]));
        Ok(ended.code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
    }

    fn step(&self, program: &mut dyn GuestProgram) -> Result<Step, GuestError> {
        let input = self.streams.borrow().pending_input();
        let accepted = match input {
            Some(input) if input.is_empty() => 0,
            Some(input) => program.write(&input)?,
            None => program.close_input().map(|()| 0)?,
        };
        let has_room = self.streams.borrow().has_room_for_output();
        let output = if has_room { program.read()? } else { sustain_vmdriver::ProgramOutput::default() };
        let has_moved = accepted > 0 || !output.stdout.is_empty() || !output.stderr.is_empty();
        if has_moved {
            self.change(|streams| {
                streams.consume_input(accepted);
                streams.push_output([&output.stdout, &output.stderr]);
            });
        }
        Ok(output.exit.map_or(if has_moved { Step::Moved } else { Step::Idle }, Step::Exited))
    }
}

/// A session's standard input and output, for its own thread.
struct Blocking<'a>(&'a Session);

impl Blocking<'_> {
    fn wait_for_caller(&self) -> io::Result<()> {
        if self.0.is_cancelled.load(Ordering::Acquire) || self.0.is_abandoned() {
            return Err(io::Error::other("the caller has gone"));
        }
        thread::park_timeout(PAUSE_MAX);
        Ok(())
    }
}

impl Read for Blocking<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(count) = self.0.change(|streams| streams.read_input(buffer)) {
                return Ok(count);
            }
            self.wait_for_caller()?;
        }
    }
}

impl Write for Blocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        while !self.0.streams.borrow().has_room_for_output() {
            self.wait_for_caller()?;
        }
        self.0.change(|streams| streams.push_output([bytes, &[]]));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The result of polling a program.
enum Step {
    Idle,
    Moved,
    Exited(u8),
}
