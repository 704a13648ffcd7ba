//! The proxy's side on the node that a client connects to: accepts the client and forwards it to the current primary.
//!
//! A client is held until there is a primary. A connection through a gateway then follows the primary by itself. If
//! the VM has no gateway, the client gets a [`direct`] stream.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_gossip::Cluster;
use sustain_proto::ServiceName;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::direct::{self, Ending, ReplayStream};
use super::entry::Full;
use super::header::proxy_header;
use super::opening::{Opening, Refusal};
use super::socket::{self, ClientSocket};
use super::{Copies, NO_PRIMARY, SharedEntry, SharedPort, Stream, WaitingClients, changed, released};
use crate::limits;
use crate::service::commit::{NewestSnapshot, Target};

/// A port on which this node accepts a service's clients.
pub(crate) struct ClientPort {
    pub(crate) service: ServiceName,
    /// The port's number inside the guest.
    pub(crate) guest_port: NonZeroU16,
    pub(crate) cluster: Cluster,
    pub(crate) target: watch::Receiver<Target>,
    pub(crate) newest: watch::Receiver<Option<NewestSnapshot>>,
    pub(crate) copies: Arc<Copies>,
    /// None unless the service runs in a VM.
    pub(crate) entry: Option<Arc<SharedEntry>>,
    /// Whether a connection begins with a PROXY header.
    pub(crate) has_header: bool,
    /// The client limit, shared by all ports of the service.
    pub(crate) slots: Arc<Semaphore>,
    pub(crate) waiting: WaitingClients,
    /// How long a client waits for a primary.
    pub(crate) hold: Duration,
    /// The text sent to refused clients. Without one, the port is closed while clients are refused.
    pub(crate) refusal: Option<Arc<str>>,
    /// Whether the service merges a lost primary's branch when that node returns.
    pub(crate) is_merged: bool,
    pub(crate) refusals: Refusals,
    pub(crate) tasks: TaskTracker,
    /// Ends the clients' connections.
    pub(crate) cancel: CancellationToken,
}

impl ClientPort {
    /// Serves a client in the background, or resets it at the connection limit. A client of a shared port comes with
    /// the opening that has been read from it.
    pub(super) fn admit(self: &Arc<Self>, stream: TcpStream, address: SocketAddr, opening: Option<Opening>) {
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            self.refusals.report(&self.service);
            socket::reset(&stream);
            return;
        };
        let refusal = opening.as_ref().map(|opening| opening.response(Refusal::Unavailable));
        let visit = Visit { port: self.clone(), address, refusal };
        self.tasks.spawn(serve(stream, opening.map(Opening::into_bytes).unwrap_or_default(), visit, slot));
    }
}

/// Where the clients of a listener go.
pub(crate) enum Destination {
    Service(Arc<ClientPort>),
    ByName(SharedPort),
}

/// Accepts clients until cancelled.
pub(crate) async fn serve_clients(
    listener: TcpListener,
    destination: Destination,
    cancel: CancellationToken,
) {
    // An error means that the service's driver has ended.
    let _ = cancel.run_until_cancelled(accept_clients(listener, &destination)).await;
}

async fn accept_clients(mut listener: TcpListener, destination: &Destination) -> io::Result<()> {
    let listen = listener.local_addr()?;
    socket::raise_backlog(&listener);
    loop {
        let accepted = tokio::select! {
            refusing = closed(destination) => {
                drop(listener);
                listener = reopen(listen, refusing?).await;
                socket::raise_backlog(&listener);
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, address)) => match destination {
                Destination::Service(port) => port.admit(stream, address, None),
                Destination::ByName(port) => port.admit(stream, address).await,
            },
            Err(error) => {
                // Usually out of file descriptors: other connections must end first.
                tracing::warn!(%listen, %error, "cannot accept a client");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// When a port last logged that it refuses clients at the connection limit.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<Option<Instant>>);

impl Refusals {
    fn report(&self, service: &ServiceName) {
        let mut logged = self.0.lock();
        if logged.is_none_or(|at| at.elapsed() >= limits::REFUSALS_LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(%service, "refusing clients at the connection limit; see max-connections");
        }
    }
}

async fn serve(stream: TcpStream, opening: Vec<u8>, visit: Visit, _slot: OwnedSemaphorePermit) {
    let port = &visit.port;
    let service = &port.service;
    let served = async {
        socket::configure(&stream)?;
        let mut client = ClientSocket::new(&stream, limits::CLIENT_LINGER);
        if port.has_header {
            client.header = proxy_header(visit.address, stream.local_addr()?);
        }
        client.header.extend(opening);
        let result = serve_client(client, port.target.clone(), port.newest.clone(), port.hold, &visit).await;
        if result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::ConnectionAborted) {
            // The connection ends whether or not the client takes the rest.
            let _ = socket::flush(&stream).await;
        }
        if result.is_ok() && visit.refusal.is_some() {
            socket::discard_input(&stream).await;
        }
        result
    };
    tokio::select! {
        () = port.cancel.cancelled() => socket::reset(&stream),
        () = socket::failed(&stream) => tracing::debug!(%service, "a client disconnected"),
        result = served => if let Err(error) = result {
            tracing::debug!(%service, %error, "a client's connection ended");
            if error.get_ref().is_some_and(|cause| cause.is::<Full>()) {
                port.refusals.report(service);
            }
            if error.kind() == io::ErrorKind::ConnectionAborted {
                socket::reset(&stream);
            }
        }
    }
}

/// Waits until the listener must be closed, and returns the port that refuses clients. A shared port stays open.
async fn closed(destination: &Destination) -> io::Result<&ClientPort> {
    match destination {
        Destination::Service(port) if port.refusal.is_none() => {
            port.target
                .clone()
                .wait_for(|target| *target == Target::Refuse)
                .await
                .map_err(io::Error::other)?;
            Ok(port)
        }
        _ => std::future::pending().await,
    }
}

/// Waits until clients are admitted again, and reopens the port.
async fn reopen(address: SocketAddr, port: &ClientPort) -> TcpListener {
    // Fails only if the driver has ended, and the node with it.
    let _ = port.target.clone().wait_for(|target| *target != Target::Refuse).await;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => tracing::error!(service = %port.service, %address, %error, "cannot listen again"),
        }
        sleep(limits::CLIENT_DOUBT).await;
    }
}

