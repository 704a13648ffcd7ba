//! Dispatches inbound bulk traffic to the transfer and replication layers.

use std::sync::Arc;

use quinn::{Connection, RecvStream, SendStream};
use sustain_mesh::net::congestion::expedite;
use sustain_mesh::net::responder::{read_any, respond};
use sustain_proto::wire::{AnyRequest, Lane, Request, Response};
use sustain_proto::{NodeId, ServiceName};

use crate::cluster::Layers;
use crate::cluster::restriction;
use crate::replication::driver::{self, messages};
use crate::transfer::{queries, serve};

/// Serves an inbound bulk connection.
pub(crate) async fn serve(layers: &Arc<Layers>, peer: NodeId, connection: &Connection) {
    loop {
        tokio::select! {
            streams = connection.accept_bi() => {
                let Ok((send, receive)) = streams else { return };
                let known = layers.clone();
                let connection = connection.clone();
                layers.net.tasks.spawn(async move { answer(&known, peer, &connection, send, receive).await });
            }
            stream = connection.accept_uni() => {
                let Ok(stream) = stream else { return };
                if restriction::is_witness(layers, peer) {
                    continue;
                }
                let handler = layers.handler.clone();
                let protects = move |service: &ServiceName| handler.protects(peer, service);
                layers.net.tasks.spawn(messages::take(layers.replication.clone(), peer, stream, protects));
            }
        }
    }
}

async fn answer(
    layers: &Arc<Layers>,
    peer: NodeId,
    connection: &Connection,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let request = read_any(&layers.net, peer, Lane::Bulk, &mut send, &mut receive).await;
    let Some(AnyRequest::Request(request)) = request else { return };
    if restriction::is_witness(layers, peer) && !restriction::allows_request(&request) {
        return respond(Lane::Bulk, &mut send, &Response::refused(restriction::REFUSAL)).await;
    }
    // The semaphore is never closed.
    let Ok(_permit) = layers.transfers.bulk_served.acquire().await else { return };
    let response = match request {
        Request::GetPack { id, offset, bytes } => {
            // A guest's read waits for this range, or a voter that cannot shorten its log without it.
            expedite(connection, bytes);
            let part = offset..offset.saturating_add(bytes);
            return serve::get_pack(&layers.transfers, peer, id, part, &mut send).await;
        }
        Request::Ask(ask) => return driver::serve_ask(&layers.replication, peer, ask, &mut send).await,
        Request::GetGroups { pieces } => {
            return serve::get_groups(&layers.transfers, peer, pieces, &mut send).await;
        }
        Request::GetRanges { ranges } => {
            return serve::get_ranges(&layers.transfers, peer, ranges, &mut send).await;
        }
        request => {
            let store = layers.transfers.store.clone();
            let answered = layers.net.tasks.blocking(move || queries::answer(&store, request)).await;
            answered.unwrap_or_else(|_| Response::refused("the store operation was interrupted"))
        }
    };
    if let Response::Refused { reason } = &response {
        tracing::debug!(peer = %peer.short(), reason, "request refused");
    }
    respond(Lane::Bulk, &mut send, &response).await;
}
