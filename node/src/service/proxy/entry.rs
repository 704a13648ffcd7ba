//! A service's resumable connections at this node, shared by the clients' tasks and the task of the tunnel (`uplink`).

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use parking_lot::Mutex;
use sustain_gateway::{Ending, Entry, News, Peer, Received, TunnelError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::udp_socket::DatagramSocket;
use crate::limits::{CLIENT_HOLD, CLIENT_RETRY, TUNNEL_BATCH_BYTES};
use crate::service::commit::Upstream;

/// How clients reach a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// Through the tunnel.
    Tunnel(Upstream),
    /// Each by a stream of its own, because the VM has no gateway.
    Plain(Upstream),
}

#[derive(Debug, Default)]
pub(crate) struct SharedEntry {
    state: Mutex<State>,
    pub(super) way: watch::Sender<Option<Way>>,
    /// Whether this node has had clients. Until then it opens no tunnel to another node.
    pub(super) is_used: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct State {
    entry: Entry,
    /// The task of each connection that waits, and that of the tunnel.
    clients: HashMap<u64, Waker>,
    tunnel: Option<Waker>,
    /// The socket of each forwarded UDP port, by the guest's port.
    sockets: BTreeMap<u16, Weak<DatagramSocket>>,
    /// When a client last connected or sent bytes, and when one last sent a datagram.
    asked: Option<Instant>,
    sent_datagram: Option<Instant>,
    /// Whether the service merges branches.
    is_merged: bool,
}

impl SharedEntry {
    /// Changes the state, and wakes the tunnel's task if that gives it work.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        if state.entry.is_due() {
            state.tunnel.take().into_iter().for_each(Waker::wake);
        }
        result
    }

    pub(super) fn with<T>(&self, change: impl FnOnce(&mut Entry) -> T) -> T {
        self.change(|state| change(&mut state.entry))
    }

    pub(crate) fn set_merged(&self, is_merged: bool) {
        self.state.lock().is_merged = is_merged;
    }

    /// A new tunnel begins. If the primary is the same but its VM is not, it has been rolled back, and must not be
    /// given the requests again that this was to undo.
    pub(super) fn attach(&self, is_same_primary: bool) {
        self.change(|state| {
            state.entry.set_merged(state.is_merged || is_same_primary);
            state.entry.attach();
        });
    }

    /// Whether there is no tunnel, and a client has recently asked for something. An idle connection does not count.
    pub(crate) fn has_waiting(&self) -> bool {
        let (state, is_recent) =
            (self.state.lock(), |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < CLIENT_HOLD));
        !state.entry.is_attached()
            && (is_recent(state.sent_datagram) || is_recent(state.asked) && state.entry.has_waiting())
    }

    /// Whether the primary is known to have no gateway.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(*self.way.borrow(), Some(Way::Plain(_)))
    }

    fn note_use(&self) {
        self.is_used.send_if_modified(|is_used| !std::mem::replace(is_used, true));
    }

    /// Opens a connection once the tunnel leads to this VM. Returns none if the VM has no gateway.
    pub(super) async fn connect(
        self: &Arc<Self>,
        upstream: Upstream,
        client: SocketAddr,
        guest_port: NonZeroU16,
    ) -> Option<Connection> {
        self.note_use();
        let is_known =
            |way: &Option<Way>| matches!(way, Some(Way::Tunnel(to) | Way::Plain(to)) if *to == upstream);
        let way = *self.way.subscribe().wait_for(is_known).await.ok()?;
        let open = |state: &mut State| {
            state.asked = Some(Instant::now());
            state.entry.open(client, guest_port.get())
        };
        matches!(way, Some(Way::Tunnel(_)))
            .then(|| Connection { shared: self.clone(), number: self.change(open) })
    }

    /// Passes the datagrams of a port to the guest, and lets its replies leave from there.
    pub(crate) async fn serve_datagrams(self: Arc<Self>, socket: DatagramSocket, guest_port: NonZeroU16) {
        let (socket, guest_port, mut buffer) = (Arc::new(socket), guest_port.get(), vec![0; u16::MAX.into()]);
        self.state.lock().sockets.insert(guest_port, Arc::downgrade(&socket));
        self.note_use();
        loop {
            match socket.receive(&mut buffer).await {
                Ok((bytes, client, local)) => {
                    self.change(|state| {
                        state.sent_datagram = Some(Instant::now());
                        state.entry.send_datagram(Peer { client, local, guest_port }, &buffer[..bytes]);
                    });
                    tokio::task::consume_budget().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot receive a datagram");
                    tokio::time::sleep(CLIENT_RETRY).await;
                }
            }
        }
    }

    /// Handles bytes from the tunnel. Returns whether a gateway serves it.
    pub(super) fn receive(&self, bytes: &[u8]) -> Result<bool, TunnelError> {
        self.change(|State { entry, clients, sockets, .. }| {
            entry.receive(bytes, |news| match news {
                News::Connection(number) => clients.remove(&number).into_iter().for_each(Waker::wake),
                News::Datagram(peer, data) => {
                    // A datagram may be lost.
                    let socket = sockets.get(&peer.guest_port).and_then(Weak::upgrade);
                    let _ = socket.map(|socket| socket.try_send(data, peer.client, peer.local));
                }
            })?;
            Ok(entry.is_attached())
        })
    }

    /// Appends the next messages for the tunnel.
    pub(super) fn poll_take(&self, context: &Context<'_>, out: &mut Vec<u8>) -> Poll<()> {
        let mut state = self.state.lock();
        state.entry.take(out, TUNNEL_BATCH_BYTES);
        if out.is_empty() {
            state.tunnel = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Resets all connections.
    pub(super) fn fail(&self) {
        self.change(|state| {
            state.entry.fail();
            state.clients.drain().for_each(|(_, waker)| waker.wake());
        });
    }
}

/// A connection to the guest that outlasts a change of primary. One task must both read and write it.
#[derive(Debug)]
pub(super) struct Connection {
    shared: Arc<SharedEntry>,
    number: u64,
}

/// The gateway has refused a connection.
#[derive(Debug, thiserror::Error)]
#[error("the service has reached its connection limit")]
pub(super) struct Full;

fn error(ending: Ending) -> io::Error {
    let (kind, why) = match ending {
        Ending::Lost => (io::ErrorKind::ConnectionAborted, "the connection cannot continue"),
        Ending::Full => return io::Error::new(io::ErrorKind::ConnectionAborted, Full),
        Ending::Refused => (io::ErrorKind::ConnectionRefused, "the guest has not accepted the connection"),
        _ => (io::ErrorKind::ConnectionReset, "the guest has closed the connection"),
    };
    io::Error::new(kind, why)
}

impl Connection {
    fn poll<T>(&self, context: &Context<'_>, work: impl FnOnce(&mut State) -> Option<T>) -> Poll<T> {
        self.shared.change(|state| {
            let done = work(state);
            if done.is_none() {
                state.clients.insert(self.number, context.waker().clone());
            }
            done.map_or(Poll::Pending, Poll::Ready)
        })
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(context, |state| match state.entry.read(self.number, buffer.initialize_unfilled()) {
            Received::Bytes(count) => {
                buffer.advance(count);
                Some(Ok(()))
            }
            Received::Pending => None,
            Received::End => Some(Ok(())),
            Received::Failed(ending) => Some(Err(error(ending))),
        })
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(context, |state| match state.entry.write(self.number, bytes) {
            Ok(0) if !bytes.is_empty() => None,
            written => {
                state.asked = Some(Instant::now());
                Some(written.map_err(error))
            }
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shared.with(|entry| entry.shut_down(self.number));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.change(|state| {
            state.clients.remove(&self.number);
            state.entry.close(self.number);
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// Such a connection once counted for as long as it was open, and let a minority take over.
    #[tokio::test]
    async fn an_idle_connection_is_not_a_waiting_client() {
        let shared = Arc::new(SharedEntry::default());
        let number = shared.with(|entry| entry.open("192.0.2.1:4000".parse().unwrap(), 25));
        let mut connection = Connection { shared: shared.clone(), number };
        connection.write_all(b"needs no reply").await.unwrap();
        assert!(shared.has_waiting());

        shared.change(|state| state.asked = state.asked.map(|at| at.checked_sub(CLIENT_HOLD).unwrap()));
        assert!(shared.with(|entry| entry.has_waiting()), "the guest has not answered");
        assert!(!shared.has_waiting());

        connection.write_all(b"request").await.unwrap();
        assert!(shared.has_waiting());
        drop(connection);
        assert!(!shared.has_waiting());
    }
}
