//! Timeouts for a request or reply in progress. An idle connection never times out.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use crate::limits::{NBD_CLIENT_TIMEOUT, NBD_PAYLOAD_TIMEOUT};

/// A client's timeouts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// For sending the rest of a started request.
    pub(crate) payload: Duration,
    /// For reading a reply.
    pub(crate) reply: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { payload: NBD_PAYLOAD_TIMEOUT, reply: NBD_CLIENT_TIMEOUT }
    }
}

/// Reads from a client. The socket's timeout is set only once, to avoid a system call per request.
pub(crate) struct TimedReader<'a> {
    stream: &'a UnixStream,
    timeout: Duration,
    /// When the current request started, if one is incomplete.
    begun: &'a Cell<Option<Instant>>,
}

impl<'a> TimedReader<'a> {
    pub(crate) fn new(
        stream: &'a UnixStream,
        timeout: Duration,
        begun: &'a Cell<Option<Instant>>,
    ) -> io::Result<Self> {
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self { stream, timeout, begun })
    }
}

impl Read for TimedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let result = self.stream.read(buffer);
            let is_late = self.begun.get().is_some_and(|begun| begun.elapsed() >= self.timeout);
            match result {
                // End of file is passed through even after the timeout.
                Ok(1..) | Err(_) if is_late => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "timed out reading the rest of a request",
                    ));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }
}

/// Writes all bytes, or fails after the timeout even if the client keeps reading slowly.
pub(crate) fn write_all(
    mut stream: &UnixStream,
    mut bytes: &[u8],
    began: Instant,
    timeout: Duration,
) -> io::Result<()> {
    while !bytes.is_empty() {
        match stream.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        if !bytes.is_empty() && began.elapsed() >= timeout {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out sending a reply"));
        }
    }
    Ok(())
}
