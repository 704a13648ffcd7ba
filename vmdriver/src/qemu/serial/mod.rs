//! The guest's serial console. It belongs to the VM, and is attached to each of its QEMU processes in turn.
//!
//! Only the host's end of the port differs from that of earlier releases, so their saved VMs get input too.

mod history;

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use rustix::net::{SendFlags, send};

use crate::driver::{Console, ConsoleOutput};
use crate::error::{ControlError, QmpError};
use crate::qmp::Client;
use crate::sys::console::{ConsoleFile, Tail, pump};
use history::History;

/// QEMU's id for the host's end of the port.
pub(crate) const CHARDEV: &str = "console0";

#[derive(Debug, Default)]
pub(crate) struct Serial {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    history: History,
    /// The connection to the current QEMU.
    stream: Option<Arc<UnixStream>>,
    is_closed: bool,
}

/// The connection to one QEMU. Drop it after QEMU has exited, so that the last output is kept.
#[derive(Debug)]
pub(crate) struct Attached {
    serial: Arc<Serial>,
    reader: Option<JoinHandle<()>>,
}

impl Serial {
    /// Continues the history in a snapshot's region. An invalid one is not worth failing a restore for.
    pub(crate) fn restored(region: &[u8]) -> Self {
        let history = History::from_region(region).unwrap_or_default();
        Self { state: Mutex::new(State { history, ..State::default() }), changed: Condvar::new() }
    }

    pub(crate) fn to_region(&self) -> Vec<u8> {
        self.state.lock().history.to_region()
    }

    /// Connects to a paused QEMU. The output also goes to the log and to the process's tail.
    pub(crate) fn attach(
        self: &Arc<Self>,
        qmp: &mut Client,
        log: ConsoleFile,
        tail: Tail,
    ) -> Result<Attached, QmpError> {
        let stream = Arc::new(qmp.connect_chardev("chardev-change", CHARDEV)?);
        let output = Recorded { stream: Arc::clone(&stream), serial: Arc::clone(self) };
        let reader =
            thread::Builder::new().name("vm-console".into()).spawn(move || pump(output, Some(log), &tail));
        let reader = Some(reader.map_err(|source| QmpError::Io { source })?);
        self.state.lock().stream = Some(stream);
        Ok(Attached { serial: Arc::clone(self), reader })
    }

    /// Tells the readers that no output will follow.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let stream = self.serial.state.lock().stream.take();
        // Output that has arrived stays readable, and end of file follows it.
        if stream.is_some_and(|stream| stream.shutdown(std::net::Shutdown::Both).is_ok()) {
            let _ = self.reader.take().map(JoinHandle::join);
        }
    }
}

/// A reader that adds what it reads to the history.
struct Recorded {
    stream: Arc<UnixStream>,
    serial: Arc<Serial>,
}

impl Read for Recorded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = match (&*self.stream).read(buffer) {
            // QEMU exited with unread input.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => 0,
            result => result?,
        };
        self.serial.state.lock().history.push(&buffer[..bytes]);
        self.serial.changed.notify_all();
        Ok(bytes)
    }
}

impl Console for Serial {
    fn read(&self, offset: u64, bytes_max: usize, wait: Duration) -> ConsoleOutput {
        let mut state = self.state.lock();
        let offset = offset.min(state.history.end());
        self.changed.wait_while_for(
            &mut state,
            |state| state.history.end() == offset && !state.is_closed,
            wait,
        );
        let (offset, bytes) = state.history.read(offset, bytes_max);
        let is_closed = state.is_closed && offset + bytes.len() as u64 == state.history.end();
        ConsoleOutput { offset, bytes, is_closed }
    }

    fn write(&self, input: &[u8]) -> Result<usize, ControlError> {
        let stream = self.state.lock().stream.clone().ok_or(ControlError::PoweredOff)?;
        match send(&*stream, input, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(bytes) => Ok(bytes),
            Err(Errno::AGAIN | Errno::INTR) => Ok(0),
            Err(Errno::PIPE | Errno::CONNRESET) => Err(ControlError::PoweredOff),
            Err(error) => Err(ControlError::Console { source: error.into() }),
        }
    }
}
