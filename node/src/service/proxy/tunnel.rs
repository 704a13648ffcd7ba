//! The primary's end of a tunnel: passes an entry node's messages to the VM's gateway, and the gateway's through the
//! output gate.

use std::future::poll_fn;
use std::io;

use sustain_gateway::{GuestPorts, goodbye};
use sustain_gossip::IncomingForward;
use sustain_proto::NodeId;
use sustain_vmdriver::{GatewayTunnel, restrict_tunnel};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{NO_PRIMARY, Stream, changed, released};
use crate::limits::{CLIENT_HOLD, TUNNEL_BATCH_BYTES};
use crate::service::commit::{OutputGate, Target};

/// The refusal after which an entry node forwards each connection by itself.
pub(super) const NO_GATEWAY: &str = "the service has no gateway";

/// Serves a peer's tunnel, if the VM runs here. The peer waits while there is no primary. `reach` returns the
/// ports to which the peer is currently restricted, if it is.
pub(crate) async fn serve_tunnel(
    mut target: watch::Receiver<Target>,
    from: NodeId,
    id: u64,
    incoming: IncomingForward,
    reach: impl Fn() -> Option<GuestPorts>,
) {
    let held = tokio::select! {
        () = incoming.gone() => return,
        held = released(&mut target, Instant::now() + CLIENT_HOLD) => held,
    };
    let Ok(chosen @ Target::Local(_, ports)) = &held else { return incoming.refuse(NO_PRIMARY).await };
    let Some(gateway) = ports.gateway() else { return incoming.refuse(NO_GATEWAY).await };
    let Some(tunnel) = gateway.attach(*from.as_bytes(), id) else { return incoming.refuse(NO_PRIMARY).await };
    if let Ok(stream) = incoming.accept().await {
        serve(stream, tunnel, ports.gate(), target, chosen, reach).await;
    }
}

/// Runs until the entry node leaves, or must attach anew.
pub(super) async fn serve(
    stream: impl Stream,
    tunnel: GatewayTunnel,
    gate: Option<&OutputGate>,
    target: watch::Receiver<Target>,
    chosen: &Target,
    reach: impl Fn() -> Option<GuestPorts>,
) {
    let (reader, mut writer) = tokio::io::split(stream);
    let (mut changes, mut admissions) = (target.clone(), target);
    let held = async {
        let _ = changed(&mut changes, chosen).await;
        tunnel.detach();
        std::future::pending().await
    };
    let sent = async {
        send(&mut writer, &tunnel, gate).await?;
        // While clients are held, the guest may be about to stay paused.
        let stamp = tokio::select! {
            biased;
            stamp = poll_fn(|context| tunnel.poll_frozen(context)) => stamp,
            _ = admissions.wait_for(|target| matches!(target, Target::Local(..))) => return Ok(()),
            // The entry node must learn that its new clients wait.
            () = sleep(CLIENT_HOLD) => return Ok(()),
        };
        writer.write_all(&goodbye(stamp)).await?;
        writer.shutdown().await
    };
    let result = tokio::select! {
        result = held => result,
        result = receive(reader, &tunnel, gate, reach) => result,
        result = sent => result,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a tunnel ended");
    }
}

async fn receive(
    mut reader: impl AsyncRead + Unpin,
    tunnel: &GatewayTunnel,
    gate: Option<&OutputGate>,
    reach: impl Fn() -> Option<GuestPorts>,
) -> io::Result<()> {
    let mut buffer = vec![0; TUNNEL_BATCH_BYTES];
    loop {
        let count = reader.read(&mut buffer).await?;
        if let Some(ports) = reach() {
            restrict_tunnel(tunnel, ports);
        }
        match tunnel.receive(&buffer[..count]) {
            _ if count == 0 => return Ok(()),
            Ok(()) => gate.into_iter().for_each(OutputGate::note_activity),
            Err(sustain_gateway::TunnelError::Detached) => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
}

/// Returns when the tunnel is detached, between two messages.
async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    tunnel: &GatewayTunnel,
    gate: Option<&OutputGate>,
) -> io::Result<()> {
    let mut out = Vec::new();
    loop {
        poll_fn(|context| tunnel.poll_due(context)).await;
        let mut take = || tunnel.take(&mut out, TUNNEL_BATCH_BYTES).ok();
        let taken = match gate {
            // The gate stays closed for a guest's last snapshot.
            Some(gate) => tokio::select! {
                biased;
                taken = gate.pass(take) => taken,
                () = poll_fn(|context| tunnel.poll_detached(context)) => None,
            },
            None => take(),
        };
        if taken.is_none() {
            return Ok(());
        }
        writer.write_all(&out).await?;
        out.clear();
    }
}
