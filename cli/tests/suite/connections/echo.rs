//! Clients of the counter guest's echo service, which check every byte.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;

use super::service::{Service, TIMEOUT};
use crate::support::noise;

/// Small enough for the buffers on the way, because a block is written in full before any of it is read.
const BLOCK_BYTES_MAX: u64 = 32 << 10;

pub(super) struct Echo {
    stream: TcpStream,
    /// The client's address according to the guest.
    pub(super) seen_as: SocketAddr,
}

impl Echo {
    pub(super) fn connect(entry: SocketAddr) -> io::Result<Self> {
        let mut stream = TcpStream::connect(entry)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let (mut line, mut byte) = (String::new(), [0]);
        while stream.read_exact(&mut byte).map(|()| byte != *b"\n")? {
            line.push(byte[0].into());
        }
        let seen_as = line.parse().unwrap_or_else(|_| panic!("the greeting is {line:?}"));
        Ok(Self { stream, seen_as })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.stream.local_addr().unwrap()
    }

    /// Sends bytes and reads them back. Any other byte gives [`ErrorKind::InvalidData`], even if a reset follows it.
    pub(super) fn exchange(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)?;
        let mut buffer = vec![0; bytes.len()];
        while !bytes.is_empty() {
            let count = self.stream.read(&mut buffer[..bytes.len()])?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            bytes = bytes.strip_prefix(&buffer[..count]).ok_or(ErrorKind::InvalidData)?;
        }
        Ok(())
    }

    /// Ends the connection, and checks that the guest ends it too without sending more.
    pub(super) fn close(mut self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)?;
        match self.stream.read(&mut [0])? {
            0 => Ok(()),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }
}

/// A client that exchanges distinct blocks without a pause, so that some data is always on its way.
pub(super) struct Traffic {
    blocks: Arc<AtomicU64>,
    stops: Arc<AtomicBool>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl Traffic {
    pub(super) fn start(mut echo: Echo) -> Self {
        let (blocks, stops) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (counted, is_stopped) = (Arc::clone(&blocks), Arc::clone(&stops));
        let port = u64::from(echo.address().port());
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(SeqCst) {
                let number = counted.load(SeqCst);
                let bytes = 1 + number * 7_919 % BLOCK_BYTES_MAX;
                echo.exchange(&noise(port << 32 | number, bytes as usize))?;
                counted.fetch_add(1, SeqCst);
            }
            echo.close()
        });
        Self { blocks, stops, thread: Some(thread) }
    }

    /// Waits until blocks that are sent after this call have returned.
    pub(super) fn expect_progress(&mut self, service: &Service) {
        let wanted = self.blocks.load(SeqCst) + 5;
        let has_arrived = || self.blocks.load(SeqCst) >= wanted;
        service.until("echoed blocks", || (has_arrived() || self.has_ended()).then_some(()));
        if !has_arrived() {
            panic!("the connection ended: {:?}\n{}", self.join(), service.logs());
        }
    }

    /// Closes the connection, which must be intact.
    pub(super) fn finish(mut self, service: &Service) {
        self.stops.store(true, SeqCst);
        service.expect("the end of the connection", self.join());
    }

    /// Waits for a reset. A timeout, an orderly end and wrong data all fail the test.
    pub(super) fn expect_reset(mut self, service: &Service) {
        service.until("a reset", || self.has_ended().then_some(()));
        let result = self.join().map_err(|error| error.kind());
        assert_eq!(result, Err(ErrorKind::ConnectionReset), "{}", service.logs());
    }

    fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn join(&mut self) -> io::Result<()> {
        self.thread.take().unwrap().join().unwrap()
    }
}
