//! The transport of the guest channel: lines in both directions, with sends that never block.
//!
//! ```text
//! guest ── port ── socket ─┬─ reader thread: bytes → lines ──▶ the caller's function
//!                          └─ writer thread: bytes ◀── bounded queue ◀── ChannelLink::send
//! ```
//! The node interprets the lines.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use crate::driver::{ChannelEnd, PortReader};
use crate::limits::{CHANNEL_LINE_BYTES_MAX, CHANNEL_LINES_WAITING_MAX};
use crate::sys::lines::{LineTooLong, Lines};

/// The channel's name in the guest: `/dev/virtio-ports/org.sustain.0`.
pub const CHANNEL_PORT: &str = "org.sustain.0";

/// An event from the channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChannelInput {
    /// A line, without its terminator.
    Line(Vec<u8>),
    /// A line longer than [`CHANNEL_LINE_BYTES_MAX`] was skipped.
    TooLong,
    /// The VM has exited.
    Closed,
}

/// A channel in use. Dropping it closes the channel.
#[derive(Debug)]
pub struct ChannelLink {
    stream: UnixStream,
    /// `None` only during drop.
    queue: Option<SyncSender<String>>,
    threads: Vec<JoinHandle<()>>,
}

impl ChannelLink {
    /// Starts reading. `input` is called for each event on a dedicated thread; if it blocks, the guest waits.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(end: ChannelEnd, input: impl FnMut(ChannelInput) + Send + 'static) -> io::Result<Self> {
        Self::start_with(end, None, input)
    }

    /// Like [`ChannelLink::start`], with the VM's reader.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start_with(
        end: ChannelEnd,
        reader: Option<PortReader>,
        input: impl FnMut(ChannelInput) + Send + 'static,
    ) -> io::Result<Self> {
        let reader = reader.unwrap_or_else(|| Box::new(|mut socket, buffer| socket.read(buffer)));
        let stream = end.stream;
        let (queue, lines) = sync_channel(CHANNEL_LINES_WAITING_MAX);
        let mut link = Self { stream: stream.try_clone()?, queue: Some(queue), threads: Vec::new() };
        let (reading, writing) = (stream.try_clone()?, stream);
        let spawn = |name: &str| thread::Builder::new().name(name.to_owned());
        link.threads.push(spawn("channel-writer").spawn(move || write(writing, &lines))?);
        link.threads.push(spawn("channel-reader").spawn(move || read(&reading, reader, input))?);
        Ok(link)
    }

    /// Queues a line, given without its terminator. Drops it and returns false if the queue is full or the VM has
    /// exited.
    #[must_use]
    pub fn send(&self, line: &str) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.try_send(format!("{line}\n")).is_ok())
    }
}

impl Drop for ChannelLink {
    fn drop(&mut self) {
        // Unblocks both threads.
        let _ = self.stream.shutdown(Shutdown::Both);
        self.queue = None;
        for thread in self.threads.drain(..) {
            // A callback may drop the link by mistake, and the reader thread cannot join itself.
            if thread.thread().id() != thread::current().id() && thread.join().is_err() {
                tracing::error!("a guest channel thread panicked");
            }
        }
    }
}

fn write(mut stream: UnixStream, lines: &Receiver<String>) {
    for line in lines {
        if stream.write_all(line.as_bytes()).is_err() {
            // The VM has exited; the reader reports that.
            return;
        }
    }
}

fn read(stream: &UnixStream, mut reader: PortReader, mut input: impl FnMut(ChannelInput)) {
    let mut lines = Lines::new(CHANNEL_LINE_BYTES_MAX);
    let mut buffer = [0; CHANNEL_LINE_BYTES_MAX];
    loop {
        match reader(stream, &mut buffer) {
            Ok(0) => break,
            Ok(bytes) => lines.push(&buffer[..bytes]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                tracing::debug!(%error, "cannot read the guest channel");
                break;
            }
        }
        loop {
            match lines.next() {
                Ok(Some(line)) => input(ChannelInput::Line(line)),
                Ok(None) => break,
                Err(LineTooLong) => input(ChannelInput::TooLong),
            }
        }
    }
    input(ChannelInput::Closed);
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn link() -> (ChannelLink, UnixStream, mpsc::Receiver<ChannelInput>) {
        let (stream, guest) = UnixStream::pair().unwrap();
        let (sender, inputs) = sync_channel(8);
        let input = move |input| drop(sender.send(input));
        (ChannelLink::start(ChannelEnd { stream, waiting: false }, input).unwrap(), guest, inputs)
    }

    #[test]
    fn lines_flow_both_ways_until_the_guest_exits() {
        let (link, mut guest, inputs) = link();
        guest.write_all(b"\n{\"ask\":\"status\"}\n").unwrap();
        let line = inputs.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(line, ChannelInput::Line(b"{\"ask\":\"status\"}".to_vec()));
        assert!(link.send("{\"role\":\"server\"}"));
        let mut answer = String::new();
        BufReader::new(guest.try_clone().unwrap()).read_line(&mut answer).unwrap();
        assert_eq!(answer, "{\"role\":\"server\"}\n");
        guest.write_all(&[b'x'; CHANNEL_LINE_BYTES_MAX + 1]).unwrap();
        assert_eq!(inputs.recv_timeout(TIMEOUT).unwrap(), ChannelInput::TooLong);
        drop(guest);
        assert_eq!(inputs.recv_timeout(TIMEOUT).unwrap(), ChannelInput::Closed);
    }

    #[test]
    fn a_guest_that_does_not_read_never_blocks_the_sender() {
        let (link, guest, _inputs) = link();
        let line = "x".repeat(CHANNEL_LINE_BYTES_MAX);
        let started = Instant::now();
        let mut sent = 0;
        while link.send(&line) {
            sent += 1;
            assert!(started.elapsed() < TIMEOUT, "{sent} lines were accepted without a reader");
        }
        assert!(sent >= CHANNEL_LINES_WAITING_MAX);
        // A partly written line does not block closing the link either.
        let started = Instant::now();
        drop(link);
        assert!(started.elapsed() < TIMEOUT);
        drop(guest);
    }
}
