//! The proxy's side on the node that runs the VM: connects local and forwarded clients to the guest.

use std::io;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::sync::Arc;

use sustain_gossip::IncomingForward;
use tokio::io::copy_bidirectional;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::dial;
use crate::limits;
use crate::service::commit::{Ports, Target};
use crate::service::proxy::socket::ServerSocket;
use crate::service::proxy::{NO_PRIMARY, SharedEntry, Stream, changed, released};

/// Connects a client to a forwarded port of the VM on this node.
pub(in crate::service::proxy) async fn connect_guest(
    ports: &Ports,
    guest_port: NonZeroU16,
) -> io::Result<Box<dyn Stream>> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, "the VM has no such port");
    let address = ports.address(guest_port).ok_or_else(missing)?;
    let guest = ServerSocket::new(dial::connect(address).await?);
    Ok(match ports.gate() {
        Some(gate) => Box::new(gate.wrap(guest)),
        None => Box::new(guest),
    })
}

/// Serves a client that a peer forwards to this node, if the VM runs here. The client is held while there is no
/// primary, as during this node's own restore.
pub(crate) async fn serve_forwarded(
    mut target: watch::Receiver<Target>,
    entry: Arc<SharedEntry>,
    guest_port: NonZeroU16,
    incoming: IncomingForward,
) {
    let gone = incoming.gone();
    let held = tokio::select! {
        () = gone => return,
        held = released(&mut target, Instant::now() + limits::CLIENT_HOLD) => held,
    };
    let (chosen, upstream, ports) = match &held {
        Ok(chosen @ Target::Local(upstream, ports)) => (chosen, *upstream, ports),
        Ok(Target::Refuse) => return incoming.refuse("the service is not served now").await,
        Ok(_) => return incoming.refuse("the service does not run on this node").await,
        Err(_) => return incoming.refuse(NO_PRIMARY).await,
    };
    let ports = &if incoming.is_probe() { ports.ungated() } else { ports.clone() };
    // A plain `Connect` does not tell the address.
    let address = incoming.address().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
    let connect = async {
        if ports.gateway().is_some()
            && let Some(connection) = entry.connect(upstream, address, guest_port).await
        {
            return Ok(Box::new(connection) as _);
        }
        connect_guest(ports, guest_port).await
    };
    let result = tokio::select! {
        _ = changed(&mut target, chosen) => return,
        result = accept_forwarded(incoming, connect) => result,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a forwarded connection ended");
    }
}

async fn accept_forwarded(
    incoming: IncomingForward,
    connect: impl Future<Output = io::Result<Box<dyn Stream>>>,
) -> io::Result<()> {
    let connected = tokio::select! {
        () = incoming.gone() => return Err(io::ErrorKind::ConnectionAborted.into()),
        connected = connect => connected,
    };
    let mut guest = match connected {
        Ok(guest) => guest,
        Err(error) => {
            let reason = match error.kind() {
                io::ErrorKind::NotFound => "the service has no such port on this node",
                _ => "the service's VM accepts no connections",
            };
            incoming.refuse(reason).await;
            return Err(error);
        }
    };
    let mut peer = incoming.accept().await.map_err(io::Error::other)?;
    let aborted = peer.aborted();
    let drained = async {
        aborted.await;
        sleep(limits::CLIENT_DRAIN).await;
    };
    tokio::select! {
        () = drained => Err(io::ErrorKind::ConnectionAborted.into()),
        result = copy_bidirectional(&mut peer, &mut guest) => result.map(drop),
    }
}
