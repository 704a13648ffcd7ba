//! A QMP connection to one QEMU.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, send, sendmsg};
use serde_json::{Value, json};

use super::message::{Event, Message, parse};
use crate::driver::KernelState;
use crate::error::QmpError;
use crate::limits::{QMP_COMMAND_TIMEOUT, QMP_EVENTS_MAX, QMP_LINE_BYTES_MAX, QMP_WATCH_TIMEOUT};
use crate::sys::lines::{LineTooLong, Lines};
use crate::sys::suspension::Suspension;
use crate::sys::timeout::{ActiveTimeout, STEP};

/// Bytes read at once.
const READ_BYTES: usize = 16 * 1024;

/// A QMP connection. Commands are executed in order.
#[derive(Debug)]
pub(crate) struct Client {
    stream: UnixStream,
    lines: Lines,
    events: VecDeque<Event>,
    /// The latest state of each serial port that changed. Separate from `events`, which may be dropped.
    port_changes: BTreeMap<String, bool>,
    /// Whether the guest has powered off. Separate from `events` too.
    has_guest_powered_off: bool,
    /// The guest's panics and resets, which must not be dropped with `events` either.
    pub(crate) kernel: KernelState,
    next_id: u64,
    /// Whether the start of the next command has been sent.
    is_primed: bool,
    version: (u64, u64, u64),
    unresponsive: Option<Duration>,
    /// The client owns the suspension of QEMU, because each command must end it.
    suspension: Option<Suspension>,
}

impl Client {
    /// Waits for QEMU's greeting and completes capability negotiation.
    pub(crate) fn connect(stream: UnixStream, timeout: Duration) -> Result<Self, QmpError> {
        let mut client = Self {
            stream,
            lines: Lines::new(QMP_LINE_BYTES_MAX),
            events: VecDeque::new(),
            port_changes: BTreeMap::new(),
            has_guest_powered_off: false,
            kernel: KernelState::default(),
            next_id: 1,
            is_primed: false,
            suspension: None,
            version: (0, 0, 0),
            unresponsive: None,
        };
        let deadline = Deadline::new("the greeting", timeout);
        match client.receive(&deadline)? {
            Message::Greeting { version } => client.version = version,
            _ => return Err(QmpError::Protocol { what: "the first message is not a greeting" }),
        }
        // No command is sent out of band, but with this capability QEMU reads the next one while it executes one.
        match client.execute("qmp_capabilities", json!({ "enable": ["oob"] }), timeout) {
            Err(QmpError::Refused { .. }) => client.execute("qmp_capabilities", json!({}), timeout)?,
            result => result?,
        };
        Ok(client)
    }

    /// QEMU's version: major, minor, micro.
    pub(crate) fn version(&self) -> (u64, u64, u64) {
        self.version
    }

    /// Executes a command.
    ///
    /// # Errors
    /// If QEMU rejects it, has exited, or does not respond in time.
    pub(crate) fn execute(
        &mut self,
        command: &'static str,
        arguments: Value,
        timeout: Duration,
    ) -> Result<Value, QmpError> {
        let pending = self.begin(command, &arguments, timeout)?;
        self.finish(pending)
    }

    /// Executes a command with a file descriptor attached.
    pub(crate) fn execute_with(
        &mut self,
        command: &'static str,
        arguments: Value,
        descriptor: BorrowedFd<'_>,
        timeout: Duration,
    ) -> Result<Value, QmpError> {
        let pending = self.begin_with(command, &arguments, timeout, Some(descriptor))?;
        self.finish(pending)
    }

    /// Backs a character device with a new socket pair, and returns the other end. `command` is `chardev-add` or
    /// `chardev-change`.
    pub(crate) fn connect_chardev(
        &mut self,
        command: &'static str,
        id: &str,
    ) -> Result<UnixStream, QmpError> {
        let (ours, theirs) = UnixStream::pair().map_err(QmpError::io)?;
        self.execute_with("getfd", json!({ "fdname": id }), theirs.as_fd(), QMP_COMMAND_TIMEOUT)?;
        let address = json!({ "type": "fd", "data": { "str": id } });
        let backend = json!({ "type": "socket", "data": { "addr": address, "server": false } });
        self.execute(command, json!({ "id": id, "backend": backend }), QMP_COMMAND_TIMEOUT)?;
        Ok(ours)
    }

    /// Reads what has arrived, without blocking, and takes all queued events.
    pub(crate) fn take_events(&mut self) -> Result<Vec<Event>, QmpError> {
        self.stream.set_nonblocking(true).map_err(QmpError::io)?;
        let received = self.receive_arrived();
        self.stream.set_nonblocking(false).map_err(QmpError::io)?;
        received?;
        Ok(self.events.drain(..).collect())
    }

