//! Connects to a guest's port on this host without overflowing its listen backlog.
//!
//! QEMU's user network listens with a backlog of 1. When that is full the kernel drops the SYN and retransmits it
//! after a second or more, for all waiting clients at once. Concurrent handshakes can also leave a connection
//! established on the caller's side only. So connections to one port are made one at a time, in order of arrival,
//! and a dropped attempt is repeated within milliseconds.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::limits;

/// The callers that wait for one port.
#[derive(Default)]
struct Queue {
    /// Clients wait here first, so that at most one of them is ahead of a health probe.
    clients: tokio::sync::Mutex<()>,
    handshake: tokio::sync::Mutex<()>,
}

/// The ports that have callers waiting. Process-wide, because a listening address belongs to the host.
static QUEUES: Mutex<BTreeMap<SocketAddr, Weak<Queue>>> = Mutex::new(BTreeMap::new());

fn queue_of(address: SocketAddr) -> Arc<Queue> {
    let mut queues = QUEUES.lock();
    queues.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::default();
        queues.insert(address, Arc::downgrade(&queue));
        queue
    })
}

/// Connects for a client. The caller limits the time spent in the queue.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let queue = queue_of(address);
    let _first = queue.clients.lock().await;
    timeout(limits::CLIENT_CONNECT, connect_with_priority(address)).await?
}

/// Connects ahead of the waiting clients, so that a burst of them fails no health probe. The caller limits the time.
pub(crate) async fn connect_with_priority(address: SocketAddr) -> io::Result<TcpStream> {
    let queue = queue_of(address);
    let _turn = queue.handshake.lock().await;
    let started = Instant::now();
    loop {
        // Backs off while the port accepts nothing.
        let wait = (started.elapsed() / 4).clamp(limits::GUEST_CONNECT_RETRY, limits::CLIENT_RETRY);
        if let Some(stream) = attempt(address, wait).await? {
            return Ok(stream);
        }
    }
}

/// Returns none if the handshake has not completed after `wait`.
async fn attempt(address: SocketAddr, wait: Duration) -> io::Result<Option<TcpStream>> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_recv_buffer_size(limits::CLIENT_BUFFER_BYTES as usize)?;
    socket.set_send_buffer_size(limits::CLIENT_BUFFER_BYTES as usize)?;
    socket.set_tcp_mss(limits::GUEST_SEGMENT_BYTES)?;
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => return Err(error),
        _ => {}
    }
    let stream = TcpStream::from_std(socket.into())?;
    // The socket's state decides, not the timer: a busy runtime must not discard an established connection.
    if stream.peer_addr().is_err() {
        timeout(wait, stream.writable()).await.unwrap_or(Ok(()))?;
    }
    match stream.take_error()? {
        Some(error) => Err(error),
        None => Ok(stream.peer_addr().is_ok().then_some(stream)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;
    use tokio::task::JoinSet;

    use super::*;

    fn bound() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn a_burst_passes_a_backlog_of_one_and_a_probe_overtakes_it() {
        let (socket, address) = bound();
        let listener = socket.listen(1).unwrap();
        let mut callers = JoinSet::new();
        for _ in 0..300 {
            callers.spawn(async move { connect(address).await.unwrap().read_u32().await.unwrap() });
        }
        callers.spawn(async move {
            let position = connect_with_priority(address).await.unwrap().read_u32().await.unwrap();
            assert!(position < 100, "the probe was connection {position}");
            position
        });
        let mut server = JoinSet::new();
        server.spawn(async move {
            for position in 0..u32::MAX {
                listener.accept().await.unwrap().0.write_u32(position).await.unwrap();
            }
        });
        assert_eq!(timeout(limits::CLIENT_HOLD, callers.join_all()).await.unwrap().len(), 301);
    }

    #[tokio::test]
    async fn a_closed_port_is_reported_as_refused() {
        let (_socket, address) = bound();
        assert_eq!(connect(address).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
