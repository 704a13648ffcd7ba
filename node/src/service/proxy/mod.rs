//! The client proxy. Every node accepts clients on the service's ports (`ingress`) and connects them to the node that
//! runs the VM, which passes them to the guest (`backend`).

mod backend;
mod copies;
pub(super) mod dial;
#[allow(dead_code)]
pub(super) mod header;
mod ingress;
mod replay;
mod socket;
#[cfg(test)]
mod tests;
#[allow(dead_code)]
pub(super) mod udp_socket;
mod waiting;

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::backend::serve_forwarded;
pub(super) use self::copies::Copies;
pub(crate) use self::ingress::{ClientPort, serve_clients};
pub(super) use self::waiting::WaitingClients;
use super::types::Target;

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
