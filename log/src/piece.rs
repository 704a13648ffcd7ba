//! Logic: the piece of a pack that a payload of log format 3 can carry. A replica without the key can read its head.
//!
//! ```text
//! payload:  head · piece · checkpoint
//! head:     magic (8) · name of the pack (16) · offset in it (4) · size of the piece (4) · id of the pack (32)
//! ```
//! Numbers are little-endian. The id is all zeros, except in the pack's last piece.

use std::ops::Range;

use sustain_proto::PackId;

/// It takes the place of the key id with which any other payload begins.
const MAGIC: &[u8; 8] = b"sustpiec";

pub(crate) const HEAD_BYTES: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PackPiece {
    /// A random number that identifies the pack until it has an id.
    pub(crate) name: u128,
    pub(crate) offset: u32,
    pub(crate) bytes: u32,
    /// Set if the piece completes the pack.
    pub(crate) id: Option<PackId>,
}

impl PackPiece {
    /// Decodes the head at the start of these bytes, if they have one.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (name, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_first_chunk()?;
        let id: [u8; 32] = *rest.first_chunk()?;
        Some(Self {
            name: u128::from_le_bytes(*name),
            offset: u32::from_le_bytes(*offset),
            bytes: u32::from_le_bytes(*bytes),
            id: if id == [0; 32] { None } else { Some(PackId::from_bytes(id)) },
        })
    }

    /// The piece in a payload, if that has a whole one.
    pub(crate) fn of(payload: &[u8]) -> Option<Self> {
        let piece = Self::decode(payload)?;
        if piece.in_payload().end <= payload.len() { Some(piece) } else { None }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let id = self.id.map_or([0; 32], |id| *id.as_bytes());
        [
            MAGIC.as_slice(),
            &self.name.to_le_bytes(),
            &self.offset.to_le_bytes(),
            &self.bytes.to_le_bytes(),
            &id,
        ]
        .concat()
    }

    pub(crate) const fn in_payload(&self) -> Range<usize> {
        HEAD_BYTES..HEAD_BYTES.saturating_add(self.bytes as usize)
    }

    pub(crate) const fn in_pack(&self) -> Range<u64> {
        self.offset as u64..self.offset as u64 + self.bytes as u64
    }
}
