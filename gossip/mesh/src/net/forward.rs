//! The forward lane, which carries client connections to the primary, and checkpoint logs from it.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::{RecvStream, SendStream};
use sustain_proto::wire::{AnyRequest, Call, Lane, Request, Response};
use sustain_proto::{InputPart, NodeId, ServiceName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::RequestError;
use crate::limits;
use crate::net::exchange::Exchange;
use crate::net::quic::STREAM_ABANDONED;
use crate::net::responder::{read_any, respond};
use crate::net::{Net, frames};

/// A client's bidirectional byte stream. `shutdown` closes only the sending side. Dropping the stream before that
/// resets it, so that the other side cannot mistake truncated data for a clean end.
#[derive(Debug)]
pub struct ForwardStream {
    send: SendStream,
    receive: RecvStream,
    finished: bool,
}

impl ForwardStream {
    fn new(send: SendStream, receive: RecvStream) -> Self {
        Self { send, receive, finished: false }
    }

    /// Sends this stream's bytes before those of clients.
    pub fn prioritize(&self) {
        // Fails only if the stream is closed.
        let _ = self.send.set_priority(1);
    }

    /// Sends this stream's bytes after those of clients.
    pub fn defer(&self) {
        // Fails only if the stream is closed.
        let _ = self.send.set_priority(-1);
    }

    /// Resolves when the peer drops the stream before it has received all of it, or the connection to the peer is
    /// lost. Unlike an I/O error, this is noticed while the stream is neither read nor written.
    pub fn aborted(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.send.stopped();
        async move {
            if matches!(stopped.await, Ok(None)) {
                std::future::pending().await
            }
        }
    }
}

impl AsyncRead for ForwardStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.receive), context, buffer)
    }
}

impl AsyncWrite for ForwardStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.send), context, buffer)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.send), context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.finished {
            return Poll::Ready(Ok(()));
        }
        self.finished = true;
        AsyncWrite::poll_shutdown(Pin::new(&mut self.send), context)
    }
}

impl Drop for ForwardStream {
    fn drop(&mut self) {
        if !self.finished {
            // Fails only if the stream is already closed.
            let _ = self.send.reset(STREAM_ABANDONED);
        }
    }
}

/// A client that a peer wants to forward to this node. Dropping it resets the stream without a reason.
#[derive(Debug)]
pub struct IncomingForward {
    stream: ForwardStream,
    is_probe: bool,
    address: Option<SocketAddr>,
    pub grant: Grant,
}

/// Looks up the host ports to which a peer is restricted. A peer can become restricted while its streams last.
#[derive(Clone)]
pub struct Grant(Arc<dyn Fn() -> Option<BTreeSet<NonZeroU16>> + Send + Sync>);

impl Grant {
    pub fn new(look_up: impl Fn() -> Option<BTreeSet<NonZeroU16>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(look_up))
    }

    /// The ports, or `None` while the peer is not restricted.
    #[must_use]
    pub fn ports(&self) -> Option<BTreeSet<NonZeroU16>> {
        (self.0)()
    }
}

impl std::fmt::Debug for Grant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Grant").field(&self.ports()).finish()
    }
}

impl IncomingForward {
    /// What the peer has been granted.
    #[must_use]
    pub const fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Whether it is the peer's health probe rather than a client.
    #[must_use]
    pub const fn is_probe(&self) -> bool {
        self.is_probe
    }

    /// The client's address, if the peer has told it.
    #[must_use]
    pub const fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Accepts the client and returns its stream.
    ///
    /// # Errors
    /// Fails if the peer has disconnected.
    pub async fn accept(mut self) -> io::Result<ForwardStream> {
        let frame_max = Lane::Forward.frame_bytes_max();
        let write = frames::write(&mut self.stream.send, &Response::Connected, frame_max);
        match tokio::time::timeout(limits::FRAME_TIMEOUT, write).await {
            Ok(written) => written.map_err(io::Error::other)?,
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        }
        Ok(self.stream)
    }

    /// Resolves when the peer no longer wants the connection, or is gone.
    pub fn gone(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.stream.send.stopped();
        async move { drop(stopped.await) }
    }

    /// Refuses the client with a reason.
    pub async fn refuse(mut self, reason: &str) {
        respond(Lane::Forward, &mut self.stream.send, &Response::refused(reason)).await;
        self.stream.finished = true;
    }
}

/// Asks a peer to connect a client to a port of a service.
pub async fn connect(
    net: &Net,
    to: NodeId,
    service: ServiceName,
    guest_port: NonZeroU16,
) -> Result<ForwardStream, RequestError> {
    let request = Request::Connect { service, guest_port };
    open(net, Exchange::new(to, &request), request.into()).await
}

/// Opens a stream with a request of the forward lane.
pub async fn open(net: &Net, exchange: Exchange, request: AnyRequest) -> Result<ForwardStream, RequestError> {
    let work = async {
        let (send, receive) = exchange.open(net, &request).await?;
        // From here on, an early return resets the stream.
        let mut stream = ForwardStream::new(send, receive);
        match exchange.answer(net, &mut stream.receive, Lane::Forward.frame_bytes_max()).await? {
            Response::Connected => Ok(stream),
            _ => Err(exchange.unexpected_response(net)),
        }
    };
    exchange.within(net, net.request_timeout(), work).await
}

/// What a peer wants of a stream on the forward lane.
pub enum Purpose {
    /// A client for this guest port.
    Client(NonZeroU16),
    /// The replica of the checkpoint log.
    Log,
    /// The gateway, for the entry node with this id.
    Tunnel(u64),
    /// An upload into the guest.
    Input(InputPart),
}

/// Reads the request that opens a stream of the forward lane.
pub async fn receive(
    net: &Net,
    peer: NodeId,
    (mut send, mut receive): (SendStream, RecvStream),
) -> Option<(ServiceName, Purpose, IncomingForward)> {
    let (mut is_probe, mut address) = (false, None);
    let (service, purpose) = match read_any(net, peer, Lane::Forward, &mut send, &mut receive).await? {
        AnyRequest::Request(Request::Connect { service, guest_port }) => {
            (service, Purpose::Client(guest_port))
        }
        AnyRequest::Call(service, Call::Probe { guest_port }) => {
            is_probe = true;
            (service, Purpose::Client(guest_port))
        }
        AnyRequest::Call(service, Call::Client { guest_port, address: client }) => {
            address = Some(client);
            (service, Purpose::Client(guest_port))
        }
        AnyRequest::Call(service, Call::Log) => (service, Purpose::Log),
        AnyRequest::Call(service, Call::Tunnel { id }) => (service, Purpose::Tunnel(id)),
        AnyRequest::Call(service, Call::Input(part)) => (service, Purpose::Input(part)),
        // No other request belongs on this lane.
        _ => return None,
    };
    let stream = ForwardStream::new(send, receive);
    if matches!(purpose, Purpose::Log) {
        stream.prioritize();
    }
    Some((service, purpose, IncomingForward { stream, is_probe, address, grant: Grant::new(|| None) }))
}
