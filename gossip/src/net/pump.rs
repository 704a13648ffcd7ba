//! Packs between a store and a stream: a thread reads or writes the disk, a task the network, and a few
//! buffers travel between them.

use std::error::Error;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

use crate::net::Net;

/// Why something can't be read here.
pub(crate) type ReadFailure = Box<dyn Error + Send + Sync>;

/// Why a pack didn't travel whole.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PumpError {
    /// The stream broke.
    #[error("the transfer failed: {0}")]
    Stream(String),
    /// Nothing moved for too long.
    #[error("the transfer stalled")]
    Stalled,
    /// This node's store can't give it.
    #[error("cannot read the pack locally")]
    Read(#[source] ReadFailure),
}

/// Sends bytes. A slow link is no stall as long as it takes anything.
pub(crate) async fn write_all(net: &Net, stream: &mut SendStream, bytes: &[u8]) -> Result<(), PumpError> {
    let (uplink, stall) = (&net.uplink, net.stall_timeout());
    let mut rest = bytes;
    // Bytes that have passed, and that the stream has not taken yet: they do not pass again.
    let mut passed = 0;
    while !rest.is_empty() {
        if passed == 0 {
            passed = uplink.part(rest.len());
            uplink.pass(passed).await;
        }
        match timeout(stall, stream.write(&rest[..passed])).await {
            Ok(Ok(bytes)) => (rest, passed) = (&rest[bytes..], passed - bytes),
            Ok(Err(error)) => return Err(PumpError::Stream(error.to_string())),
            Err(_) => return Err(PumpError::Stalled),
        }
    }
    Ok(())
}

/// Reads until the buffer has so many bytes, or nothing more comes.
pub(crate) async fn fill(
    stream: &mut RecvStream,
    room: usize,
    stall: Duration,
) -> (Vec<u8>, Result<(), PumpError>) {
    let mut buffer = vec![0_u8; room];
    let mut filled = 0;
    let mut end = Ok(());
    while filled < room {
        let read = match timeout(stall, stream.read(&mut buffer[filled..])).await {
            Ok(Ok(Some(bytes))) => Ok(bytes),
            Ok(Ok(None)) => Err(PumpError::Stream("the peer closed the stream early".to_owned())),
            Ok(Err(error)) => Err(PumpError::Stream(error.to_string())),
            Err(_) => Err(PumpError::Stalled),
        };
        match read {
            Ok(bytes) => filled += bytes,
            Err(error) => {
                end = Err(error);
                break;
            }
        }
    }
    buffer.truncate(filled);
    (buffer, end)
}
