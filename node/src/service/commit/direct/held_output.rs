//! The output of one connection that waits for the commit of a checkpoint.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};

use sustain_vmdriver::OutputHold;
use tokio::io::ReadBuf;

use crate::limits::{HELD_BYTES_MAX, HELD_CONNECTION_BYTES_MAX};
use crate::service::commit::SharedLog;

/// What a piece counts towards the bounds besides its bytes.
const PIECE_BYTES: usize = 64;

/// The result of one read from the guest. No bytes mean the end of the stream, which is output too.
type Piece = io::Result<VecDeque<u8>>;

fn weight(piece: &Piece) -> usize {
    PIECE_BYTES + piece.as_ref().map_or(0, VecDeque::capacity)
}

pub(super) struct HeldOutput {
    log: Arc<SharedLog>,
    pieces: VecDeque<(u64, Piece)>,
    bytes: usize,
    has_ended: bool,
    release: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl HeldOutput {
    pub(super) fn new(log: Arc<SharedLog>) -> Self {
        Self { log, pieces: VecDeque::new(), bytes: 0, has_ended: false, release: None }
    }

    /// Whether output must pass through here.
    pub(super) fn is_needed(&self) -> bool {
        !self.pieces.is_empty() || self.log.durability().holds_output()
    }

    /// Whether the end of the guest's output is yet to be released.
    pub(super) fn awaits_end(&self) -> bool {
        self.is_needed() && !(self.has_ended && self.pieces.is_empty())
    }

    /// Whether to read more from the guest. Every connection may hold one piece, so none starves.
    pub(super) fn has_room(&self) -> bool {
        let is_within =
            self.bytes < HELD_CONNECTION_BYTES_MAX && self.log.held_bytes.load(SeqCst) < HELD_BYTES_MAX;
        self.pieces.is_empty() || (is_within && !self.has_ended)
    }

    /// Holds what was just read, until a checkpoint that begins later is committed.
    pub(super) fn push(&mut self, read: io::Result<&[u8]>) {
        let piece = read.map(|bytes| VecDeque::from(bytes.to_vec()));
        self.has_ended = piece.as_ref().map_or(true, VecDeque::is_empty);
        self.bytes += weight(&piece);
        self.log.held_bytes.fetch_add(weight(&piece), SeqCst);
        self.pieces.push_back((self.log.ticket(), piece));
    }

    /// Passes on the oldest output once it is released. Without any, the caller is waiting for the guest.
    pub(super) fn poll_take(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some((ticket, piece)) = self.pieces.front_mut() else { return Poll::Pending };
        while *ticket > self.log.released() {
            let log = &self.log;
            let ticket = *ticket;
            let release = self.release.get_or_insert_with(|| {
                let mut releases = log.releases();
                Box::pin(async move { drop(releases.wait_for(|released| *released >= ticket).await) })
            });
            ready!(release.as_mut().poll(context));
            self.release = None;
        }
        if let Ok(bytes) = piece {
            let count = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes.make_contiguous()[..count]);
            bytes.drain(..count);
            if !bytes.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
        if self.has_ended {
            // A failed write may be waiting for this.
            context.waker().wake_by_ref();
        }
        self.bytes -= weight(piece);
        self.log.held_bytes.fetch_sub(weight(piece), SeqCst);
        Poll::Ready(self.pieces.pop_front().map_or(Ok(()), |(_, piece)| piece.map(drop)))
    }
}

impl Drop for HeldOutput {
    fn drop(&mut self) {
        self.log.held_bytes.fetch_sub(self.bytes, SeqCst);
    }
}
