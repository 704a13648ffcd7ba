//! Accepts inbound connections, authenticates them, and dispatches them by lane.

use std::sync::Arc;

use quinn::{Connection, Endpoint, Incoming};
use rustls::pki_types::CertificateDer;
use sustain_mesh::membership::driver::{copies, join_server};
use sustain_mesh::net::channel::Channel;
use sustain_mesh::net::congestion::Congestion;
use sustain_mesh::net::forward::{Grant, Purpose};
use sustain_mesh::net::inbound::InboundConnection;
use sustain_mesh::net::paths::Side;
use sustain_mesh::net::protocol::{Protocol, negotiated};
use sustain_mesh::net::{duplicates, forward, quic, tls};
use sustain_proto::NodeId;
use sustain_proto::wire::Lane;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::cluster::Layers;
use crate::cluster::control;
use crate::cluster::restriction;
use crate::cluster::serve;
use crate::limits;

/// Accepts connections until the cluster stops.
pub(crate) async fn run(layers: Arc<Layers>, endpoint: Endpoint) {
    let handshakes = Arc::new(Semaphore::new(limits::HANDSHAKES_MAX));
    for number in 0.. {
        let Some(incoming) = endpoint.accept().await else { return };
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            incoming.ignore();
            continue;
        };
        let under_way = limits::HANDSHAKES_MAX - handshakes.available_permits();
        let doubtful = under_way > limits::HANDSHAKES_UNVALIDATED_MAX && !incoming.remote_address_validated();
        if doubtful && incoming.may_retry() {
            // Fails only if `may_retry` is false.
            let _ = incoming.retry();
            continue;
        }
        let known = layers.clone();
        layers.net.tasks.spawn(async move { admit(&known, incoming, number, permit).await });
    }
}

async fn admit(layers: &Arc<Layers>, incoming: Incoming, number: u64, permit: OwnedSemaphorePermit) {
    let address = incoming.remote_address();
    let congestion = Arc::<Congestion>::default();
    let forward = Channel::of_forward(&incoming.orig_dst_cid());
    let config = quic::with_congestion(
        layers.net.links.server_config(),
        &layers.net.tuning,
        congestion.clone(),
        forward,
    );
    let connecting = match incoming.accept_with(config) {
        Ok(connecting) => connecting,
        Err(error) => {
            tracing::debug!(%address, %error, "inbound connection refused");
            return;
        }
    };
    let connection = match tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            tracing::debug!(%address, %error, "inbound connection refused");
            return;
        }
        Err(_) => {
            tracing::debug!(%address, "inbound handshake timed out");
            return;
        }
    };
    let (Some(peer), Some(negotiated)) = (caller(&connection), negotiated(&connection)) else {
        connection.close(quic::CLOSE_REFUSED, b"not in this cluster");
        return;
    };
    if negotiated == Protocol::Join {
        drop(permit);
        return join_server::serve(&layers.membership, peer, &connection).await;
    }
    if refuse(layers, peer, &connection) {
        return;
    }
    let Protocol::Lane(lane, version) = negotiated else {
        connection.close(quic::CLOSE_VERSION, layers.net.links.versions().to_text().as_bytes());
        return;
    };
    if duplicates::refuse(&layers.net, peer, &connection).await {
        return;
    }
    // The permit is held until here, so that it also bounds the connections that wait for the duplicate check.
    drop(permit);
    tracing::debug!(peer = %peer.short(), ?lane, version, "peer connected");
    let channel = if lane == Lane::Forward { forward } else { lane.into() };
    layers.net.inbound.replace(peer, channel, InboundConnection { number, connection: connection.clone() });
    // The peer may have been removed or banned just before this connection was registered.
    if refuse(layers, peer, &connection) {
        layers.net.inbound.remove(peer, channel, number);
        return;
    }
    if quic::yields(lane, address) {
        congestion.yield_to_others();
    }
    serve_lane(layers, peer, lane, &connection).await;
    layers.net.inbound.remove(peer, channel, number);
    layers.net.inspect_close(peer, &connection);
}

async fn serve_lane(layers: &Arc<Layers>, peer: NodeId, lane: Lane, connection: &Connection) {
    quic::admit(connection, lane);
    match lane {
        // A connection that was admitted after its successor must not replace that one's key.
        Lane::Control if connection.close_reason().is_some() => {}
        Lane::Control => {
            let _hop = layers.net.paths.authenticate(peer, Side::Server, connection);
            control::serve(layers, peer, connection).await;
        }
        Lane::Bulk => serve::serve(layers, peer, connection).await,
        Lane::Forward => serve_forward(layers, peer, connection).await,
    }
}

/// Serves an inbound forward connection.
async fn serve_forward(layers: &Arc<Layers>, peer: NodeId, connection: &Connection) {
    while let Ok(streams) = connection.accept_bi().await {
        let known = layers.clone();
        layers.net.tasks.spawn(async move {
            let Some((service, purpose, mut incoming)) = forward::receive(&known.net, peer, streams).await
            else {
                return;
            };
            let layers = known.clone();
            incoming.grant = Grant::new(move || restriction::of(&layers, peer).map(|it| it.ports));
            match purpose {
                Purpose::Input(_) if incoming.grant.ports().is_some() => {
                    incoming.refuse(restriction::REFUSAL).await
                }
                // A storage-only node passes entries along a log's route.
                Purpose::Log if restriction::is_witness(&known, peer) => {
                    incoming.refuse(restriction::REFUSAL).await
                }
                Purpose::Client(guest_port) => {
                    known.handler.connect(peer, service, guest_port, incoming).await
                }
                Purpose::Tunnel(id) => known.handler.tunnel(peer, service, id, incoming).await,
                Purpose::Input(part) => known.handler.input(peer, service, part, incoming).await,
                Purpose::Log if known.handler.shares(peer, &service) => {
                    known.handler.log(peer, service, incoming).await
                }
                Purpose::Log => incoming.refuse("this node has another service of that name").await,
            }
        });
    }
}

/// Closes the connection and returns true if the caller is not a member or is banned. TLS also accepts removed nodes,
/// and unknown nodes while an invitation is open.
fn refuse(layers: &Layers, peer: NodeId, connection: &Connection) -> bool {
    if !layers.net.peers.contains(&peer) {
        layers.membership.registry.log_removed_caller(peer);
        let (code, mut reason) = layers.membership.registry.refusal(peer);
        // A node that has been removed too is about to erase its own secrets.
        if code == quic::CLOSE_REMOVED && layers.membership.registry.removed(&layers.net.id).is_none() {
            reason.extend(copies::proofs(&layers.handler.secret_files(), layers.net.id, peer));
        }
        connection.close(code, &reason);
        return true;
    }
    if let Some(ban) = layers.net.ban_of(&peer) {
        connection.close(quic::CLOSE_BANNED, ban.violation.description().as_bytes());
        return true;
    }
    false
}

/// The authenticated id of the caller.
fn caller(connection: &Connection) -> Option<NodeId> {
    let identity = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    tls::node_of(identity.first()?)
}
