//! A TCP connection that yields the uplink, and fails when it stalls.
//!
//! The kernel's congestion control would fill the router's queue, and delay every client and heartbeat. Writes are
//! therefore limited to the delay-based window that replication uses.

use std::collections::VecDeque;
use std::ffi::c_int;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, UNIX_EPOCH};

use hyper_util::client::legacy::connect::{Connected, Connection};
use rustix::ioctl::{Getter, Opcode, ioctl};
use sustain_base::{Bucket as RateLimit, DelayWindow};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::limits;

/// How often a writer with a full window looks for acknowledgements. The kernel has no event for them.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A window is sent in at least this many writes, because a receiver delays the acknowledgement of a single segment.
const WRITES_PER_WINDOW: u64 = 3;

/// The size of one write.
const WRITE_BYTES_MAX: u64 = 64 << 10;

/// Bytes that the kernel has taken, and the peer has not acknowledged.
struct Write {
    sent_us: u64,
    bytes: u64,
}

/// A connection to the archive's server.
pub(crate) struct Socket {
    stream: TcpStream,
    window: DelayWindow,
    /// The writes in flight, oldest first. The window bounds them.
    writes: VecDeque<Write>,
    in_flight_bytes: u64,
    rate: Option<RateLimit>,
    sent_bytes: Arc<AtomicU64>,
    opened: Instant,
    /// The wall clock at `opened`.
    opened_wall: Duration,
    pause: Option<Pin<Box<Sleep>>>,
    stall: Pin<Box<Sleep>>,
}

impl Socket {
    /// Wraps a stream. It sends at most `rate_bytes` a second, and adds what it sends to `sent_bytes`.
    pub(crate) fn new(stream: TcpStream, rate_bytes: Option<u64>, sent_bytes: Arc<AtomicU64>) -> Self {
        let opened_wall = UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            stream,
            window: DelayWindow::new(opened_wall.as_micros() as u64),
            writes: VecDeque::new(),
            in_flight_bytes: 0,
            rate: rate_bytes.map(|rate| RateLimit::new(rate, Duration::ZERO)),
            sent_bytes,
            opened: Instant::now(),
            opened_wall,
            pause: None,
            stall: Box::pin(sleep(limits::STALL_TIMEOUT)),
        }
    }

    fn now_us(&self) -> u64 {
        (self.opened_wall + self.opened.elapsed()).as_micros() as u64
    }

    /// Reports new acknowledgements to the window, and returns how many bytes the next write may have.
    fn room(&mut self) -> io::Result<u64> {
        let now_us = self.now_us();
        let mut acknowledged = self.in_flight_bytes.saturating_sub(unacknowledged_bytes(&self.stream)?);
        self.in_flight_bytes -= acknowledged;
        while acknowledged > 0 {
            let Some(oldest) = self.writes.front_mut() else { break };
            let bytes = acknowledged.min(oldest.bytes);
            self.window.acknowledged(now_us, oldest.sent_us, bytes);
            acknowledged -= bytes;
            oldest.bytes -= bytes;
            if oldest.bytes == 0 {
                self.writes.pop_front();
            }
        }
        self.window.adapt(now_us);
        let window = self.window.bytes();
        Ok(window.saturating_sub(self.in_flight_bytes).min(window / WRITES_PER_WINDOW).min(WRITE_BYTES_MAX))
    }

    fn record_write(&mut self, bytes: u64) {
        let sent_us = self.now_us();
        self.window.sent(sent_us);
        self.writes.push_back(Write { sent_us, bytes });
        self.in_flight_bytes += bytes;
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.postpone_stall();
        if let Some(rate) = &mut self.rate {
            self.pause = Some(Box::pin(sleep(rate.take(bytes, self.opened.elapsed()))));
        }
    }

    fn postpone_stall(&mut self) {
        self.stall.as_mut().reset(Instant::now() + limits::STALL_TIMEOUT);
    }

    fn check_stall(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.stall.as_mut().poll(context).is_ready() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the server does not respond"));
        }
        Ok(())
    }
}

/// The bytes in a socket's send queue, which stay there until the peer acknowledges them.
#[expect(unsafe_code, reason = "SIOCOUTQ has no safe wrapper")]
fn unacknowledged_bytes(stream: &TcpStream) -> io::Result<u64> {
    // The value is the same on x86-64 and arm64.
    const SIOCOUTQ: Opcode = 0x5411;
    // SAFETY: on a TCP socket, this request writes one `int` and has no other effect.
    let bytes = unsafe { ioctl(stream, Getter::<SIOCOUTQ, c_int>::new()) }?;
    Ok(u64::try_from(bytes).unwrap_or(0))
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_stall(context)?;
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            let room = self.room()? as usize;
            if room > 0 {
                let written =
                    ready!(Pin::new(&mut self.stream).poll_write(context, &data[..room.min(data.len())]))?;
                self.record_write(written as u64);
                return Poll::Ready(Ok(written));
            }
            // A reset leaves the window full for ever.
            if let Some(error) = self.stream.take_error()? {
                return Poll::Ready(Err(error));
            }
            self.pause = Some(Box::pin(sleep(POLL_INTERVAL)));
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if Pin::new(&mut self.stream).poll_read(context, buffer)?.is_pending() {
            self.check_stall(context)?;
            return Poll::Pending;
        }
        // The end of the request was acknowledged at an unknown time, so it says nothing about the delay.
        self.writes.clear();
        self.in_flight_bytes = 0;
        self.postpone_stall();
        Poll::Ready(Ok(()))
    }
}

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
