//! Clients (P23): every node accepts the service's port and forwards to the current server.
//!
//! ```text
//! accepted ─▶ held until there is a server ─▶ reached ─▶ bytes both ways ─▶ ended
//!                 ▲          ▲                  │            │ the server is lost, and had not answered
//!                 │          └── not reached ───┘            │
//!                 └──────────────────────────────────────────┘ what was said is said again
//! ```
//! Nothing of what a client says is sent before the server has taken the connection, so one that is not reached
//! can be tried again. When it may be said again to a successor is in `client.rs`.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::Cluster;
use sustain_proto::ServiceName;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::backend::connect_guest;
use super::replay::ReplayStream;
use super::socket::{self, ClientSocket};
use super::{Copies, NO_PRIMARY, Stream, WaitingClients, changed, released};
use crate::limits;
use crate::service::types::{NewestSnapshot, Target};

/// A port of a service, as its clients know it.
#[derive(Clone)]
pub(crate) struct ClientPort {
    pub(crate) service: ServiceName,
    /// Its number inside the guest.
    pub(crate) guest_port: NonZeroU16,
    pub(crate) cluster: Cluster,
    pub(crate) target: watch::Receiver<Target>,
    pub(crate) newest: watch::Receiver<Option<NewestSnapshot>>,
    pub(crate) copies: Arc<Copies>,
    /// Room for the clients of all ports of the service.
    pub(crate) places: Arc<Semaphore>,
    pub(crate) waiting: WaitingClients,
    /// How long a client waits for a server.
    pub(crate) hold: Duration,
    /// What clients are told that are turned away; without it the port is closed then.
    pub(crate) refusal: Option<Arc<str>>,
    /// Whether what a lost server did is joined into its successor's state when it comes back.
    pub(crate) is_merged: bool,
}

/// Accepts clients until cancelled.
pub(crate) async fn serve_clients(
    listener: TcpListener,
    port: ClientPort,
    tasks: TaskTracker,
    cancel: CancellationToken,
) {
    let service = &port.service;
    let mut listener = listener;
    socket::raise_backlog(&listener);
    loop {
        let accepted = tokio::select! {
            () = cancel.cancelled() => return,
            closed = closed(&port) => match closed.and_then(|()| listener.local_addr()) {
                Ok(address) => {
                    drop(listener);
                    listener = tokio::select! {
                        () = cancel.cancelled() => return,
                        opened = open_again(address, &port) => opened,
                    };
                    socket::raise_backlog(&listener);
                    continue;
                }
                Err(_) => return,
            },
            accepted = accept(&listener, &port.places) => accepted,
        };
        let (stream, place) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, mostly: others' connections must end first.
                tracing::warn!(%service, %error, "cannot accept a client");
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (port, cancel) = (port.clone(), cancel.clone());
        tasks.spawn(async move {
            let client = ClientSocket::new(&stream, limits::CLIENT_LINGER);
            tokio::select! {
                () = cancel.cancelled() => {}
                () = socket::failed(&stream) => tracing::debug!(service = %port.service, "a client disconnected"),
                result = serve_client(client, port.target.clone(), port.newest.clone(), port.hold, &port) => {
                    if let Err(error) = result {
                        tracing::debug!(service = %port.service, %error, "a client's connection ended");
                    }
                }
            }
            drop(place);
        });
    }
}

/// Returns when the port is to be closed.
async fn closed(port: &ClientPort) -> io::Result<()> {
    if port.refusal.is_some() {
        return std::future::pending().await;
    }
    port.target.clone().wait_for(|target| *target == Target::Refuse).await.map(drop).map_err(io::Error::other)
}

/// Waits until clients are let in again.
async fn open_again(address: SocketAddr, port: &ClientPort) -> TcpListener {
    // It fails where the service's task has ended, and the node with it.
    let _ = port.target.clone().wait_for(|target| *target != Target::Refuse).await;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => tracing::error!(service = %port.service, %address, %error, "cannot listen again"),
        }
        sleep(limits::CLIENT_DOUBT).await;
    }
}

async fn accept(
    listener: &TcpListener,
    places: &Arc<Semaphore>,
) -> io::Result<(TcpStream, tokio::sync::OwnedSemaphorePermit)> {
    let place = places.clone().acquire_owned().await.map_err(io::Error::other)?;
    let (client, _) = listener.accept().await?;
    socket::configure(&client)?;
    Ok((client, place))
}

