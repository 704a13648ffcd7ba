//! The whole chunks of a disk's stream, which a checkpoint of log format 3 carries as finished blocks of a pack.
//!
//! The plaintext only lists them. Their blocks are the payload's [piece](crate::piece), which the replicas append to a
//! pack file, and which the next snapshot uses as it is.

use std::io;

use serde::{Deserialize, Serialize};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{KeyId, PackRef, bounded, is_zero};
use sustain_store::{PackSealer, SealedChunk, ServiceKey};

use super::capture::{CHUNK_PAGES, Capture, CapturedRegion};
use super::overlay::{CHUNK, Overlay, RegionState};
use crate::entry::Entry;
use crate::limits::{PAGE_BYTES, SEALED_CHUNKS_MAX, SEALED_CHUNKS_MIN, SEALED_PACK_BYTES};
use crate::piece::{HEAD_BYTES, PackPiece};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Placement {
    /// The number of the region, in the order of the names.
    pub(super) region: usize,
    pub(super) position: u64,
    pub(super) chunk: SealedChunk,
}

/// The chunks that a checkpoint applies after its zeroed ranges, and before its pages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Placements(
    #[serde(deserialize_with = "bounded::list::<_, _, SEALED_CHUNKS_MAX>")] pub(super) Vec<Placement>,
);

/// A sealed chunk that a replay has applied without decoding it.
#[derive(Debug, Clone)]
pub(super) struct Deferred {
    pub(super) entry: Entry,
    pub(super) key: KeyId,
    pub(super) chunk: SealedChunk,
    /// The number of its checkpoint.
    pub(super) changed: u64,
}

impl Deferred {
    /// Reads the chunk's block from its entry.
    pub(super) fn read_block(&self) -> io::Result<Vec<u8>> {
        let piece = self.entry.piece().ok_or(io::ErrorKind::InvalidData)?;
        let skipped = self.chunk.offset.checked_sub(piece.offset).ok_or(io::ErrorKind::InvalidData)?;
        let start = HEAD_BYTES + skipped as usize;
        self.entry.read(start..start + self.chunk.stored_bytes as usize)
    }
}

/// The start of a payload with a piece, and the part of its plaintext that belongs to that piece.
#[derive(Default)]
pub(super) struct Sealed {
    pub(super) payload: Vec<u8>,
    pub(super) placements: Vec<u8>,
}

/// The packs that a primary builds from its checkpoints.
pub struct Sealer {
    /// The name of the open pack, or else of the next one.
    name: u128,
    open: Option<PackSealer>,
    complete: Vec<PackRef>,
    last_count: usize,
}

/// The chunks of which a stream has written all pages and the overlay has none, with their offsets in the buffer.
fn whole_chunks(known: &RegionState, captured: &CapturedRegion, buffer: &[u8]) -> Vec<(u64, usize)> {
    let mut chunks = Vec::new();
    for (page, offset) in captured.pages.iter().filter(|(page, _)| *page % CHUNK_PAGES == 0) {
        let position = page / CHUNK_PAGES;
        let pages = captured.pages.range(*page..page + CHUNK_PAGES).map(|(_, offset)| *offset);
        let is_whole =
            pages.eq((*offset..offset + CHUNK_BYTES).step_by(PAGE_BYTES)) && position < known.bytes / CHUNK;
        let is_known = known.chunks.contains_key(&position) || known.pages.knows_chunk(position);
        if is_whole && !is_known && !is_zero(&buffer[*offset..][..CHUNK_BYTES]) {
            chunks.push((position, *offset));
        }
    }
    chunks
}

impl Sealer {
    /// Creates a sealer whose packs are named by the numbers after this random one.
    #[must_use]
    pub const fn new(random: u128) -> Self {
        Self { name: random, open: None, complete: Vec::new(), last_count: 0 }
    }

    /// Takes the packs that have been completed.
    pub fn take_packs(&mut self) -> Vec<PackRef> {
        std::mem::take(&mut self.complete)
    }

    /// The number of chunks that the last checkpoint has sealed.
    #[must_use]
    pub const fn last_count(&self) -> usize {
        self.last_count
    }

    /// Moves the whole chunks of a capture into a piece, and applies them to the overlay. With `ends_pack`, the piece
    /// completes its pack. Returns none if there is no piece.
    pub(super) fn seal(
        &mut self,
        overlay: &mut Overlay,
        capture: &mut Capture,
        key: &ServiceKey,
        ends_pack: bool,
    ) -> io::Result<Option<Sealed>> {
        self.last_count = 0;
        // The next snapshot stores the chunks of a pack under an earlier key again.
        self.open.take_if(|open| open.key() != key.id());
        let pairs = overlay.regions.values_mut().zip(capture.regions.values_mut());
        let streamed = pairs.enumerate().find(|(_, (_, captured))| captured.is_streamed);
        let chunks = streamed
            .as_ref()
            .map_or_else(Vec::new, |(_, (known, captured))| whole_chunks(known, captured, &capture.buffer));
        let has_piece = if self.open.is_some() {
            ends_pack || !chunks.is_empty()
        } else {
            chunks.len() >= SEALED_CHUNKS_MIN
        };
        if !has_piece {
            return Ok(None);
        }
        let mut payload = Vec::with_capacity(capture.buffer.len() + CHUNK_BYTES);
        payload.resize(HEAD_BYTES, 0);
        let offset = self.open.as_ref().map_or(0, PackSealer::bytes) as u32;
        let mut pack = match self.open.take() {
            Some(pack) => pack,
            None => {
                self.name = self.name.wrapping_add(1);
                PackSealer::begin(key, self.name, &mut payload)?
            }
        };
        let mut placements = Placements::default();
        if let Some((region, (known, captured))) = streamed {
            for (position, start) in chunks {
                let Some(chunk) = pack.seal(&capture.buffer[start..][..CHUNK_BYTES], &mut payload)? else {
                    continue;
                };
                for page in position * CHUNK_PAGES..(position + 1) * CHUNK_PAGES {
                    captured.pages.remove(&page);
                }
                known.streamed.add_chunk(position, overlay.count);
                known.pages.note_sealed(position);
                placements.0.push(Placement { region, position, chunk });
            }
        }
        self.last_count = placements.0.len();
        pack.end_piece(&payload[HEAD_BYTES..]);
        let mut id = None;
        if ends_pack || pack.bytes() >= SEALED_PACK_BYTES || pack.has_many_chunks() {
            let complete = pack.finish(&mut payload)?;
            self.complete.push(complete);
            id = Some(complete.id);
        } else {
            self.open = Some(pack);
        }
        let head = PackPiece { name: self.name, offset, bytes: (payload.len() - HEAD_BYTES) as u32, id };
        payload[..HEAD_BYTES].copy_from_slice(&head.encode());
        Ok(Some(Sealed { payload, placements: postcard::to_vec(&placements).map_err(io::Error::other)? }))
    }
}
