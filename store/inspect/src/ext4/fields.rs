//! Logic: integer fields at fixed offsets of a block. Fields past the end read as zero, so short blocks are safe.

fn bytes<const N: usize>(block: &[u8], at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    if let Some(found) = at.checked_add(N).and_then(|end| block.get(at..end)) {
        bytes.copy_from_slice(found);
    }
    bytes
}

/// 16 bits, little endian.
pub(crate) fn le16(block: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes(block, at))
}

/// 32 bits, little endian.
pub(crate) fn le32(block: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes(block, at))
}

/// 16 bits, big endian, as in the journal.
pub(crate) fn be16(block: &[u8], at: usize) -> u16 {
    u16::from_be_bytes(bytes(block, at))
}

/// 32 bits, big endian.
pub(crate) fn be32(block: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes(block, at))
}

/// Combines the high and low halves of a 64-bit field.
pub(crate) fn joined(high: u32, low: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}
