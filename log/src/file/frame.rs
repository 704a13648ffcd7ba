//! Logic: the checksummed frames of which a log's file consists.
//!
//! ```text
//! frame:  prefix · length (4) · body · BLAKE3 of all before (16)
//! ```

pub(super) const CHECKSUM_BYTES: usize = 16;

/// The reasons for which a replica cannot keep its incarnation.
pub(super) const DAMAGED: &str = "its file is damaged";
pub(super) const UNREADABLE: &str = "its disk cannot read a part of its file";
pub(super) const COPIED: &str = "its directory was copied or restored";

/// Completes a frame that lacks only its checksum.
pub(crate) fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = blake3::hash(&bytes);
    bytes.extend_from_slice(&checksum.as_bytes()[..CHECKSUM_BYTES]);
    bytes
}

/// Returns the body of an intact frame with this prefix at the start, and the bytes after the frame.
pub(super) fn unseal<'a>(bytes: &'a [u8], prefix: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (length, rest) = bytes.strip_prefix(prefix)?.split_first_chunk::<4>()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (checksum, after) = rest.split_first_chunk::<CHECKSUM_BYTES>()?;
    let covered = &bytes[..bytes.len() - rest.len()];
    (blake3::hash(covered).as_bytes()[..CHECKSUM_BYTES] == *checksum).then_some((body, after))
}
