//! Carries messages between replicators, on one stream per peer and direction of the bulk connection. A message that
//! cannot be sent is dropped; the replicator repeats or supersedes it.

use std::sync::Arc;

use quinn::{Connection, RecvStream, SendStream};
use sustain_base::error_chain;
use sustain_mesh::net::peer_score::Violation;
use sustain_mesh::net::{Net, pump};
use sustain_proto::wire::Lane;
use sustain_proto::{NodeId, ServiceName};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Input;
use crate::replication::driver::Replication;
use crate::replication::logic::codec::Frame;
use crate::replication::logic::{Message, Receipt};

/// Size of the length prefix of each message.
const LENGTH_BYTES: usize = 4;

/// Stream priority of messages. They go before pack data, which has priority 0.
const MESSAGE_PRIORITY: i32 = 2;

/// Sends one peer's messages in order.
pub(crate) async fn send(net: Arc<Net>, peer: NodeId, mut outbox: mpsc::Receiver<Frame>) {
    let mut stream = None;
    while let Some(message) = outbox.recv().await {
        // Try twice: if the peer has restarted, the old stream is closed and a new one is needed.
        for _ in 0..2 {
            let Ok(connection) = net.links.get(peer, Lane::Bulk).await else { break };
            let frame = match message.encode() {
                Ok(body) => [&(body.len() as u32).to_le_bytes()[..], &body].concat(),
                Err(error) => {
                    tracing::warn!(peer = %peer.short(), error = error_chain(&error), "cannot encode a message");
                    break;
                }
            };
            if stream.is_none() {
                stream = open(&net, &connection).await;
            }
            let Some(open) = &mut stream else { break };
            if write(&net, open, &frame).await {
                break;
            }
            stream = None;
        }
    }
}

async fn open(net: &Net, connection: &Connection) -> Option<SendStream> {
    let stream = timeout(net.request_timeout(), connection.open_uni()).await.ok()?.ok()?;
    // Fails only on a closed stream.
    let _ = stream.set_priority(MESSAGE_PRIORITY);
    Some(stream)
}

async fn write(net: &Net, stream: &mut SendStream, frame: &[u8]) -> bool {
    let mut rest = frame;
    while !rest.is_empty() {
        match timeout(net.stall_timeout(), stream.write(rest)).await {
            Ok(Ok(bytes)) => rest = &rest[bytes..],
            _ => return false,
        }
    }
    true
}

/// Receives a peer's messages from a stream. A peer that sends too fast is slowed by flow control. `protects` says
/// whether its copy of a service counts.
pub(crate) async fn take(
    replication: Arc<Replication>,
    peer: NodeId,
    mut stream: RecvStream,
    protects: impl Fn(&ServiceName) -> bool,
) {
    loop {
        let mut length = [0; LENGTH_BYTES];
        if stream.read_exact(&mut length).await.is_err() {
            return;
        }
        let bytes = u32::from_le_bytes(length) as usize;
        if bytes > Lane::Bulk.frame_bytes_max() {
            tracing::debug!(peer = %peer.short(), bytes, "message too long");
            return replication.net.misbehaved(peer, Violation::Limit);
        }
        let Ok(budget) = replication.budget.clone().acquire_many_owned(bytes as u32).await else { return };
        let (body, end) = pump::fill(&mut stream, bytes, replication.net.stall_timeout()).await;
        if end.is_err() {
            return;
        }
        match Frame::decode(&body) {
            // These messages have their own streams. See `wire`.
            Ok(Frame::Message(Message::Ask { .. } | Message::Grant { .. } | Message::Refuse { .. })) => {
                return replication.net.misbehaved(peer, Violation::Improper);
            }
            Ok(Frame::Message(Message::Report(report)) | Frame::Receipt(Receipt { report, .. }))
                if !protects(&report.service) => {}
            Ok(frame) => {
                let input = Input::Message { from: peer, frame, _budget: budget };
                if replication.messages.send(input).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::debug!(peer = %peer.short(), error = error_chain(&error), "message rejected");
                return replication.net.misbehaved(peer, Violation::Frame);
            }
        }
    }
}
