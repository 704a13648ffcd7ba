//! The fixed grid that divides a region into chunks.

use crate::limits::CHUNK_BYTES;

/// The number of chunks in a region of `region_bytes`; the last may be partial.
#[must_use]
pub const fn chunk_count(region_bytes: u64) -> u64 {
    region_bytes.div_ceil(CHUNK_BYTES as u64)
}

/// Uncompressed size of the chunk at `position`: [`CHUNK_BYTES`], less for the last chunk, 0 past the end.
#[must_use]
pub const fn chunk_bytes_at(region_bytes: u64, position: u64) -> usize {
    let Some(start) = position.checked_mul(CHUNK_BYTES as u64) else {
        return 0;
    };
    let left = region_bytes.saturating_sub(start);
    if left < CHUNK_BYTES as u64 { left as usize } else { CHUNK_BYTES }
}

/// Whether all bytes are zero. Such chunks are implied, never stored.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    // The compiler vectorizes the 64-byte words, so this runs at memory speed.
    let (words, rest) = bytes.as_chunks::<64>();
    words.iter().all(|word| word.iter().fold(0, |all, byte| all | byte) == 0)
        && rest.iter().all(|byte| *byte == 0)
}
