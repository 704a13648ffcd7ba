//! Streams byte ranges from disk to a peer. `GetPack`, `GetRanges` and `Ask` are all served this way.
//!
//! A blocking thread reads the disk, the calling task writes the stream, and a few buffers travel between them.

use std::ops::Range;

use quinn::SendStream;
use sustain_base::error_chain;
use sustain_mesh::net::pump::{PumpError, ReadFailure};
use sustain_mesh::net::quic::STREAM_ABANDONED;
use sustain_mesh::net::{Net, frames, pump};
use sustain_proto::wire::{Lane, Response};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::limits;

/// Accepts buffers as they are read. Returns false if no more are wanted.
pub(crate) type Sink<'a> = dyn FnMut(Vec<u8>) -> bool + 'a;

/// Reads a range into `sink`, buffer by buffer. Returns false if the sink stopped accepting them.
pub(crate) fn read_range<E>(
    range: Range<u64>,
    sink: &mut Sink<'_>,
    read_at: impl Fn(u64, &mut [u8]) -> Result<(), E>,
) -> Result<bool, E> {
    let mut offset = range.start;
    while offset < range.end {
        let left = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
        let mut buffer = vec![0; left.min(limits::PACK_BUFFER_BYTES)];
        read_at(offset, &mut buffer)?;
        offset += buffer.len() as u64;
        if !sink(buffer) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes a response that raw bytes will follow.
pub(crate) async fn send_header(
    net: &Net,
    send: &mut SendStream,
    header: &Response,
) -> Result<(), PumpError> {
    let write = frames::write(send, header, Lane::Bulk.frame_bytes_max());
    let written = timeout(net.request_timeout(), write).await.map_err(|_| PumpError::Stalled)?;
    written.map_err(|error| PumpError::Stream(error_chain(&error)))
}

/// Sends `header`, followed by the `bytes` bytes that `read` produces on a blocking thread, and ends the stream.
///
/// On failure the stream is reset, so that the peer cannot mistake a partial response for a complete one.
pub(crate) async fn send(
    net: &Net,
    stream: &mut SendStream,
    header: &Response,
    bytes: u64,
    read: impl FnOnce(&mut Sink<'_>) -> Result<(), ReadFailure> + Send + 'static,
) -> Result<(), PumpError> {
    let work = async {
        send_header(net, stream, header).await?;
        let (buffers, mut filled) = mpsc::channel(limits::PACK_BUFFERS);
        // The reader stops when this future is dropped, because the channel closes.
        drop(net.tasks.blocking(move || {
            if let Err(error) = read(&mut |buffer| buffers.blocking_send(Ok(buffer)).is_ok()) {
                let _ = buffers.blocking_send(Err(error));
            }
        }));
        let mut left = bytes;
        while let Some(buffer) = filled.recv().await {
            let buffer = buffer.map_err(PumpError::Read)?;
            left = left.saturating_sub(buffer.len() as u64);
            pump::write_all(net, stream, &buffer).await?;
        }
        if left > 0 {
            return Err(PumpError::Read(format!("{left} bytes are missing").into()));
        }
        Ok(())
    };
    let sent = work.await;
    // Both calls fail only if the stream is already closed.
    let _ = if sent.is_ok() { stream.finish() } else { stream.reset(STREAM_ABANDONED) };
    sent
}
