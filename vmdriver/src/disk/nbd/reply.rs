//! Logic: replies to requests, simple and structured.

use super::wire::{CONTEXT_ID, Errno, MAGIC_CHUNK, MAGIC_SIMPLE_REPLY, STATUS_HOLE_ZERO, chunk};
use crate::disk::storage::volume::Extent;

/// The header of a simple reply. A read's data follows it.
pub(crate) fn simple(cookie: u64, error: Option<Errno>) -> Vec<u8> {
    let mut bytes = MAGIC_SIMPLE_REPLY.to_be_bytes().to_vec();
    bytes.extend(error.map_or(0, |error| error as u32).to_be_bytes());
    bytes.extend(cookie.to_be_bytes());
    bytes
}

fn head(cookie: u64, is_last: bool, kind: u16, payload_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(32);
    bytes.extend(MAGIC_CHUNK.to_be_bytes());
    bytes.extend(if is_last { chunk::FLAG_DONE } else { 0 }.to_be_bytes());
    bytes.extend(kind.to_be_bytes());
    bytes.extend(cookie.to_be_bytes());
    // A payload is at most slightly larger than the largest request, so it fits.
    bytes.extend((payload_bytes as u32).to_be_bytes());
    bytes
}

/// The empty final chunk of a structured reply.
pub(crate) fn done(cookie: u64) -> Vec<u8> {
    head(cookie, true, chunk::NONE, 0)
}

/// The header of a data chunk.
pub(crate) fn data_head(cookie: u64, is_last: bool, offset: u64, data_bytes: usize) -> Vec<u8> {
    let mut bytes = head(cookie, is_last, chunk::OFFSET_DATA, data_bytes + 8);
    bytes.extend(offset.to_be_bytes());
    bytes
}

/// A chunk that describes a hole.
pub(crate) fn hole(cookie: u64, is_last: bool, offset: u64, hole_bytes: u32) -> Vec<u8> {
    let mut bytes = head(cookie, is_last, chunk::OFFSET_HOLE, 12);
    bytes.extend(offset.to_be_bytes());
    bytes.extend(hole_bytes.to_be_bytes());
    bytes
}

/// A final chunk that reports an error.
pub(crate) fn error(cookie: u64, error: Errno) -> Vec<u8> {
    let mut bytes = head(cookie, true, chunk::ERROR, 6);
    bytes.extend((error as u32).to_be_bytes());
    bytes.extend(0_u16.to_be_bytes());
    bytes
}

/// A block status reply. Adjacent extents of the same kind are merged.
pub(crate) fn block_status(cookie: u64, extents: &[Extent]) -> Vec<u8> {
    let mut joined: Vec<(u32, u32)> = Vec::new();
    for extent in extents {
        let status = if extent.is_hole { STATUS_HOLE_ZERO } else { 0 };
        // The requested range fits in 32 bits.
        let bytes = u32::try_from(extent.bytes).unwrap_or(u32::MAX);
        match joined.last_mut() {
            Some(last) if last.1 == status => last.0 = last.0.saturating_add(bytes),
            _ => joined.push((bytes, status)),
        }
    }
    let mut bytes = head(cookie, true, chunk::BLOCK_STATUS, 4 + 8 * joined.len());
    bytes.extend(CONTEXT_ID.to_be_bytes());
    for (length, status) in joined {
        bytes.extend(length.to_be_bytes());
        bytes.extend(status.to_be_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the encodings byte by byte with the specification.
    #[test]
    fn replies_match_the_specification() {
        let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(hex(simple(7, None)), "67446698000000000000000000000007");
        assert_eq!(hex(simple(7, Some(Errno::Io))), "67446698000000050000000000000007");
        assert_eq!(hex(done(1)), "668e33ef00010000000000000000000100000000");
        assert_eq!(
            hex(data_head(1, false, 2, 3)),
            "668e33ef0000000100000000000000010000000b0000000000000002"
        );
        assert_eq!(
            hex(hole(1, true, 2, 3)),
            "668e33ef0001000200000000000000010000000c000000000000000200000003"
        );
        assert_eq!(
            hex(error(1, Errno::NoSpace)),
            "668e33ef00018001000000000000000100000006".to_owned() + "0000001c0000"
        );
    }

    #[test]
    fn adjacent_extents_of_one_kind_are_merged() {
        let extent = |bytes, is_hole| Extent { bytes, is_hole };
        let bytes = block_status(1, &[extent(1, true), extent(2, true), extent(4, false)]);
        let payload: Vec<u32> =
            bytes[20..].chunks(4).map(|word| u32::from_be_bytes(word.try_into().unwrap())).collect();
        assert_eq!(payload, [CONTEXT_ID, 3, 3, 4, 0]);
    }
}
