//! Runs the disk server, restarts it when it exits, and sends it control requests.
//!
//! ```text
//! start ── connected ── exits ── exponential backoff ── start …
//! ```
//! The supervisor owns the NBD listener, so clients queue there while no server is running.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::control::message::{CONTROL_VERSION, Reply, Request};
use super::control::socket::{receive, send};
use crate::limits::{CONTROL_TIMEOUT, RESTART_PAUSE_MAX, RESTART_PAUSE_MIN, RESTART_SETTLED};
use crate::sys::confinement::{Confinement, Right};
use crate::sys::console::ConsoleFile;
use crate::sys::host::is_replaced_executable;
use crate::sys::label::Label;
use crate::sys::process::{Launch, Process};

/// Keeps a disk server running until dropped.
pub(crate) struct Supervisor {
    shared: Arc<Shared>,
    /// Held from a request until its reply.
    requesting: Mutex<()>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Held while a server starts, and while the disk's files are changed without one.
    starting: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The control connection and process id of the running server.
    control: Option<(Arc<UnixStream>, u32)>,
    /// Layers up to this one may be folded. Resent after each restart.
    fold_to: u64,
    /// Whether prefetching has been requested. Resent after each restart.
    prefetch: bool,
    restarts: u64,
    /// The exit status or start error of the last server.
    last_exit: Option<String>,
    /// Whether the running server was asked to exit.
    is_exit_expected: bool,
    stopping: bool,
}

/// The inputs for starting the server.
pub(crate) struct Plan {
    pub(crate) command_line: Vec<OsString>,
    pub(crate) listener: UnixListener,
    /// The directory of the disk, and of the server's log.
    pub(crate) dir: PathBuf,
    /// The image below the layers, if there is one.
    pub(crate) image: Option<PathBuf>,
    pub(crate) label: Label,
}

impl Plan {
    /// The command line and the confinement of the next server.
    fn confined(&self) -> io::Result<(Vec<OsString>, Confinement)> {
        let mut command_line = self.command_line.clone();
        let program = command_line.first_mut().ok_or(io::ErrorKind::InvalidInput)?;
        let mut confinement = Confinement::of_program(&program);
        confinement.label = self.label;
        confinement.allow(&self.dir, Right::Own);
        // The server must have the running version, and not the one that an upgrade has installed.
        if is_replaced_executable(program) {
            *program = confinement.pass(File::open("/proc/self/exe")?, Right::Read).into();
        }
        // A launcher such as `nice` has the server's program among its arguments.
        let named = self.command_line.iter().map(Path::new).filter(|path| path.is_file());
        for path in named.chain(self.image.as_deref()) {
            confinement.allow(path, Right::Read);
        }
        Ok((command_line, confinement))
    }
}

