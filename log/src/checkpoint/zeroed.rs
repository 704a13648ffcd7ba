//! The ranges that a checkpoint of log format 3 fills with zeros, before it applies its pages.

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};
use sustain_proto::bounded;
use sustain_proto::limits::CHUNK_BYTES;

use crate::limits::{PAGE_BYTES, ZEROED_BYTES_MAX, ZEROED_RANGES_MAX};

/// All chunks that a range has covered share this one until they change again.
static ZERO_CHUNK: LazyLock<Arc<Vec<u8>>> = LazyLock::new(|| Arc::new(vec![0; CHUNK_BYTES]));

pub(super) fn zero_chunk() -> Arc<Vec<u8>> {
    ZERO_CHUNK.clone()
}

/// Whether a chunk is the shared one, and thus takes no memory.
pub(super) fn is_zero_chunk(chunk: &Arc<Vec<u8>>) -> bool {
    Arc::ptr_eq(chunk, &ZERO_CHUNK)
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct ZeroedRange {
    /// The number of the region, in the order of the names.
    pub(super) region: usize,
    pub(super) first_page: u64,
    pub(super) page_count: u64,
}

impl ZeroedRange {
    pub(super) const fn pages(&self) -> Range<u64> {
        self.first_page..self.first_page.saturating_add(self.page_count)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Zeroed(
    #[serde(deserialize_with = "bounded::list::<_, _, ZEROED_RANGES_MAX>")] pub(super) Vec<ZeroedRange>,
);

impl Zeroed {
    pub(super) fn bytes(&self) -> u64 {
        let pages = self.0.iter().map(|range| range.page_count).fold(0, u64::saturating_add);
        pages.saturating_mul(PAGE_BYTES as u64)
    }

    pub(super) fn fits(&self) -> bool {
        self.0.len() <= ZEROED_RANGES_MAX && self.bytes() <= ZEROED_BYTES_MAX
    }

    /// The list as it appears in a plaintext and in its digest. An empty one is left out.
    pub(super) fn encode(&self) -> Vec<u8> {
        // A list of numbers always encodes.
        if self.0.is_empty() { Vec::new() } else { postcard::to_vec(self).unwrap_or_default() }
    }
}