/// One client of a port.
struct Visit {
    port: Arc<ClientPort>,
    address: SocketAddr,
    /// On a shared port, the refusal in the client's protocol.
    refusal: Option<Vec<u8>>,
}

/// Connects to a target. Tests substitute in-memory servers.
pub(super) trait Connector: Sync {
    /// Returns a connection that the target has accepted.
    fn reach(&self, upstream: &Target) -> impl Future<Output = io::Result<Box<dyn Stream>>> + Send;

    /// Returns a connection that outlasts the target, or none if the target has no gateway.
    fn enter(&self, _target: &Target) -> impl Future<Output = Option<Box<dyn Stream>>> + Send {
        async { None }
    }

    /// The text sent to refused clients.
    fn refusal(&self) -> &[u8] {
        &[]
    }

    /// Whether the service merges a lost primary's branch when that node returns.
    fn is_merged(&self) -> bool {
        false
    }

    /// Counts the clients that wait for a primary.
    fn waiting(&self) -> WaitingClients {
        WaitingClients::default()
    }
}

impl Connector for Visit {
    async fn reach(&self, upstream: &Target) -> io::Result<Box<dyn Stream>> {
        let ClientPort { cluster, service, guest_port, copies, .. } = &*self.port;
        match upstream {
            Target::Hold | Target::Refuse => Err(io::Error::new(io::ErrorKind::NotFound, NO_PRIMARY)),
            Target::Local(_, ports) => direct::connect_guest(ports, *guest_port).await,
            Target::Remote(upstream) => {
                let connect = |node| cluster.forward_from(node, service.clone(), *guest_port, self.address);
                Ok(Box::new(copies.reach(upstream.term.node, connect).await.map_err(io::Error::other)?))
            }
        }
    }

    async fn enter(&self, target: &Target) -> Option<Box<dyn Stream>> {
        let (port, upstream) = (&self.port, target.upstream()?);
        // Clients are spread over the copies on other nodes, to which there are no tunnels.
        let has_copies = || upstream.is_copy() || !port.copies.remote(std::time::Instant::now()).is_empty();
        let entry = port.entry.as_ref().filter(|_| !(matches!(target, Target::Remote(_)) && has_copies()))?;
        Some(Box::new(entry.connect(upstream, self.address, port.guest_port).await?))
    }

    fn refusal(&self) -> &[u8] {
        match &self.refusal {
            Some(response) => response,
            None => self.port.refusal.as_deref().unwrap_or_default().as_bytes(),
        }
    }

    fn is_merged(&self) -> bool {
        self.port.is_merged
    }

    fn waiting(&self) -> WaitingClients {
        self.port.waiting.clone()
    }
}

/// Connects a client to successive primaries until one answers or the hold time expires. Without a gateway,
/// an answered connection ends with its primary.
pub(super) async fn serve_client(
    client: impl Stream,
    mut target: watch::Receiver<Target>,
    newest: watch::Receiver<Option<NewestSnapshot>>,
    hold: Duration,
    connector: &impl Connector,
) -> io::Result<()> {
    let lost = || io::Error::new(io::ErrorKind::ConnectionAborted, "the primary has changed");
    let mut client = ReplayStream::new(client, newest, connector.is_merged());
    let mut deadline = Instant::now() + hold;
    loop {
        let waiting = connector.waiting().enter();
        let chosen = match released(&mut target, deadline).await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                deadline = connector.waiting().extension(hold).ok_or(error)?;
                continue;
            }
            chosen => chosen?,
        };
        if chosen == Target::Refuse {
            client.write_all(connector.refusal()).await?;
            return client.shutdown().await;
        }
        let upstream = chosen.upstream().ok_or_else(lost)?;
        if !client.switch_to(upstream) {
            return Err(lost());
        }
        let entered = tokio::select! {
            changed = changed(&mut target, &chosen) => changed.map(|()| None)?,
            entered = timeout_at(deadline, connector.enter(&chosen)) => match entered {
                Ok(entered) => Some(entered),
                Err(elapsed) => {
                    deadline = connector.waiting().extension(hold).ok_or(elapsed)?;
                    None
                }
            },
        };
        let Some(entered) = entered else { continue };
        if let Some(mut guest) = entered {
            drop(waiting);
            client.answered();
            return copy_bidirectional(&mut client, &mut guest).await.map(drop);
        }
        let reached = direct::reach(&mut target, &chosen, deadline, || connector.reach(&chosen)).await?;
        let Some(upstream) = reached else { continue };
        drop(waiting);
        match direct::relay(&mut client, upstream, &mut target, &chosen).await? {
            Ending::Closed => return Ok(()),
            Ending::Lost => return Err(lost()),
            Ending::Replayable => deadline = Instant::now() + hold,
        }
    }
}
