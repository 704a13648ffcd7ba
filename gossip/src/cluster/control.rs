//! Dispatches inbound control traffic: probes, SWIM packets, roster exchanges, heartbeats and election requests.

use std::sync::Arc;

use quinn::{Connection, RecvStream, SendStream};
use sustain_mesh::membership::driver::health::HealthEvent;
use sustain_mesh::membership::driver::registry;
use sustain_mesh::net::frames;
use sustain_mesh::net::messages::send_message;
use sustain_mesh::net::peer_score::Violation;
use sustain_mesh::net::responder::{penalize_frame_error, read_any, respond};
use sustain_mesh::util::rate_limiter::RateLimiter;
use sustain_mesh::util::wall_ms;
use sustain_proto::wire::{AnyRequest, Call, Lane, Message, Reply, Request, Response};
use sustain_proto::{NodeId, ServiceName};
use tokio::time::timeout;

use crate::cluster::Layers;
use crate::cluster::restriction;
use crate::limits;

const FRAME_MAX: usize = Lane::Control.frame_bytes_max();

/// The reason for refusing a request about a service that the two nodes do not share.
pub(super) const UNSHARED: &str = "an earlier service of this name is still being purged";

/// The service that a control request is about.
#[must_use]
pub fn service_of(request: &Request) -> Option<&ServiceName> {
    match request {
        Request::Poll { service, .. }
        | Request::Claim { service, .. }
        | Request::Favour { service, .. }
        | Request::Move { service, .. }
        | Request::Forks { service }
        | Request::Mark { service }
        | Request::Copy { service, .. } => Some(service),
        _ => None,
    }
}

/// Serves an inbound control connection.
pub(crate) async fn serve(layers: &Arc<Layers>, peer: NodeId, connection: &Connection) {
    let now_ms = layers.net.now_ms();
    let mut messages = RateLimiter::new(limits::MESSAGES_AT_ONCE, limits::MESSAGES_PER_MINUTE, now_ms);
    let mut packets = RateLimiter::new(limits::PACKETS_AT_ONCE, limits::PACKETS_PER_MINUTE, now_ms);
    let may = |limiter: &mut RateLimiter| {
        let may = limiter.take(layers.net.now_ms());
        if !may {
            layers.net.misbehaved(peer, Violation::Flood);
        }
        may
    };
    loop {
        tokio::select! {
            stream = connection.accept_uni() => {
                let Ok(stream) = stream else { return };
                if !may(&mut messages) {
                    continue;
                }
                let (known, connection) = (layers.clone(), connection.clone());
                layers.net.tasks.spawn(async move { take_message(&known, peer, &connection, stream).await });
            }
            datagram = connection.read_datagram() => {
                let Ok(datagram) = datagram else { return };
                if !may(&mut packets) {
                    continue;
                }
                layers.membership.health_table.tell(HealthEvent::Datagram { from: peer, datagram });
            }
            streams = connection.accept_bi() => {
                let Ok((send, receive)) = streams else { return };
                if !may(&mut messages) {
                    continue;
                }
                let known = layers.clone();
                layers.net.tasks.spawn(async move { answer(&known, peer, send, receive).await });
            }
        }
    }
}

async fn take_message(layers: &Arc<Layers>, peer: NodeId, connection: &Connection, mut stream: RecvStream) {
    let read = frames::read::<Message>(&mut stream, FRAME_MAX);
    match timeout(limits::FRAME_TIMEOUT, read).await {
        Ok(Ok(Message::Probe { nonce })) => send_message(connection, &Message::ProbeReply { nonce }).await,
        // Valid replies arrive on the outbound connection that carried the probe.
        Ok(Ok(Message::ProbeReply { .. })) => {}
        Ok(Ok(Message::Roster { digest, is_reply, record })) => {
            registry::on_record(&layers.membership, peer, record).await;
            registry::on_digest(&layers.membership, peer, digest, is_reply).await;
        }
        Ok(Ok(_)) if restriction::of(layers, peer).is_some() => {}
        // A node may send heartbeats only for its own term.
        Ok(Ok(Message::Heartbeat(heartbeat))) if heartbeat.term.node != peer => {
            layers.net.misbehaved(peer, Violation::Impostor);
        }
        Ok(Ok(Message::Heartbeat(heartbeat))) if !layers.handler.shares(peer, &heartbeat.service) => {}
        Ok(Ok(message)) => layers.handler.message(peer, message),
        Ok(Err(error)) => {
            tracing::debug!(peer = %peer.short(), %error, "message rejected");
            penalize_frame_error(&layers.net, peer, &error);
        }
        Err(_) => tracing::debug!(peer = %peer.short(), "timed out reading a message"),
    }
    frames::take_end(&mut stream).await;
}

async fn answer(layers: &Layers, peer: NodeId, mut send: SendStream, mut receive: RecvStream) {
    let restricted = restriction::of(layers, peer);
    let is_restricted = restricted.is_some();
    let request =
        match (read_any(&layers.net, peer, Lane::Control, &mut send, &mut receive).await, restricted) {
            (Some(AnyRequest::Call(_, Call::Hosting(question))), Some(it)) if !it.is_public_witness() => {
                let reply = layers.handler.describe_host(question).await;
                return respond(Lane::Control, &mut send, &reply).await;
            }
            (Some(AnyRequest::Call(service, call)), Some(_)) => match restriction::vet_call(call) {
                Some(call) => Some(AnyRequest::Call(service, call)),
                None => {
                    let refusal = Reply::Refused(restriction::REFUSAL.to_owned());
                    return respond(Lane::Control, &mut send, &refusal).await;
                }
            },
            (request, _) => request,
        };
    let request = match request {
        Some(AnyRequest::Request(request)) => request,
        Some(AnyRequest::Call(_, Call::Arbitrate(report))) if report.term.node != peer => {
            return layers.net.misbehaved(peer, Violation::Impostor);
        }
        Some(AnyRequest::Call(service, _)) if !layers.handler.shares(peer, &service) => {
            return respond(Lane::Control, &mut send, &Reply::Busy(UNSHARED.to_owned())).await;
        }
        Some(AnyRequest::Definitions(request)) => {
            let response = layers.handler.definitions(peer, request).await;
            return respond(Lane::Control, &mut send, &response).await;
        }
        Some(AnyRequest::Call(_, Call::Describe)) => {
            let reply =
                Reply::Description { wall_ms: wall_ms(), version: env!("CARGO_PKG_VERSION").to_owned() };
            return respond(Lane::Control, &mut send, &reply).await;
        }
        Some(AnyRequest::Call(service, call)) => {
            let reply = layers.handler.call(peer, service, call).await;
            return respond(Lane::Control, &mut send, &reply).await;
        }
        _ => return,
    };
    let response = match request {
        request if is_restricted && !restriction::allows_request(&request) => {
            Response::refused(restriction::REFUSAL)
        }
        Request::Claim { term, .. } | Request::Favour { term, .. } if term.node != peer => {
            layers.net.misbehaved(peer, Violation::Impostor);
            Response::refused("the term belongs to another node")
        }
        Request::Roster { nonce, hashes } => layers.membership.registry.answer(nonce, hashes),
        request if service_of(&request).is_some_and(|service| !layers.handler.shares(peer, service)) => {
            Response::refused(UNSHARED)
        }
        request => layers.handler.control(peer, request).await,
    };
    respond(Lane::Control, &mut send, &response).await;
}
