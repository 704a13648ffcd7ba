//! On-disk formats: blocks, pack directories, journal frames, indexes, secrets and erasure coding.
//!
//! This layer converts between bytes and values and does no disk I/O. docs/reference/format.md specifies the formats.

pub(crate) mod block;
pub(crate) mod coding;
pub(crate) mod directory;
pub(crate) mod entries;
pub mod frames;
pub(crate) mod index_diff;
pub(crate) mod index_parts;
pub(crate) mod node;
pub(crate) mod pack_ends;
pub(crate) mod pages;
pub(crate) mod sealer;
pub(crate) mod secret;
pub(crate) mod service_key;

/// Truncates a hash to its first `N` bytes, for use as a checksum.
pub(crate) fn truncated<const N: usize>(hash: &[u8; 32]) -> [u8; N] {
    std::array::from_fn(|at| hash[at])
}
