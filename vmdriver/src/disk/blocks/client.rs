//! The disk server's [`Supplier`], which requests chunks from the node.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::wire::{self, Head, Kind};
use crate::disk::storage::fetcher::{Need, Supplied, Supplier};
use crate::disk::storage::read_timeout::ReadTimeout;
use crate::driver::Unavailable;
use crate::limits::{BLOCK_CONNECTIONS_IDLE_MAX, BLOCK_READ_TIMEOUT, DEMAND_LOOK_INTERVAL};
use crate::sys::unix_socket;

/// A connection pool. Each request has exclusive use of one connection.
#[derive(Debug)]
pub(crate) struct Client {
    socket: PathBuf,
    idle: Mutex<Vec<UnixStream>>,
    timeout: Arc<ReadTimeout>,
}

impl Client {
    /// Creates a client for this socket. A read fails when its timeout expires, even if the node is still working on
    /// it.
    pub(crate) fn new(socket: PathBuf, timeout: Arc<ReadTimeout>) -> Self {
        Self { socket, idle: Mutex::new(Vec::new()), timeout }
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let mut stream = unix_socket::connect(&self.socket)?;
        stream.set_read_timeout(Some(BLOCK_READ_TIMEOUT))?;
        stream.set_write_timeout(Some(BLOCK_READ_TIMEOUT))?;
        stream.write_all(&wire::HELLO)?;
        let mut hello = [0; wire::HELLO.len()];
        stream.read_exact(&mut hello)?;
        if hello != wire::HELLO {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the node uses a different protocol version",
            ));
        }
        Ok(stream)
    }

    fn ask(
        &self,
        stream: &mut UnixStream,
        request: wire::Request,
        buffer: &mut [u8],
    ) -> io::Result<Result<Supplied, Unavailable>> {
        stream.write_all(&request.encode())?;
        if request.kind == Kind::Demand {
            self.wait_for_reply(stream)?;
        }
        let mut head = [0; wire::REPLY_HEAD_BYTES];
        stream.read_exact(&mut head)?;
        match wire::parse_head(head, buffer.len()) {
            Some(Head::Supplied(supplied @ (Supplied::Zero | Supplied::Later))) => Ok(Ok(supplied)),
            Some(Head::Supplied(supplied)) => stream.read_exact(buffer).map(|()| Ok(supplied)),
            Some(Head::Unavailable(bytes)) => {
                let mut reason = vec![0; bytes];
                stream.read_exact(&mut reason)?;
                Ok(Err(Unavailable { reason: String::from_utf8_lossy(&reason).into_owned() }))
            }
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "invalid reply")),
        }
    }

    fn ask_number(&self, request: wire::Request) -> Result<u64, Unavailable> {
        self.connected(|stream| {
            stream.write_all(&request.encode())?;
            self.wait_for_reply(stream)?;
            let mut number = [0; 8];
            stream.read_exact(&mut number).map(|()| u64::from_le_bytes(number))
        })
    }

    fn wait_for_reply(&self, stream: &UnixStream) -> io::Result<()> {
        let since = Instant::now();
        loop {
            let mut ready = [PollFd::new(stream, PollFlags::IN)];
            let interval = Timespec { tv_sec: 0, tv_nsec: DEMAND_LOOK_INTERVAL.subsec_nanos().into() };
            if retry_on_intr(|| poll(&mut ready, Some(&interval)))? > 0 {
                return Ok(());
            }
            if self.timeout.is_over(since, Instant::now()) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    /// Runs an exchange on a connection, which is reused unless that fails.
    fn connected<T>(
        &self,
        exchange: impl FnOnce(&mut UnixStream) -> io::Result<T>,
    ) -> Result<T, Unavailable> {
        let idle = self.idle.lock().pop();
        let failed = |error: io::Error| Unavailable::new(format_args!("request to the node failed: {error}"));
        let mut stream = match idle {
            Some(stream) => stream,
            None => self.connect().map_err(failed)?,
        };
        let answer = exchange(&mut stream).map_err(failed)?;
        let mut idle = self.idle.lock();
        if idle.len() < BLOCK_CONNECTIONS_IDLE_MAX {
            idle.push(stream);
        }
        Ok(answer)
    }
}

impl Supplier for Client {
    fn supply(&self, chunk: u64, need: Need, buffer: &mut [u8]) -> Result<Supplied, Unavailable> {
        let kind = if need == Need::Demand { Kind::Demand } else { Kind::Prefetch };
        match self.connected(|stream| self.ask(stream, wire::Request { chunk, kind }, buffer))?? {
            Supplied::Later if need == Need::Demand => {
                Err(Unavailable::new("the node deferred a demand read"))
            }
            supplied => Ok(supplied),
        }
    }

    fn first_data(&self, chunk: u64) -> u64 {
        self.ask_number(wire::Request { chunk, kind: Kind::NextData }).unwrap_or(chunk)
    }

    fn is_lossy(&self, chunk: u64) -> Result<bool, Unavailable> {
        Ok(self.ask_number(wire::Request { chunk, kind: Kind::MayBeLost })? != 0)
    }
}
