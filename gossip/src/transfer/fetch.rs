//! Fetches a byte range of a pack from one peer.

use std::ops::Range;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_mesh::error::RequestError;
use sustain_mesh::net::exchange::Exchange;
use sustain_mesh::net::pump;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, PackRef};

use crate::transfer::Transfers;

/// Reads a range of a pack into memory. The caller must verify it. Fails if nothing arrives within `stall_timeout`.
pub(crate) async fn read_part(
    transfers: &Transfers,
    peer: NodeId,
    pack: PackRef,
    part: Range<u64>,
    stall_timeout: Duration,
) -> Result<Vec<u8>, RequestError> {
    let end = part.end.min(pack.bytes);
    let bytes = end.saturating_sub(part.start);
    let request = Request::GetPack { id: pack.id, offset: part.start, bytes };
    let exchange = Exchange::new(peer, &request);
    let mut stream = match transfers.net.request_stream(peer, &request, stall_timeout).await? {
        (Response::Pack { bytes }, stream) if bytes == pack.bytes => stream,
        (Response::Pack { bytes }, _) => {
            return Err(exchange.improper(format!("its pack has {bytes} bytes instead of {}", pack.bytes)));
        }
        _ => return Err(exchange.unexpected_response(&transfers.net)),
    };
    let room = usize::try_from(bytes).unwrap_or(usize::MAX);
    match pump::fill(&mut stream, room, stall_timeout).await {
        (read, Ok(())) => Ok(read),
        (_, Err(error)) => {
            let what = "a pack range request";
            Err(RequestError::Broken { node: peer, what, reason: error_chain(&error) })
        }
    }
}
