//! Carries the raw parts of an upload to the primary. Each has a stream of its own, so any one can be repeated.

use std::io;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_gossip::{Cluster, IncomingForward};
use sustain_proto::{InputPart, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::protocol::RAW_PART_BYTES;
use super::unavailable;
use crate::failure::Failure;
use crate::service::handle::ServiceHandle;

/// The time for one part, which shares a slow link with several others and then waits for the guest.
const PART_TIMEOUT: Duration = Duration::from_secs(600);

const UNKNOWN_TICKET: &str = "the primary does not know the upload";

/// Sends a part to the primary, which may be this node. Returns the offset to continue at.
pub(crate) async fn send(
    cluster: &Cluster,
    handle: &ServiceHandle,
    ticket: u64,
    offset: u64,
    bytes: Vec<u8>,
) -> Result<u64, Failure> {
    let primary = handle.leader().borrow().map(|term| term.node);
    let outcome = match primary {
        None => Err("it has no primary".to_owned()),
        Some(node) if node == cluster.node_id() => {
            handle.supply(ticket, offset, bytes).await.ok_or_else(|| UNKNOWN_TICKET.to_owned())
        }
        Some(node) => {
            let part = InputPart { ticket, offset, bytes: bytes.len() as u32 };
            let sent = timeout(PART_TIMEOUT, send_to(cluster, node, handle, part, &bytes)).await;
            sent.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| error_chain(&error))
        }
    };
    outcome.map_err(|why| unavailable(format!("cannot send data to {}: {why}", handle.name())))
}

async fn send_to(
    cluster: &Cluster,
    primary: NodeId,
    handle: &ServiceHandle,
    part: InputPart,
    bytes: &[u8],
) -> io::Result<u64> {
    let mut stream =
        cluster.open_input(primary, handle.name().clone(), part).await.map_err(io::Error::other)?;
    stream.write_all(bytes).await?;
    stream.shutdown().await?;
    stream.read_u64_le().await
}

/// Receives a part from a peer. Only the holder of a ticket makes this node allocate memory for one.
pub(crate) async fn receive(handle: ServiceHandle, from: NodeId, part: InputPart, incoming: IncomingForward) {
    if part.bytes as usize > RAW_PART_BYTES || handle.supply(part.ticket, 0, Vec::new()).await.is_none() {
        incoming.refuse(UNKNOWN_TICKET).await;
        return;
    }
    handle.spare_uplink(from).await;
    let transfer = async {
        let mut stream = incoming.accept().await?;
        let mut bytes = vec![0; part.bytes as usize];
        stream.read_exact(&mut bytes).await?;
        let next = handle.supply(part.ticket, part.offset, bytes).await.ok_or(io::ErrorKind::NotFound)?;
        stream.write_u64_le(next).await?;
        stream.shutdown().await
    };
    // A failure resets the stream, and the sender repeats the part.
    let _: Result<io::Result<()>, _> = timeout(PART_TIMEOUT, transfer).await;
}