    fn receive_arrived(&mut self) -> Result<(), QmpError> {
        let mut buffer = [0_u8; READ_BYTES];
        loop {
            while let Some(line) = self.lines.next()? {
                if let Message::Event(event) = parse(&line)? {
                    self.keep(event);
                }
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(QmpError::Closed),
                Ok(bytes) => self.lines.push(&buffer[..bytes]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(QmpError::io(error)),
            }
        }
    }

    /// Whether a matching event is queued.
    pub(crate) fn has_event(&self, wanted: impl Fn(&Event) -> bool) -> bool {
        self.events.iter().any(wanted)
    }

    /// Waits for a matching event, queued or new. Earlier events are dropped.
    pub(crate) fn wait_for_event(
        &mut self,
        what: &'static str,
        timeout: Duration,
        mut wanted: impl FnMut(&Event) -> bool,
    ) -> Result<Event, QmpError> {
        let deadline = Deadline::new(what, timeout);
        loop {
            while let Some(event) = self.events.pop_front() {
                if wanted(&event) {
                    return Ok(event);
                }
            }
            if let Message::Event(event) = self.receive(&deadline)? {
                self.keep(event);
            }
        }
    }

    /// Sends a command without waiting for its response, so that commands can be pipelined. Call [`Client::finish`]
    /// for each, in the order of sending.
    pub(crate) fn begin(
        &mut self,
        command: &'static str,
        arguments: &Value,
        timeout: Duration,
    ) -> Result<Pending, QmpError> {
        self.begin_with(command, arguments, timeout, None)
    }

    /// Sends the start of the next command, whichever that will be. QEMU reads commands a byte at a time, with seven
    /// system calls each, so this shortens the wait for its response. An error is left for that command to report.
    pub(crate) fn prime(&mut self) {
        if !self.is_primed {
            let start = self.command_start();
            let sent = send(&self.stream, start.as_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
            // A Unix socket takes so few bytes entirely or not at all.
            self.is_primed = sent.is_ok();
        }
    }

    fn command_start(&self) -> String {
        format!(r#"{{"id":{},"execute":""#, self.next_id)
    }

    /// Waits for the response to a command.
    ///
    /// # Errors
    /// If QEMU rejects it, has exited, or does not respond in time.
    pub(crate) fn finish(&mut self, pending: Pending) -> Result<Value, QmpError> {
        let Pending { id, command, deadline } = pending;
        loop {
            match self.receive(&deadline)? {
                Message::Event(event) => self.keep(event),
                Message::Return { id: Some(found), value } if found == id => return Ok(value),
                Message::Refusal { id: Some(found), description } if found == id => {
                    return Err(QmpError::Refused { command, description });
                }
                // QEMU failed to parse the command's id.
                Message::Refusal { id: None, description } => {
                    return Err(QmpError::Refused { command, description });
                }
                // A late response to a command that timed out.
                Message::Return { .. } | Message::Refusal { .. } => {}
                Message::Greeting { .. } => return Err(QmpError::Protocol { what: "a second greeting" }),
            }
        }
    }

    fn begin_with(
        &mut self,
        command: &'static str,
        arguments: &Value,
        timeout: Duration,
        descriptor: Option<BorrowedFd<'_>>,
    ) -> Result<Pending, QmpError> {
        let mut line = if self.is_primed { String::new() } else { self.command_start() };
        line += &match arguments.as_object() {
            Some(none) if none.is_empty() => format!("{command}\"}}\n"),
            _ => format!("{command}\",\"arguments\":{arguments}}}\n"),
        };
        let id = self.next_id;
        // After one timeout, use a shorter one until QEMU responds again.
        let timeout = if self.unresponsive.is_some() { timeout.min(QMP_WATCH_TIMEOUT) } else { timeout };
        let deadline = Deadline::new(command, timeout);
        self.send(line.as_bytes(), descriptor, &deadline)?;
        // A suspended QEMU continues only now, so that it finds a `stop` before the guest gets far.
        self.set_suspended(false);
        // Only now, because the start of a command that could not be sent has announced this id.
        (self.next_id, self.is_primed) = (id + 1, false);
        Ok(Pending { id, command, deadline })
    }

    fn send(
        &mut self,
        bytes: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
        deadline: &Deadline,
    ) -> Result<(), QmpError> {
        self.stream.set_write_timeout(Some(deadline.left()?)).map_err(QmpError::io)?;
        let mut sent = 0;
        if let Some(descriptor) = descriptor {
            sent = send_with(&self.stream, bytes, descriptor).map_err(|error| deadline.or_io(error))?;
        }
        self.stream.write_all(&bytes[sent..]).map_err(|error| deadline.or_io(error))
    }

    /// Makes [`Client::set_suspended`] effective.
    pub(crate) fn allow_suspension(&mut self, suspension: Suspension) {
        self.suspension = Some(suspension);
    }

    /// Suspends QEMU's process until the next command, or continues it.
    pub(crate) fn set_suspended(&mut self, is_suspended: bool) {
        if let Some(suspension) = &mut self.suspension {
            suspension.set(is_suspended);
        }
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspension.as_ref().is_some_and(Suspension::is_active)
    }

    /// Returns the time for which QEMU was suspended since the last call.
    pub(crate) fn take_suspended_time(&mut self) -> Duration {
        self.suspension.as_mut().map_or(Duration::ZERO, Suspension::take_time)
    }

    /// The sum of consecutive timeouts, or `None` if QEMU has sent anything since the last one.
    pub(crate) fn unresponsive(&self) -> Option<Duration> {
        self.unresponsive
    }

    fn receive(&mut self, deadline: &Deadline) -> Result<Message, QmpError> {
        let received = self.receive_in_time(deadline);
        match &received {
            Ok(_) => self.unresponsive = None,
            Err(QmpError::Timeout { timeout, .. }) => {
                self.unresponsive = Some(self.unresponsive.unwrap_or_default() + *timeout);
            }
            Err(_) => {}
        }
        received
    }

    fn receive_in_time(&mut self, deadline: &Deadline) -> Result<Message, QmpError> {
        let mut buffer = [0_u8; READ_BYTES];
        loop {
            if let Some(line) = self.lines.next()? {
                return parse(&line);
            }
            self.stream.set_read_timeout(Some(deadline.left()?)).map_err(QmpError::io)?;
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(QmpError::Closed),
                Ok(bytes) => self.lines.push(&buffer[..bytes]),
                // One step has elapsed; `left` decides whether to continue.
                Err(error) if is_over(&error) || error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(deadline.or_io(error)),
            }
        }
    }

    /// Whether a serial port is open, if the guest has opened or closed it since the last call.
    pub(crate) fn take_port_change(&mut self, device: &str) -> Option<bool> {
        self.port_changes.remove(device)
    }

    /// Whether an event has reported that the guest powered off.
    pub(crate) fn has_guest_powered_off(&self) -> bool {
        self.has_guest_powered_off
    }

    fn keep(&mut self, event: Event) {
        self.has_guest_powered_off |=
            event.name == "SHUTDOWN" && event.text("reason") == Some("guest-shutdown");
        match event.name.as_str() {
            "GUEST_PANICKED" => {
                self.kernel.is_halted = true;
                self.kernel.panics += 1;
            }
            "RESET" => {
                self.kernel.is_halted = false;
                self.kernel.is_silent = true;
                self.kernel.resets += 1;
            }
            _ => {}
        }
        if let ("VSERPORT_CHANGE", Some(device)) = (event.name.as_str(), event.text("id")) {
            self.port_changes.insert(device.to_owned(), event.data.get("open") == Some(&Value::Bool(true)));
        }
        if self.events.len() == QMP_EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }
}

/// A command that was sent.
#[derive(Debug)]
#[must_use = "the response must be read with `finish`"]
pub(crate) struct Pending {
    id: u64,
    command: &'static str,
    deadline: Deadline,
}

/// Whether a socket operation timed out.
fn is_over(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Sends bytes with a descriptor attached to the first one. Returns the number of bytes sent.
fn send_with(stream: &UnixStream, bytes: &[u8], descriptor: BorrowedFd<'_>) -> io::Result<usize> {
    let descriptors = [descriptor];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
        return Err(io::Error::other("no space for the descriptor"));
    }
    let sent = rustix::io::retry_on_intr(|| {
        sendmsg(stream.as_fd(), &[IoSlice::new(bytes)], &mut ancillary, SendFlags::NOSIGNAL)
    })?;
    Ok(sent)
}

/// The deadline of one command or event.
#[derive(Debug)]
struct Deadline {
    what: &'static str,
    timeout: Duration,
    remaining: ActiveTimeout,
}

impl Deadline {
    fn new(what: &'static str, timeout: Duration) -> Self {
        Self { what, timeout, remaining: ActiveTimeout::new(timeout, Instant::now()) }
    }

    /// The remaining time, capped at one step. A socket rejects a zero timeout, so it is rounded up to one
    /// microsecond.
    fn left(&self) -> Result<Duration, QmpError> {
        let left = self.remaining.left(Instant::now()).min(STEP);
        if left.is_zero() { Err(self.missed()) } else { Ok(left.max(Duration::from_micros(1))) }
    }

    fn missed(&self) -> QmpError {
        QmpError::Timeout { what: self.what, timeout: self.timeout }
    }

    fn or_io(&self, error: io::Error) -> QmpError {
        match error.kind() {
            _ if is_over(&error) => self.missed(),
            // The peer has closed the socket.
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => QmpError::Closed,
            _ => QmpError::io(error),
        }
    }
}

impl From<LineTooLong> for QmpError {
    fn from(_: LineTooLong) -> Self {
        Self::Protocol { what: "a line that is too long" }
    }
}

#[cfg(test)]
mod tests;
