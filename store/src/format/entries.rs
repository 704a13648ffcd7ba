//! The encoding of pack directory entries and of a block's associated data. See [`directory`](super::directory) for
//! the layout.

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, IndexRoot};

use super::block::{BlockContent, Encoding, Spot, StoredChunk};
use super::pack_ends::Reader;
use super::pages::{PAGES_MAX, Page, PageMap, SharedPage};

/// The size of a block entry, excluding its chunk entries.
pub(crate) const BLOCK_BYTES: usize = 6;
/// The minimum and maximum size of a chunk entry.
const CHUNK_BYTES_MIN: usize = 33;
const CHUNK_ENTRY_BYTES_MAX: usize = 73 + SPOT_BYTES + 1 + PAGES_MAX * 34;
/// The size of the fields that follow the block entry of an index.
pub(crate) const INDEX_ENTRY_BYTES: usize = 36;
const FLAG_FULL: u8 = 1;
const FLAG_ALL_DATA: u8 = 2;
const FLAG_REFERS: u8 = 4;
const FLAG_SHARES: u8 = 8;
const FLAG_SPOT: u8 = 16;
const FLAGS: u8 = FLAG_FULL | FLAG_ALL_DATA | FLAG_REFERS | FLAG_SHARES | FLAG_SPOT;
/// The size of the position of a reference.
const SPOT_BYTES: usize = 5;
/// The kind bit of an index block.
pub(crate) const KIND_INDEX: u8 = 0x10;

/// The maximum encoded size of the entries for this many blocks and chunks.
pub(crate) const fn encoded_bytes_max(blocks: u32, chunks: u32) -> u64 {
    blocks as u64 * (BLOCK_BYTES + INDEX_ENTRY_BYTES) as u64 + chunks as u64 * CHUNK_ENTRY_BYTES_MAX as u64
}

/// The associated data of a block.
pub(crate) fn block_context(content: BlockContent<'_>, encoding: Encoding) -> Vec<u8> {
    let mut context = b"block".to_vec();
    match content {
        BlockContent::Index(root, plain_bytes) => {
            context.extend_from_slice(&[KIND_INDEX | encoding as u8, 0]);
            encode_index(root, plain_bytes, &mut context);
        }
        BlockContent::Chunks(chunks) => {
            context.extend_from_slice(&[encoding as u8, chunks.len() as u8]);
            chunks.iter().for_each(|chunk| encode_chunk(chunk, &mut context));
        }
    }
    context
}

pub(crate) fn chunk_entry_bytes(chunk: &StoredChunk) -> usize {
    let flags = flags(chunk);
    let field =
        |flag: u8, present: bool, bytes: usize| if (flags & flag != 0) == present { bytes } else { 0 };
    CHUNK_BYTES_MIN
        + field(FLAG_FULL, false, 4)
        + field(FLAG_ALL_DATA, false, 4)
        + field(FLAG_REFERS, true, 32)
        + field(FLAG_SPOT, true, SPOT_BYTES)
        + field(FLAG_SHARES, true, 1 + 32 * owners(&chunk.shared).len() + 2 * chunk.shared.len())
}

fn flags(chunk: &StoredChunk) -> u8 {
    let bytes = chunk.plain_bytes as usize;
    let mut flags = 0;
    if bytes == CHUNK_BYTES {
        flags |= FLAG_FULL;
    }
    if chunk.pages == PageMap::all_data(bytes) {
        flags |= FLAG_ALL_DATA;
    }
    if chunk.reference.is_some() {
        flags |= FLAG_REFERS;
    }
    if chunk.spot.is_some() {
        flags |= FLAG_SPOT;
    }
    if !chunk.shared.is_empty() {
        flags |= FLAG_SHARES;
    }
    flags
}

/// The distinct chunks that store these shared pages.
fn owners(shared: &[SharedPage]) -> Vec<ChunkId> {
    let mut owners: Vec<ChunkId> = Vec::new();
    for page in shared {
        if !owners.contains(&page.chunk) {
            owners.push(page.chunk);
        }
    }
    owners
}