impl Supervisor {
    /// Starts the server and waits until it responds.
    pub(crate) fn start(plan: Plan) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let first = Running::start(&plan, &shared)?;
        let kept = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("disk-supervisor".into())
            .spawn(move || supervise(&plan, &kept, first))?;
        Ok(Self { shared, requesting: Mutex::new(()), thread: Some(thread) })
    }

    /// Sends a request. If the server exits meanwhile, the request is repeated after the restart.
    ///
    /// # Errors
    /// If no reply arrives within the timeout.
    pub(crate) fn request(&self, request: &Request, timeout: Duration) -> io::Result<Reply> {
        let deadline = Instant::now() + timeout;
        let _requesting = self.requesting.lock();
        let mut failed: Option<u32> = None;
        loop {
            let (control, pid) = self.connection(failed, deadline)?;
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            control.set_read_timeout(Some(left))?;
            match exchange(&control, request) {
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    // A late reply would be mistaken for the reply to the next request.
                    let _ = control.shutdown(std::net::Shutdown::Both);
                    tracing::debug!(%error, pid, "the disk server did not respond");
                    failed = Some(pid);
                }
            }
        }
    }

    /// Waits for a connection to a server other than the one that failed.
    fn connection(&self, failed: Option<u32>, deadline: Instant) -> io::Result<(Arc<UnixStream>, u32)> {
        let mut state = self.shared.state.lock();
        loop {
            if let Some((control, pid)) = state.control.as_ref().filter(|(_, pid)| Some(*pid) != failed) {
                return Ok((Arc::clone(control), *pid));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let reason = state.last_exit.clone().unwrap_or_else(|| "no response".to_owned());
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            self.shared.changed.wait_for(&mut state, left);
        }
    }

    /// Allows this and all later servers to fold layers up to this one.
    pub(crate) fn fold(&self, layer: u64) {
        self.shared.state.lock().fold_to = layer;
        // On failure, the next server receives the request when it starts.
        if let Err(error) = self.request(&Request::Fold { layer }, CONTROL_TIMEOUT) {
            tracing::warn!(%error, "cannot ask the disk server to fold");
        }
    }

    /// Makes this and all later servers prefetch missing chunks.
    pub(crate) fn prefetch(&self) {
        self.shared.state.lock().prefetch = true;
        // On failure, the next server receives the request when it starts.
        if let Err(error) = self.request(&Request::Prefetch, CONTROL_TIMEOUT) {
            tracing::warn!(%error, "cannot ask the disk server to prefetch");
        }
    }

    /// Ends the server, and runs `change` while there is none. A new one starts afterwards.
    ///
    /// # Errors
    /// If the server does not exit in time, or `change` fails.
    pub(crate) fn without_server(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _starting = self.shared.starting.lock();
        let mut state = self.shared.state.lock();
        if let Some((control, _)) = state.control.clone() {
            state.is_exit_expected = true;
            control.shutdown(std::net::Shutdown::Both)?;
        }
        self.shared.changed.wait_while_for(&mut state, |state| state.control.is_some(), CONTROL_TIMEOUT);
        if state.control.is_some() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the disk server did not exit"));
        }
        drop(state);
        change()
    }

    /// The server's process id, and the number of restarts.
    pub(crate) fn process(&self) -> (Option<u32>, u64) {
        let state = self.shared.state.lock();
        (state.control.as_ref().map(|(_, pid)| *pid), state.restarts)
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let control = {
            let mut state = self.shared.state.lock();
            state.stopping = true;
            state.control.take()
        };
        self.shared.changed.notify_all();
        if let Some((control, _)) = control {
            let _ = send(&control, &Request::Stop);
            let _ = control.shutdown(std::net::Shutdown::Write);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn exchange(control: &UnixStream, request: &Request) -> io::Result<Reply> {
    send(control, request)?;
    receive(control)?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

struct Running {
    process: Process,
    since: Instant,
}

impl Running {
    fn start(plan: &Plan, shared: &Shared) -> io::Result<Self> {
        let _starting = shared.starting.lock();
        let (ours, theirs) = UnixStream::pair()?;
        let (command_line, confinement) = plan.confined()?;
        let launch = Launch {
            command_line,
            stdin: OwnedFd::from(plan.listener.try_clone()?),
            stdout: theirs.into(),
            // Each server starts a new log. The exit report contains the end of the previous one.
            console: ConsoleFile::create(&plan.dir).ok(),
        };
        let process = Process::start_confined(launch, confinement)?;
        ours.set_read_timeout(Some(CONTROL_TIMEOUT))?;
        ours.set_write_timeout(Some(CONTROL_TIMEOUT))?;
        let mut requests = vec![Request::Hello { version: CONTROL_VERSION }];
        {
            let state = shared.state.lock();
            requests.push(Request::Fold { layer: state.fold_to });
            requests.extend(state.prefetch.then_some(Request::Prefetch));
        }
        for request in &requests {
            match exchange(&ours, request) {
                Ok(Reply::Done) => {}
                Ok(reply) => return Err(io::Error::other(format!("unexpected reply {reply:?}"))),
                Err(error) => {
                    let report = process.wait(Duration::from_secs(1)).map(|report| report.to_string());
                    return Err(io::Error::new(error.kind(), report.unwrap_or_else(|| error.to_string())));
                }
            }
        }
        let mut state = shared.state.lock();
        if !state.stopping {
            state.control = Some((Arc::new(ours), process.pid()));
        }
        shared.changed.notify_all();
        Ok(Self { process, since: Instant::now() })
    }
}

fn supervise(plan: &Plan, shared: &Shared, first: Running) {
    let mut running = Some(first);
    let mut backoff = RESTART_PAUSE_MIN;
    loop {
        if let Some(Running { process, since }) = running.take() {
            let report = watch(&process, shared);
            let mut state = shared.state.lock();
            state.control = None;
            if state.stopping {
                return;
            }
            shared.changed.notify_all();
            if !std::mem::take(&mut state.is_exit_expected) {
                tracing::error!(pid = process.pid(), %report, "the disk server exited; restarting it");
                state.last_exit = Some(report);
                state.restarts += 1;
            }
            if since.elapsed() > RESTART_SETTLED {
                backoff = RESTART_PAUSE_MIN;
            }
        }
        if wait_for_stop(shared, backoff) {
            return;
        }
        backoff = (backoff * 2).min(RESTART_PAUSE_MAX);
        match Running::start(plan, shared) {
            Ok(started) => running = Some(started),
            Err(error) => {
                tracing::error!(%error, "cannot restart the disk server");
                shared.state.lock().last_exit = Some(error.to_string());
            }
        }
    }
}

/// Waits for the server to exit. During shutdown the wait is bounded.
fn watch(process: &Process, shared: &Shared) -> String {
    loop {
        if let Some(report) = process.wait(Duration::from_millis(100)) {
            return report.to_string();
        }
        if shared.state.lock().stopping {
            // The server was asked to stop. If it does not, dropping the handle kills it.
            let report = process.wait(CONTROL_TIMEOUT).map(|report| report.to_string());
            return report.unwrap_or_default();
        }
    }
}

/// Sleeps unless shutdown begins. Returns whether it has begun.
fn wait_for_stop(shared: &Shared, backoff: Duration) -> bool {
    let mut state = shared.state.lock();
    shared.changed.wait_while_for(&mut state, |state| !state.stopping, backoff);
    state.stopping
}
