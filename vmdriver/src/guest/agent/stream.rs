//! Streams a program's input and output through the data port, as raw bytes. The agent only starts the program.
//!
//! ```text
//! host to guest:          \n NONCE \n   input
//! guest to host:  <NONCE>               output <NONCE> exit status (3 digits)
//! ```
//!
//! The port outlives programs and restores, so it may hold the rest of an abandoned run in either direction. Each side
//! discards everything before the nonce. The guest knows the length of the input, and the port never reports an end
//! while the VM runs, so a program cannot mistake an interrupted transfer for complete input.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::run::{Ending, Run};
use super::shell::shell;
use crate::driver::{GuestCommand, GuestExit};
use crate::error::GuestError;
use crate::gateway::random;
use crate::guest::ports::DATA_PORT;
use crate::guest::read_gate::ReadGate;
use crate::limits::AGENT_PART_BYTES;

const PORT: &str = include_str!("port.sh");
const STREAM: &str = include_str!("stream.sh");

const STATUS_DIGITS: usize = 3;

/// After this long without a transfer, the agent is asked whether the relays still run.
const SILENCE: Duration = Duration::from_secs(1);

/// Kills any relays that hold the port. Returns its device in the guest, or `None` if the guest cannot use it.
pub(super) fn free_port(run: &Run<'_>) -> Result<Option<String>, GuestError> {
    let timeout = run.timeout()?;
    let found = shell(&mut run.agent.lock(), PORT, &[DATA_PORT], timeout);
    let found = found.map_err(|error| run.explain("finding the data port", error))?;
    Ok(String::from_utf8(found.stdout).ok().filter(|device| device.starts_with("/dev/")))
}

/// Runs the program on the port, whose ends are `socket` on the host and `device` in the guest.
pub(super) fn stream(
    run: &Run<'_>,
    (socket, device): (&UnixStream, &str),
    command: &GuestCommand,
    input: io::Take<&mut dyn Read>,
    output: &mut dyn Write,
) -> Result<GuestExit, GuestError> {
    let (nonce, length) = (format!("{:016x}{:016x}", random(), random()), input.limit());
    let relays =
        ["-c", STREAM, "sh", device, &nonce, &length.to_string(), &command.program].map(str::to_owned);
    let arguments = [&relays, command.arguments.as_slice()].concat();
    let pid = run.start(&GuestCommand { program: "/bin/sh".to_owned(), arguments, ..command.clone() })?;
    let pending = format!("\n{nonce}\n").into_bytes();
    let mut transfer =
        Transfer { socket, input, pending, decoder: Decoder::new(&nonce), output, output_bytes: 0 };
    let (code, signal) = transfer.complete(run, pid).inspect_err(|error| run.abandon(pid, error))?;
    let stderr_tail = run.stderr_tail()?;
    // A process that outlives the program, or input that it did not read, keeps the relays running.
    free_port(run)?;
    // The agent keeps a record of a process until its exit has been queried, and refuses a second query.
    let _ = run.exit_of(pid);
    let (input_bytes, output_bytes) = (length - transfer.input.limit(), transfer.output_bytes);
    Ok(GuestExit { code, signal, stderr_tail, input_bytes, output_bytes })
}

struct Transfer<'a, 'b> {
    socket: &'a UnixStream,
    input: io::Take<&'b mut dyn Read>,
    /// The next bytes for the guest.
    pending: Vec<u8>,
    decoder: Decoder,
    output: &'a mut dyn Write,
    output_bytes: u64,
}

fn lost(error: impl Into<io::Error>) -> GuestError {
    GuestError::Lost { source: error.into().into() }
}

/// The number of bytes that a nonblocking call moved.
fn moved(result: io::Result<usize>) -> Result<usize, GuestError> {
    match result {
        Ok(0) => Err(lost(io::ErrorKind::UnexpectedEof)),
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        result => result.map_err(lost),
    }
}

impl Transfer<'_, '_> {
    /// Moves data until the program has exited. Returns its exit code or signal.
    fn complete(&mut self, run: &Run<'_>, pid: i64) -> Result<Ending, GuestError> {
        self.socket.set_nonblocking(true).map_err(lost)?;
        let (mut buffer, mut relays_exit) = (vec![0; AGENT_PART_BYTES], None);
        loop {
            if let Some(status) = self.decoder.status() {
                self.output.flush().map_err(|source| GuestError::Output { source })?;
                return Ok((Some(status), None));
            }
            if self.wait(run.timeout()?.min(SILENCE))? {
                self.receive(run.agent.read_gate(), &mut buffer)?;
                self.send()?;
                continue;
            }
            match relays_exit {
                None => relays_exit = run.exit_of(pid)?,
                // For example, the program has signalled its process group.
                Some((None, Some(signal))) => return Ok((None, Some(signal))),
                Some(_) => {
                    let source = format!("its relays ended early: {}", run.stderr_tail()?.trim()).into();
                    return Err(GuestError::Failed { doing: "streaming the program's data", source });
                }
            }
        }
    }

