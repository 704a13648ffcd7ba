//! Reads and writes raw bytes on a stream, with a stall timeout.

use std::error::Error;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

use crate::net::Net;

/// An error from reading local data.
pub type ReadFailure = Box<dyn Error + Send + Sync>;

/// The reason why a transfer is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum PumpError {
    /// The stream failed.
    #[error("the transfer failed: {0}")]
    Stream(String),
    /// The transfer made no progress within the stall timeout.
    #[error("the transfer stalled")]
    Stalled,
    /// The local store cannot supply the data.
    #[error("cannot read the pack locally")]
    Read(#[source] ReadFailure),
}

/// Sends bytes within the upload limit. A slow link does not count as stalled while it makes any progress.
pub async fn write_all(net: &Net, stream: &mut SendStream, bytes: &[u8]) -> Result<(), PumpError> {
    let (uplink, stall) = (&net.uplink, net.stall_timeout());
    let mut rest = bytes;
    // Bytes that the upload limit has admitted but the stream has not accepted yet. They are not charged twice.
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

/// Reads up to `room` bytes. Returns what arrived, and an error if that is less.
pub async fn fill(stream: &mut RecvStream, room: usize, stall: Duration) -> (Vec<u8>, Result<(), PumpError>) {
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
