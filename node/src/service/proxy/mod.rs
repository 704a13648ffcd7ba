//! The client proxy. Every node accepts clients on the service's ports (`ingress`) and connects them to the node that
//! runs the VM, which passes them to the guest. On a shared port, the client's `opening` first chooses the service
//! (`by_name`).
//!
//! If the VM has a gateway, a node's connections (`entry`) share one tunnel (`uplink` to `tunnel`) and outlast the
//! primary. Otherwise each has a stream of its own, to the VM's forwarded port (`direct`).

mod by_name;
mod copies;
pub(super) mod direct;
mod entry;
pub(super) mod header;
mod ingress;
pub(super) mod opening;
mod socket;
#[cfg(test)]
mod tests;
mod tunnel;
pub(super) mod udp_socket;
mod uplink;
mod waiting;

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::by_name::{Routes, SharedPort, Undecided};
pub(super) use self::copies::Copies;
pub(crate) use self::direct::serve_forwarded;
pub(crate) use self::entry::SharedEntry;
pub(crate) use self::ingress::{ClientPort, Destination, Refusals, serve_clients};
pub(crate) use self::tunnel::serve_tunnel;
pub(crate) use self::udp_socket::DatagramSocket;
pub(crate) use self::uplink::Uplink;
pub(super) use self::waiting::WaitingClients;
use super::commit::Target;

const NO_PRIMARY: &str = "there is no primary";

/// A bidirectional byte stream.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Waits until clients are no longer held.
async fn released(target: &mut watch::Receiver<Target>, deadline: Instant) -> io::Result<Target> {
    match timeout_at(deadline, target.wait_for(|target| *target != Target::Hold)).await {
        Ok(Ok(chosen)) => Ok(chosen.clone()),
        // The driver has ended.
        Ok(Err(error)) => Err(io::Error::other(error)),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, NO_PRIMARY)),
    }
}

/// Waits until clients are sent elsewhere.
async fn changed(target: &mut watch::Receiver<Target>, chosen: &Target) -> io::Result<()> {
    target.wait_for(|target| target != chosen).await.map(drop).map_err(io::Error::other)
}