    fn wants_to_send(&self) -> bool {
        self.decoder.has_started && (!self.pending.is_empty() || self.input.limit() > 0)
    }

    /// Whether the socket became ready in time.
    fn wait(&self, timeout: Duration) -> Result<bool, GuestError> {
        let flags = if self.wants_to_send() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        let timeout = Timespec::try_from(timeout).ok();
        match poll(&mut [PollFd::new(self.socket, flags)], timeout.as_ref()) {
            Err(rustix::io::Errno::INTR) => Ok(true),
            ready => Ok(ready.map_err(lost)? > 0),
        }
    }

    fn receive(&mut self, gate: &ReadGate, buffer: &mut [u8]) -> Result<(), GuestError> {
        let count = moved(gate.read(self.socket, buffer))?;
        let output = self.decoder.push(&buffer[..count]);
        self.output_bytes += output.len() as u64;
        self.output.write_all(&output).map_err(|source| GuestError::Output { source })
    }

    fn send(&mut self) -> Result<(), GuestError> {
        if !self.wants_to_send() {
            return Ok(());
        }
        if self.pending.is_empty() {
            let read = self.input.by_ref().take(AGENT_PART_BYTES as u64).read_to_end(&mut self.pending);
            if read.map_err(|source| GuestError::Input { source })? == 0 {
                return Err(GuestError::Input { source: io::ErrorKind::UnexpectedEof.into() });
            }
        }
        let count = moved(self.socket.write(&self.pending))?;
        self.pending.drain(..count);
        Ok(())
    }
}

/// Logic: separates a program's output and status from what the guest sends.
struct Decoder {
    marker: Vec<u8>,
    /// Bytes that may begin a marker, or the status once the output has ended.
    held: Vec<u8>,
    has_started: bool,
    has_ended: bool,
}

impl Decoder {
    fn new(nonce: &str) -> Self {
        Self { marker: format!("<{nonce}>").into(), held: Vec::new(), has_started: false, has_ended: false }
    }

    /// Takes the next bytes from the guest, and returns those that are known to be output.
    fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(bytes);
        let mut output = Vec::new();
        if !self.has_started {
            self.has_started = self.cut().1;
        }
        if self.has_started && !self.has_ended {
            (output, self.has_ended) = self.cut();
        }
        if self.has_ended {
            self.held.truncate(STATUS_DIGITS);
        }
        output
    }

    /// Removes the bytes that precede the next marker, and the marker if it is complete. Returns those bytes, and
    /// whether it is.
    fn cut(&mut self) -> (Vec<u8>, bool) {
        let found = memchr::memmem::find(&self.held, &self.marker);
        let end = found.unwrap_or(self.held.len().saturating_sub(self.marker.len()));
        let rest = self.held.split_off(found.map_or(end, |end| end + self.marker.len()));
        let mut before = std::mem::replace(&mut self.held, rest);
        before.truncate(end);
        (before, found.is_some())
    }

    /// The exit status, once it is complete. An invalid one counts as a failure.
    fn status(&self) -> Option<i32> {
        let number = || std::str::from_utf8(&self.held).ok()?.parse::<u8>().ok();
        (self.has_ended && self.held.len() == STATUS_DIGITS).then(|| number().unwrap_or(u8::MAX).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_and_status_are_decoded_in_any_split() {
        for (sent, expected, status) in [
            ("stale<ol<old>000<new>a<ne<old>b<new>007later", "a<ne<old>b", Some(7)),
            ("<new><new>000", "", Some(0)),
            ("<new>x<new>0\u{1}0", "x", Some(255)),
            ("<new>x<new>00", "x", None),
            ("stale<old>000", "", None),
        ] {
            for step in 1..=sent.len() {
                let mut decoder = Decoder::new("new");
                let output: Vec<u8> =
                    sent.as_bytes().chunks(step).flat_map(|part| decoder.push(part)).collect();
                assert_eq!(
                    (output, decoder.status()),
                    (expected.into(), status),
                    "{sent} in steps of {step}"
                );
                assert!(decoder.held.len() <= decoder.marker.len());
            }
        }
    }
}