/// How a server is reached.
pub(super) trait Connector: Sync {
    /// A connection that the server has taken.
    fn reach(&self, server: &Target) -> impl Future<Output = io::Result<Box<dyn Stream>>> + Send;

    /// What clients are told that are turned away.
    fn refusal(&self) -> &[u8] {
        &[]
    }

    /// Whether what a lost server did is joined into its successor's state when it comes back.
    fn is_merged(&self) -> bool {
        false
    }

    /// Counts the clients that wait for a primary.
    fn waiting(&self) -> WaitingClients {
        WaitingClients::default()
    }
}

impl Connector for ClientPort {
    async fn reach(&self, server: &Target) -> io::Result<Box<dyn Stream>> {
        match server {
            Target::Hold | Target::Refuse => Err(io::Error::new(io::ErrorKind::NotFound, NO_PRIMARY)),
            Target::Local(_, ports) => connect_guest(ports, self.guest_port).await,
            Target::Remote(upstream) => {
                let connect = |node| self.cluster.forward(node, self.service.clone(), self.guest_port);
                let stream = self.copies.reach(upstream.term.node, connect).await;
                Ok(Box::new(stream.map_err(io::Error::other)?))
            }
        }
    }

    fn refusal(&self) -> &[u8] {
        self.refusal.as_deref().unwrap_or_default().as_bytes()
    }

    fn is_merged(&self) -> bool {
        self.is_merged
    }

    fn waiting(&self) -> WaitingClients {
        self.waiting.clone()
    }
}

/// Connects a client to one server after the other until one answers it, or it has been held too long. What a
/// server that is lost had begun to say cannot be continued by another: the connection ends with it.
pub(super) async fn serve_client(
    client: impl Stream,
    mut target: watch::Receiver<Target>,
    newest: watch::Receiver<Option<NewestSnapshot>>,
    hold: Duration,
    way: &impl Connector,
) -> io::Result<()> {
    let lost = || io::Error::new(io::ErrorKind::ConnectionAborted, "the primary has changed");
    let mut client = ReplayStream::new(client, newest, way.is_merged());
    let mut deadline = Instant::now() + hold;
    loop {
        let waiting = way.waiting().enter();
        let chosen = released(&mut target, deadline).await?;
        if chosen == Target::Refuse {
            client.write_all(way.refusal()).await?;
            return client.shutdown().await;
        }
        let upstream = chosen.upstream().ok_or_else(lost)?;
        if !client.turn_to(upstream) {
            return Err(lost());
        }
        let Some(mut server) = reach(&mut target, &chosen, deadline, way).await? else { continue };
        drop(waiting);
        tokio::select! {
            changed = changed(&mut target, &chosen) => changed?,
            result = copy_bidirectional(&mut client, &mut server) => match result {
                Ok(_) => return Ok(()),
                // It may be the first sign that the server is lost.
                Err(error) if client.is_repeatable() => {
                    let news = timeout(limits::CLIENT_DOUBT, changed(&mut target, &chosen)).await;
                    news.map_err(|_| error)??;
                }
                Err(error) => return Err(error),
            }
        }
        if !client.is_repeatable() {
            return Err(lost());
        }
        deadline = Instant::now() + hold;
    }
}

/// Reaches a server, trying again until the deadline; none if clients are sent elsewhere meanwhile.
async fn reach(
    target: &mut watch::Receiver<Target>,
    chosen: &Target,
    deadline: Instant,
    way: &impl Connector,
) -> io::Result<Option<Box<dyn Stream>>> {
    let mut reason = io::Error::from(io::ErrorKind::TimedOut);
    let trying = async {
        loop {
            match way.reach(chosen).await {
                Ok(server) => return server,
                Err(error) => reason = error,
            }
            sleep(limits::CLIENT_RETRY).await;
        }
    };
    tokio::select! {
        changed = changed(target, chosen) => changed.map(|()| None),
        tried = timeout_at(deadline, trying) => match tried {
            Ok(server) => Ok(Some(server)),
            Err(_) => Err(reason),
        },
    }
}
