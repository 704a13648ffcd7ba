//! Frames on QUIC streams.

use std::task::Poll;

use quinn::{ReadExactError, RecvStream, SendStream, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_proto::{FRAME_HEADER_BYTES, FrameError, FrameHeader, decode_frame, encode_frame};

/// An error from reading or writing a frame.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The stream or its connection failed.
    #[error("the stream ended in the middle of a frame")]
    Read(#[from] ReadExactError),
    /// The peer no longer accepts data.
    #[error("cannot write to the stream")]
    Write(#[from] WriteError),
    /// The frame is malformed.
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// Reads one frame. Its length is checked before memory is allocated.
pub async fn read<T: DeserializeOwned>(stream: &mut RecvStream, bytes_max: usize) -> Result<T, StreamError> {
    Ok(decode_frame(&read_body(stream, bytes_max).await?, bytes_max)?)
}

/// Consumes the end of a stream, if it has arrived. Dropping a stream before that sends the peer a `STOP_SENDING`,
/// which it must acknowledge: two more packets for each message.
pub async fn take_end(stream: &mut RecvStream) {
    std::future::poll_fn(|context| {
        // Anything else that follows is ignored.
        let _ = stream.poll_read(context, &mut [0]);
        Poll::Ready(())
    })
    .await;
}

/// Reads one frame without decoding its body.
pub(crate) async fn read_body(stream: &mut RecvStream, bytes_max: usize) -> Result<Vec<u8>, StreamError> {
    let mut header = [0_u8; FRAME_HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    let header = FrameHeader::decode(&header, bytes_max)?;
    let mut body = vec![0_u8; header.body_bytes];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Writes one frame.
pub async fn write<T: Serialize>(
    stream: &mut SendStream,
    message: &T,
    bytes_max: usize,
) -> Result<(), StreamError> {
    stream.write_all(&encode_frame(message, bytes_max)?).await?;
    Ok(())
}
