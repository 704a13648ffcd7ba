//! Carries a probe to its service, and finds out whether the service has answered at all.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sustain_base::error_chain;
use sustain_gossip::Cluster;
use sustain_proto::{NodeId, ServiceName};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::io::InspectReader;

use super::request::{ProbeError, Request};
use crate::service::command::ProbeFailure;
use crate::service::proxy::direct::connect_with_priority;

/// The probed port of a service.
pub(super) enum Destination {
    Local(SocketAddr),
    Remote { cluster: Cluster, node: NodeId, service: ServiceName, guest_port: NonZeroU16 },
}

pub(super) async fn probe_directly(
    address: SocketAddr,
    request: Request,
    timeout: Duration,
) -> Result<(), ProbeFailure> {
    request.send(address, timeout).await.map_err(|error| ProbeFailure {
        why: error_chain(&error),
        is_answer: matches!(error, ProbeError::Wrong { .. }),
    })
}

/// Probes through a loopback port of its own. On the clients' port a probe would count as a client.
pub(super) async fn probe_through_relay(
    destination: Destination,
    request: Request,
    timeout: Duration,
) -> Result<(), ProbeFailure> {
    let has_answered = Arc::<AtomicBool>::default();
    let probe = async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        tokio::select! {
            outcome = request.send(address, timeout) => outcome,
            failure = relay(listener, destination, &has_answered) => Ok(failure?),
        }
    };
    probe.await.map_err(|error: ProbeError| ProbeFailure {
        why: error_chain(&error),
        is_answer: has_answered.load(Ordering::SeqCst),
    })
}

/// Passes connections to the destination, and returns only if that fails.
async fn relay(
    listener: TcpListener,
    destination: Destination,
    has_answered: &Arc<AtomicBool>,
) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (probe, _) = listener.accept().await?;
        match &destination {
            Destination::Local(address) => {
                connections.spawn(carry(probe, connect_with_priority(*address).await?, has_answered.clone()));
            }
            Destination::Remote { cluster, node, service, guest_port } => {
                let remote = cluster.forward_probe(*node, service.clone(), *guest_port).await;
                connections.spawn(carry(probe, remote.map_err(io::Error::other)?, has_answered.clone()));
            }
        }
    }
}

async fn carry(
    mut probe: TcpStream,
    service: impl AsyncRead + AsyncWrite + Unpin,
    has_answered: Arc<AtomicBool>,
) {
    let mut service = InspectReader::new(service, |bytes| {
        has_answered.fetch_or(!bytes.is_empty(), Ordering::SeqCst);
    });
    // The probe notices any failure by itself.
    let _ = copy_bidirectional(&mut probe, &mut service).await;
}
