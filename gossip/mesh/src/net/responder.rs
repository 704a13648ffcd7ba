//! The responding side of a request.

use quinn::{RecvStream, SendStream};
use serde::Serialize;
use sustain_proto::NodeId;
use sustain_proto::wire::{AnyRequest, Lane, Response};
use tokio::time::timeout;

use crate::limits;
use crate::net::Net;
use crate::net::frames::{self, StreamError};
use crate::net::peer_score::Violation;

/// Reads a request or a call, and refuses it if it does not belong on this lane.
pub async fn read_any(
    net: &Net,
    peer: NodeId,
    lane: Lane,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Option<AnyRequest> {
    let bytes_max = lane.frame_bytes_max();
    let read = async {
        let body = frames::read_body(receive, bytes_max).await?;
        // Only a forwarded client's bytes follow a request.
        if lane != Lane::Forward {
            frames::take_end(receive).await;
        }
        Ok(AnyRequest::decode(&body, bytes_max)?)
    };
    let refusal = match timeout(limits::FRAME_TIMEOUT, read).await {
        Ok(Ok(request)) if request.lane() != lane => {
            net.misbehaved(peer, Violation::Lane);
            let name = match &request {
                AnyRequest::Request(request) => crate::net::exchange::name(request),
                _ => "the call",
            };
            format!("{name} does not belong on the {lane:?} lane")
        }
        Ok(Ok(AnyRequest::Request(request))) => match request.check() {
            Ok(()) => return Some(request.into()),
            Err(error) => {
                net.misbehaved(peer, Violation::Limit);
                error.to_string()
            }
        },
        Ok(Ok(call)) => return Some(call),
        Ok(Err(error)) => {
            penalize_frame_error(net, peer, &error);
            error.to_string()
        }
        Err(_) => "timed out reading the request".to_owned(),
    };
    tracing::debug!(peer = %peer.short(), refusal, "request refused");
    respond(lane, send, &Response::refused(refusal)).await;
    None
}

/// Counts a malformed frame as a violation. A broken stream is not the peer's fault.
pub fn penalize_frame_error(net: &Net, peer: NodeId, error: &StreamError) {
    if let StreamError::Frame(error) = error {
        Violation::of_frame(error).into_iter().for_each(|what| net.misbehaved(peer, what));
    }
}

/// Writes a response and finishes the stream.
pub async fn respond(lane: Lane, send: &mut SendStream, response: &(impl Serialize + Sync)) {
    let write = frames::write(send, response, lane.frame_bytes_max());
    match timeout(limits::FRAME_TIMEOUT, write).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "cannot send a response"),
        Err(_) => tracing::debug!("timed out sending a response"),
    }
    // Fails only if the stream is already finished.
    let _ = send.finish();
}
