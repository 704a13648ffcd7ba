//! Sends one-way messages on the control lane.

use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use sustain_proto::NodeId;
use sustain_proto::wire::{Lane, Message};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::net::Net;
use crate::net::frames::{self, StreamError};

/// How long a message may wait for a connected peer that accepts nothing. After that it is stale.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends one peer's messages in order. A message that cannot be sent is dropped, because a newer one will follow.
pub(crate) async fn send_messages(net: Arc<Net>, to: NodeId, mut outbox: mpsc::Receiver<Message>) {
    while let Some(message) = outbox.recv().await {
        let Some(connection) = net.links.live(to, Lane::Control) else {
            continue;
        };
        send_message(&connection, &message).await;
    }
}

pub async fn send_message(connection: &Connection, message: &Message) {
    let work = async {
        let mut stream = connection.open_uni().await.map_err(quinn::WriteError::from)?;
        frames::write(&mut stream, message, Lane::Control.frame_bytes_max()).await?;
        // Fails only if the stream is already finished.
        let _ = stream.finish();
        Ok::<(), StreamError>(())
    };
    match timeout(SEND_TIMEOUT, work).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "cannot send a message"),
        Err(_) => tracing::debug!("timed out sending a message"),
    }
}
