//! Logic: the requests with which a disk server sends its writes to the node. Both ends are the same program.
//!
//! ```text
//! request:  kind (1) · layer (8) · position (8) · size of the records (4) · records
//! record:   kind (1) · first block (8) · number of blocks (4) · for data, the blocks
//! reply:    value (8) · whether the node still follows the layer's stream (1)
//! ```
//! Numbers are little-endian. The position counts the bytes of the layer's earlier records.

use crate::driver::Writes;
use crate::limits::{DISK_BLOCK_BYTES, STREAM_BLOCKS_MAX, STREAM_BYTES_MAX, STREAM_RANGES_MAX};

/// The socket on which the node answers, in the disk's directory.
pub(super) const SOCKET: &str = "hold.sock";

pub(super) const HEAD_BYTES: usize = 21;
pub(super) const REPLY_BYTES: usize = 9;
const BLOCK_BYTES: usize = DISK_BLOCK_BYTES as usize;

/// The position in a request of a server that does not stream the layer.
const NO_POSITION: u64 = u64::MAX;

const DATA: u8 = 0;
const ZEROS: u8 = 1;

/// What a request asks of the node, once that has its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Flush,
    AdmitData,
    AdmitZeros,
    RequestBytesMax,
    /// Nothing further.
    Deliver,
}

impl Kind {
    const ALL: [Self; 5] =
        [Self::Flush, Self::AdmitData, Self::AdmitZeros, Self::RequestBytesMax, Self::Deliver];
}

/// The start of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) layer: u64,
    pub(super) position: Option<u64>,
    pub(super) records_bytes: usize,
}

impl Head {
    pub(super) fn encode(self) -> [u8; HEAD_BYTES] {
        let mut bytes = [self.kind as u8; HEAD_BYTES];
        bytes[1..9].copy_from_slice(&self.layer.to_le_bytes());
        bytes[9..17].copy_from_slice(&self.position.unwrap_or(NO_POSITION).to_le_bytes());
        bytes[17..].copy_from_slice(&(self.records_bytes as u32).to_le_bytes());
        bytes
    }

    /// Returns `None` for an unknown kind, or for too many records.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        let (layer, rest) = rest.split_first_chunk()?;
        let (position, rest) = rest.split_first_chunk()?;
        let head = Self {
            kind: *Kind::ALL.get(usize::from(*kind))?,
            layer: u64::from_le_bytes(*layer),
            position: Some(u64::from_le_bytes(*position)).filter(|position| *position != NO_POSITION),
            records_bytes: u32::from_le_bytes(*rest.first_chunk()?) as usize,
        };
        (head.records_bytes <= STREAM_BYTES_MAX).then_some(head)
    }
}

fn add_record_head(records: &mut Vec<u8>, kind: u8, first_block: u64, count: u32) {
    records.push(kind);
    records.extend(first_block.to_le_bytes());
    records.extend(count.to_le_bytes());
}

/// Appends the record of a write of whole blocks. The disk's last block may be short, and is filled up with zeros.
pub(super) fn add_data(records: &mut Vec<u8>, first_block: u64, bytes: &[u8]) {
    let count = bytes.len().div_ceil(BLOCK_BYTES);
    add_record_head(records, DATA, first_block, count as u32);
    records.extend_from_slice(bytes);
    records.resize(records.len() + count * BLOCK_BYTES - bytes.len(), 0);
}

/// Appends the record of zeroed blocks.
pub(super) fn add_zeros(records: &mut Vec<u8>, first_block: u64, count: u32) {
    add_record_head(records, ZEROS, first_block, count);
}

/// Applies records to the writes before them. Returns `None` if one is malformed or lies outside of a disk with this
/// many blocks, or if the writes exceed their limits.
pub(super) fn apply(writes: &mut Writes, mut records: &[u8], disk_blocks: u64) -> Option<()> {
    while let Some((kind, rest)) = records.split_first() {
        let (first, rest) = rest.split_first_chunk()?;
        let (count, rest) = rest.split_first_chunk()?;
        let first = u64::from_le_bytes(*first);
        let count = u32::from_le_bytes(*count);
        let end = first.checked_add(count.into()).filter(|end| first < *end && *end <= disk_blocks)?;
        records = rest;
        match *kind {
            DATA => {
                let data;
                (data, records) = rest.split_at_checked((count as usize).checked_mul(BLOCK_BYTES)?)?;
                writes.blocks.extend((first..).zip(data.chunks(BLOCK_BYTES).map(<[u8]>::to_vec)));
            }
            ZEROS => {
                while let Some(block) = writes.blocks.range(first..end).next().map(|(block, _)| *block) {
                    writes.blocks.remove(&block);
                }
                match writes.zeroed.last_mut() {
                    Some(last) if last.end == first => last.end = end,
                    _ => writes.zeroed.push(first..end),
                }
            }
            _ => return None,
        }
        if writes.blocks.len() > STREAM_BLOCKS_MAX || writes.zeroed.len() > STREAM_RANGES_MAX {
            return None;
        }
    }
    Some(())
}

/// Decodes a request as the node does, and checks that its writes lie within the disk.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn fuzz(bytes: &[u8]) {
    const DISK_BLOCKS: u64 = 1_000;
    let mut writes = Writes::default();
    if Head::decode(bytes).is_some() && apply(&mut writes, &bytes[HEAD_BYTES..], DISK_BLOCKS).is_some() {
        assert!(writes.blocks.iter().all(|(block, data)| *block < DISK_BLOCKS && data.len() == BLOCK_BYTES));
        assert!(writes.zeroed.iter().all(|range| range.start < range.end && range.end <= DISK_BLOCKS));
    }
}

/// A request with a write, and a range that zeroes part of it.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn fuzz_seed() -> Vec<u8> {
    let mut records = Vec::new();
    add_data(&mut records, 7, &[1; BLOCK_BYTES + 512]);
    add_zeros(&mut records, 8, 100);
    let head = Head { kind: Kind::Flush, layer: 2, position: Some(0), records_bytes: records.len() };
    [head.encode().as_slice(), &records].concat()
}
