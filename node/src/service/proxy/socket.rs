//! A client's TCP socket: bounded buffering, resets, and detection of clients that have gone. Without a gateway,
//! the socket to the server passes resets on in the same way.

use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::limits;

/// Raises the listen backlog from the default of 128, which a burst of clients overflows.
pub(super) fn raise_backlog(listener: &TcpListener) {
    if let Err(error) = SockRef::from(listener).listen(limits::CLIENT_BACKLOG) {
        tracing::warn!(%error, "cannot raise the listen backlog");
    }
}

/// Sets the options of an accepted socket. `TCP_USER_TIMEOUT` is deliberately not one of them: it also disconnects
/// a live client that has paused a download.
///
/// Until the guest's own end has been passed on, closing the socket sends a reset, even if the daemon is killed.
pub(super) fn configure(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(limits::CLIENT_KEEPALIVE_IDLE)
        .with_interval(limits::CLIENT_KEEPALIVE_INTERVAL)
        .with_retries(limits::CLIENT_KEEPALIVE_PROBES);
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_notsent_lowat(limits::CLIENT_BUFFER_BYTES)?;
    reset(stream);
    stream.set_nodelay(true)
}

/// Makes closing the socket send a reset, so that the client cannot mistake the end for the guest's.
pub(super) fn reset(stream: &TcpStream) {
    // Fails only if the connection is gone already.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Closes the sending side in order. Closing the socket then no longer sends a reset.
fn finish(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_linger(None)?;
    socket.shutdown(Shutdown::Write)
}

/// Waits for a limited time until the socket has sent all its data, which a reset would discard.
pub(super) async fn flush(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_notsent_lowat(1)?;
    // The runtime remembers that the stream was writable. For a new descriptor, it asks the kernel.
    let duplicate = TcpStream::from_std(socket.try_clone()?.into())?;
    timeout(limits::CLIENT_FLUSH, duplicate.writable()).await?
}

/// Reads for a limited time until the client closes its side. Closing a socket with unread input sends a reset, which
/// may destroy a refusal before the client has read it.
pub(super) async fn discard_input(stream: &TcpStream) {
    let mut client = ClientSocket::new(stream, limits::CLIENT_LINGER);
    let _ = timeout(limits::CLIENT_DRAIN, tokio::io::copy(&mut client, &mut tokio::io::sink())).await;
}

/// Resolves shortly after the connection is reset or times out. Copying does not notice that while it waits for
/// the guest in both directions.
pub(super) async fn failed(stream: &TcpStream) {
    // An error means that the runtime is shutting down.
    let _ = stream.ready(Interest::ERROR).await;
    sleep(limits::CLIENT_DRAIN).await;
}

/// Reads and writes through a shared reference, so that [`failed`] can watch the same descriptor.
pub(super) struct ClientSocket<'a> {
    stream: &'a TcpStream,
    /// How long the client may be idle after the guest has closed its side.
    linger: Duration,
    closing: Option<Pin<Box<Sleep>>>,
    /// What is read before the socket's own bytes.
    pub(super) header: Vec<u8>,
}

impl<'a> ClientSocket<'a> {
    pub(super) fn new(stream: &'a TcpStream, linger: Duration) -> Self {
        Self { stream, linger, closing: None, header: Vec::new() }
    }
}

impl AsyncRead for ClientSocket<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.header.is_empty() {
            let count = this.header.len().min(buffer.remaining());
            buffer.put_slice(this.header.drain(..count).as_slice());
            this.header.shrink_to_fit();
            return Poll::Ready(Ok(()));
        }
        while this.stream.poll_read_ready(context)?.is_ready() {
            match this.stream.try_read(buffer.initialize_unfilled()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    if let Some(closing) = &mut this.closing {
                        closing.as_mut().reset(Instant::now() + this.linger);
                    }
                    return Poll::Ready(result.map(|bytes| buffer.advance(bytes)));
                }
            }
        }
        let Some(closing) = &mut this.closing else { return Poll::Pending };
        ready!(closing.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client did not close its side")))
    }
}

impl AsyncWrite for ClientSocket<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(context))?;
            match self.stream.try_write(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.closing = Some(Box::pin(sleep(self.linger)));
        // A pending read must be polled again to register the timer.
        context.waker().wake_by_ref();
        Poll::Ready(finish(self.stream))
    }
}

/// A connection to a server on this host. Dropping it before `shutdown` sends a reset.
pub(super) struct ServerSocket {
    stream: TcpStream,
    /// Whether a write has reported the server's reset. The kernel then shows the reader a normal end.
    is_reset: bool,
}

impl ServerSocket {
    pub(super) fn new(stream: TcpStream) -> Self {
        reset(&stream);
        Self { stream, is_reset: false }
    }
}

impl AsyncRead for ServerSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if self.is_reset && buffer.remaining() == room {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ServerSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, buffer));
        self.is_reset |= written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
        Poll::Ready(written)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(finish(&self.stream))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional, duplex};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        configure(&accepted).unwrap();
        (client, accepted)
    }

    #[tokio::test]
    async fn a_client_that_vanishes_is_detected_without_reading_or_writing() {
        let (client, accepted) = pair().await;
        let socket = SockRef::from(&accepted);
        assert!(socket.keepalive().unwrap());
        let second = Duration::from_secs(1);
        socket
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(second).with_interval(second).with_retries(1))
            .unwrap();
        // The BPF program `ret #0` drops every packet for this socket.
        SockRef::from(&client).attach_filter(&[socket2::SockFilter::new(0x06, 0, 0, 0)]).unwrap();
        timeout(TIMEOUT, failed(&accepted)).await.unwrap();
        assert_eq!(accepted.take_error().unwrap().unwrap().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_slow_client_gets_all_data_before_the_reset() {
        let (mut client, accepted) = pair().await;
        accepted.writable().await.unwrap();
        let written: usize = std::iter::from_fn(|| accepted.try_write(&[1; 4_096]).ok()).sum();
        let close = async move {
            flush(&accepted).await.unwrap();
            drop(accepted);
        };
        let mut received = Vec::new();
        let ((), end) = tokio::join!(close, client.read_to_end(&mut received));
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(received.len(), written);
    }

    #[tokio::test]
    async fn a_failed_write_does_not_hide_the_servers_reset_from_the_reader() {
        let (stream, server) = pair().await;
        drop(server);
        stream.ready(Interest::ERROR).await.unwrap();
        let mut socket = ServerSocket::new(stream);
        socket.write_all(b"request").await.unwrap_err();
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_half_close_is_not_a_failure() {
        let (mut client, accepted) = pair().await;
        client.shutdown().await.unwrap();
        assert!(timeout(limits::CLIENT_DRAIN * 3 / 2, failed(&accepted)).await.is_err());
    }

    #[tokio::test]
    async fn a_client_that_ignores_the_close_of_the_guest_is_released() {
        let (mut client, accepted) = pair().await;
        let (mut guest, mut upstream) = duplex(64);
        guest.write_all(b"bye").await.unwrap();
        drop(guest);
        let mut socket = ClientSocket::new(&accepted, Duration::from_millis(50));
        let copied = timeout(TIMEOUT, copy_bidirectional(&mut socket, &mut upstream)).await.unwrap();
        assert_eq!(copied.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(accepted);
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "bye");
    }
}