pub(crate) fn encode_index(root: IndexRoot, plain_bytes: u32, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(root.as_bytes());
    bytes.extend_from_slice(&plain_bytes.to_le_bytes());
}

pub(crate) fn encode_chunk(chunk: &StoredChunk, bytes: &mut Vec<u8>) {
    let flags = flags(chunk);
    bytes.extend_from_slice(chunk.id.as_bytes());
    bytes.push(flags);
    if flags & FLAG_FULL == 0 {
        bytes.extend_from_slice(&chunk.plain_bytes.to_le_bytes());
    }
    if flags & FLAG_ALL_DATA == 0 {
        bytes.extend_from_slice(&chunk.pages.bits().to_le_bytes());
    }
    if let Some(reference) = chunk.reference {
        bytes.extend_from_slice(reference.as_bytes());
    }
    if let Some(spot) = chunk.spot {
        bytes.push(spot.region);
        bytes.extend_from_slice(&spot.position.to_le_bytes());
    }
    if flags & FLAG_SHARES != 0 {
        let owners = owners(&chunk.shared);
        // There are at most as many owners as a chunk has pages.
        bytes.push(owners.len() as u8);
        owners.iter().for_each(|owner| bytes.extend_from_slice(owner.as_bytes()));
        for page in &chunk.shared {
            let owner = owners.iter().take_while(|owner| **owner != page.chunk).count();
            bytes.extend_from_slice(&[owner as u8, page.page]);
        }
    }
}

pub(crate) fn decode_chunk(reader: &mut Reader<'_>) -> Result<StoredChunk, String> {
    let id = ChunkId::from_bytes(reader.take()?);
    let [flags] = reader.take()?;
    let plain_bytes = if flags & FLAG_FULL != 0 { CHUNK_BYTES as u32 } else { reader.number()? };
    let bytes = plain_bytes as usize;
    if bytes == 0 || bytes > CHUNK_BYTES || flags & !FLAGS != 0 {
        return Err("a chunk has an invalid length".to_owned());
    }
    let pages = if flags & FLAG_ALL_DATA != 0 {
        PageMap::all_data(bytes)
    } else {
        PageMap::from_bits(reader.number()?)
    };
    let refers = flags & FLAG_REFERS != 0;
    let reference = if refers { Some(ChunkId::from_bytes(reader.take()?)) } else { None };
    let spot = match flags & FLAG_SPOT {
        0 => None,
        _ if !refers => return Err("a chunk locates a reference that it does not have".to_owned()),
        _ => Some(Spot { region: u8::from_le_bytes(reader.take()?), position: reader.number()? }),
    };
    pages.check(bytes, refers)?;
    let count = pages.count(Page::Shared);
    if (count > 0) != (flags & FLAG_SHARES != 0) {
        return Err("a chunk's shared pages do not match its flags".to_owned());
    }
    let shared = if count > 0 { decode_shared(reader, count)? } else { Vec::new() };
    Ok(StoredChunk { id, plain_bytes, pages, reference, spot, shared })
}

fn decode_shared(reader: &mut Reader<'_>, count: usize) -> Result<Vec<SharedPage>, String> {
    let [owners] = reader.take()?;
    if usize::from(owners) > count {
        return Err("a chunk shares pages with more chunks than it has pages".to_owned());
    }
    let owners: Vec<ChunkId> =
        (0..owners).map(|_| reader.take().map(ChunkId::from_bytes)).collect::<Result<_, _>>()?;
    let page = |_| {
        let [owner, page] = reader.take()?;
        let chunk = *owners.get(usize::from(owner)).ok_or("a shared page names no chunk")?;
        if usize::from(page) < PAGES_MAX {
            Ok(SharedPage { chunk, page })
        } else {
            Err("a shared page is beyond the end of its chunk".to_owned())
        }
    };
    (0..count).map(page).collect()
}
