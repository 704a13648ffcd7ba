//! Encodes a capture as the payload of an entry, and replays payloads.
//!
//! ```text
//! payload:    key id · nonce · encrypted zstd frame
//! plaintext:  table (digest, and each changed region's size and page numbers) · the pages
//! ```
//! The digest covers the previous digest and the pages' new contents, so a replay proves that it has applied every
//! checkpoint, in order, to the right snapshot.

use std::io::{self, Write};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{KeyId, RegionName, bounded};
use sustain_seal::{NONCE_BYTES, SealKey};

use super::capture::{CHUNK_PAGES, Capture, CaptureError};
use super::overlay::{CHUNK, Chunk, Overlay, RegionState};
use crate::entry::{Entry, Hash, hash_of, hash_of_parts};
use crate::limits::{CHECKPOINT_BYTES_MAX, LIST_MAX, PAGE_BYTES, PAYLOAD_BYTES_MAX, SMALL_REGION_BYTES_MAX};

const CONTEXT: &[u8] = b"checkpoint";
const PAGES_MAX: usize = CHECKPOINT_BYTES_MAX / PAGE_BYTES;

/// The key of a service's checkpoints.
pub struct CheckpointKey {
    id: KeyId,
    cipher: SealKey,
}

impl CheckpointKey {
    /// Derives it from the secret that the store gives for a key of the service.
    #[must_use]
    pub fn new(id: KeyId, secret: &[u8; 32]) -> Self {
        Self { id, cipher: SealKey::derive(secret) }
    }

    /// The id of the service's key.
    #[must_use]
    pub const fn id(&self) -> KeyId {
        self.id
    }
}

/// What a replay needs from the store.
pub trait Base {
    /// Reads a chunk of the restored snapshot into the start of a buffer of zeros.
    ///
    /// # Errors
    /// If it is unavailable.
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// The key with this id, if this node has it.
    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey>;
}

/// Why an entry cannot be replayed. The overlay is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// This node lacks its key.
    #[error("a checkpoint is encrypted with key {0}, which this node lacks")]
    Key(KeyId),
    /// It is damaged, or does not continue the state.
    #[error("a checkpoint is invalid: {0}")]
    Invalid(&'static str),
    /// The snapshot cannot be read.
    #[error("cannot read the snapshot that the checkpoints change")]
    Base(#[from] io::Error),
}

#[derive(Debug, Serialize, Deserialize)]
struct Table {
    digest: Hash,
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    regions: Vec<TableRegion>,
}

#[derive(Debug, Serialize, Deserialize)]
struct TableRegion {
    name: RegionName,
    bytes: u64,
    /// Twice the distance from the previous page's number, plus one if the page is XORed with its previous contents.
    #[serde(deserialize_with = "bounded::list::<_, _, PAGES_MAX>")]
    pages: Vec<u64>,
}

fn page_of(chunk: &mut [u8], page: u64) -> &mut [u8] {
    &mut chunk[(page % CHUNK_PAGES) as usize * PAGE_BYTES..][..PAGE_BYTES]
}

fn xor(target: &mut [u8], other: &[u8]) {
    target.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}

/// Whether two pages have more equal bytes than the new one has zeros. A page that was replaced compresses better by
/// itself.
fn is_similar(old: &[u8], new: &[u8]) -> bool {
    // Sums of 64 bytes fit into a byte, which lets the compiler use whole vectors.
    let gain = |(old, new): (&[u8], &[u8])| {
        let gains = old.iter().zip(new).map(|(old, new)| i8::from(old == new) - i8::from(*new == 0));
        i32::from(gains.fold(0, i8::wrapping_add))
    };
    old.chunks_exact(64).zip(new.chunks_exact(64)).map(gain).sum::<i32>() > 0
}

/// Compresses the table and the pages at these offsets.
fn compress(table: &Table, buffer: &[u8], offsets: &[usize]) -> io::Result<Vec<u8>> {
    let table = postcard::to_allocvec(table).map_err(io::Error::other)?;
    let mut encoder = zstd::Encoder::new(Vec::new(), 1)?;
    encoder.set_pledged_src_size(Some((table.len() + offsets.len() * PAGE_BYTES) as u64))?;
    encoder.write_all(&table)?;
    offsets.iter().try_for_each(|at| encoder.write_all(&buffer[*at..][..PAGE_BYTES]))?;
    encoder.finish()
}

/// Gives a region a new size. All of its remaining chunks are in the overlay.
fn resize(region: &mut RegionState, bytes: u64, checkpoint: u64) {
    (region.bytes, region.resized) = (bytes, checkpoint);
    region.chunks.retain(|position, _| *position < bytes.div_ceil(CHUNK));
    region.chunks.values_mut().for_each(|chunk| chunk.changed = checkpoint);
}

impl Overlay {
    /// The present contents of a table's pages.
    fn pages<'a>(&'a self, table: &'a TableRegion) -> impl Iterator<Item = &'a [u8]> {
        let (region, mut page) = (self.regions.get(&table.name), 0);
        table.pages.iter().filter_map(move |code| {
            page += code / 2;
            let chunk = region?.chunks.get(&(page / CHUNK_PAGES))?;
            Some(&chunk.bytes[(page % CHUNK_PAGES) as usize * PAGE_BYTES..][..PAGE_BYTES])
        })
    }

    /// The size that a checkpoint would give these pages of a region, which are listed with their offsets.
    pub(crate) fn encoded_bytes(&self, region: &str, pages: Vec<(u64, Vec<u8>)>) -> usize {
        let chunks = self.regions.iter().find(|(name, _)| name.as_str() == region).map(|(_, it)| &it.chunks);
        let mut plain = Vec::with_capacity(pages.len() * PAGE_BYTES);
        for (offset, mut page) in pages {
            let chunk = chunks.and_then(|chunks| chunks.get(&(offset / CHUNK)));
            let old = chunk.and_then(|chunk| chunk.bytes[(offset % CHUNK) as usize..].get(..page.len()));
            if let Some(old) = old.filter(|old| is_similar(old, &page)) {
                xor(&mut page, old);
            }
            plain.append(&mut page);
        }
        zstd::bulk::compress(&plain, 1).map_or(plain.len(), |compressed| compressed.len())
    }

    /// Applies a complete capture, and returns it as a payload.
    ///
    /// # Errors
    /// [`CaptureError::NeedsSnapshot`] if a region is gone, and the overlay is then unchanged. After any other error it
    /// has the changes, but the log lacks them.
    pub fn commit(&mut self, capture: Capture, key: &CheckpointKey) -> Result<Vec<u8>, CaptureError> {
        if !capture.regions.keys().eq(self.regions.keys()) {
            return Err(CaptureError::NeedsSnapshot);
        }
        self.count += 1;
        let (mut regions, changed) = (Vec::new(), self.count);
        // Pages are encoded in place, because filling a second buffer takes as long as compressing it.
        let (mut buffer, mut offsets) = (capture.buffer, Vec::new());
        for ((name, captured), region) in capture.regions.into_iter().zip(self.regions.values_mut()) {
            let fresh: Vec<u64> = captured.fresh.keys().copied().collect();
            for (position, bytes) in captured.cached {
                region.chunks.entry(position).or_insert(Chunk { bytes, changed: 0 });
            }
            let chunk = |(position, bytes)| (position, Chunk { bytes: Arc::new(bytes), changed });
            region.chunks.extend(captured.fresh.into_iter().map(chunk));
            let (mut pages, mut previous) = (Vec::new(), 0);
            for (page, at) in captured.pages {
                let Some(chunk) = region.chunks.get_mut(&(page / CHUNK_PAGES)) else { continue };
                let (new, is_known) =
                    (&mut buffer[at..at + PAGE_BYTES], fresh.binary_search(&(page / CHUNK_PAGES)).is_err());
                if is_known && chunk.bytes[(page % CHUNK_PAGES) as usize * PAGE_BYTES..].starts_with(new) {
                    continue;
                }
                let old = page_of(Arc::make_mut(&mut chunk.bytes).as_mut_slice(), page);
                let is_xored = is_known && is_similar(old, new);
                if is_xored {
                    xor(new, old);
                    xor(old, new);
                } else {
                    old.copy_from_slice(new);
                }
                offsets.push(at);
                chunk.changed = changed;
                pages.push(2 * (page - std::mem::replace(&mut previous, page)) + u64::from(is_xored));
            }
            let is_resized = captured.bytes != region.bytes;
            if is_resized {
                resize(region, captured.bytes, changed);
            }
            if is_resized || !pages.is_empty() {
                regions.push(TableRegion { name, bytes: captured.bytes, pages });
            }
        }
        self.link =
            hash_of_parts(&(self.link, &regions), regions.iter().flat_map(|region| self.pages(region)));
        let mut body = compress(&Table { digest: self.link, regions }, &buffer, &offsets)?;
        let nonce = key.cipher.nonce(&self.link);
        key.cipher.seal(nonce, CONTEXT, &mut body).map_err(|_| io::Error::other("it is too long"))?;
        let mut payload = postcard::to_allocvec(&(key.id, nonce)).map_err(io::Error::other)?;
        payload.extend_from_slice(&body);
        self.tail_bytes += payload.len() + crate::limits::ENTRY_OVERHEAD_BYTES;
        Ok(payload)
    }

    /// Applies the next entry of a log.
    ///
    /// # Errors
    /// If it cannot be decrypted, or does not continue this state.
    pub fn replay(&mut self, entry: &Entry, base: &mut dyn Base) -> Result<(), ReplayError> {
        if !entry.payload().is_empty() {
            self.replay_plain(&decrypt(entry.payload(), base)?, base)?;
            self.tail_bytes += entry.weight();
        }
        entry.header().snapshot.into_iter().for_each(|snapshot| self.mark(snapshot));
        Ok(())
    }

    pub(crate) fn replay_plain(&mut self, plain: &[u8], base: &mut dyn Base) -> Result<(), ReplayError> {
        let invalid = ReplayError::Invalid;
        let (table, data): (Table, _) = postcard::take_from_bytes(plain).map_err(|_| invalid("its table"))?;
        if table.regions.iter().map(|region| region.pages.len() * PAGE_BYTES).sum::<usize>() != data.len() {
            return Err(invalid("its length"));
        }
        self.count += 1;
        let (mut contents, mut data) = (Vec::with_capacity(data.len()), data.chunks_exact(PAGE_BYTES));
        for TableRegion { name, bytes, pages } in &table.regions {
            let region = self.regions.get_mut(name).ok_or(invalid("it changes an unknown region"))?;
            let is_resized = *bytes != region.bytes;
            if is_resized && region.bytes.max(*bytes) > SMALL_REGION_BYTES_MAX {
                return Err(invalid("it resizes a large region"));
            }
            let mut page = 0_u64;
            for (code, encoded) in pages.iter().zip(&mut data) {
                page = page.saturating_add(code / 2);
                if page / CHUNK_PAGES >= bytes.div_ceil(CHUNK) {
                    return Err(invalid("a page is beyond its region"));
                }
                let chunk = load(region, name, page / CHUNK_PAGES, base)?;
                chunk.changed = self.count;
                let target = page_of(Arc::make_mut(&mut chunk.bytes).as_mut_slice(), page);
                if code % 2 == 1 {
                    xor(target, encoded)
                } else {
                    target.copy_from_slice(encoded)
                }
                contents.extend_from_slice(target);
            }
            if is_resized {
                (0..bytes.div_ceil(CHUNK))
                    .try_for_each(|position| load(region, name, position, base).map(drop))?;
                resize(region, *bytes, self.count);
            }
        }
        self.link = hash_of(&(self.link, &table.regions), &contents);
        if self.link == table.digest {
            Ok(())
        } else {
            Err(invalid("it does not continue the restored state"))
        }
    }
}

/// The overlay's chunk, which is read from the snapshot at its first change.
fn load<'a>(
    region: &'a mut RegionState,
    name: &RegionName,
    position: u64,
    base: &mut dyn Base,
) -> io::Result<&'a mut Chunk> {
    Ok(match region.chunks.entry(position) {
        std::collections::btree_map::Entry::Occupied(chunk) => chunk.into_mut(),
        std::collections::btree_map::Entry::Vacant(place) => {
            let mut bytes = vec![0; CHUNK_BYTES];
            if position < region.bytes.div_ceil(CHUNK) {
                base.read_chunk(name, position, &mut bytes)?;
            }
            place.insert(Chunk { bytes: Arc::new(bytes), changed: 0 })
        }
    })
}

pub(crate) fn decrypt(payload: &[u8], base: &mut dyn Base) -> Result<Vec<u8>, ReplayError> {
    let ((id, nonce), body): ((KeyId, [u8; NONCE_BYTES]), _) =
        postcard::take_from_bytes(payload).map_err(|_| ReplayError::Invalid("it is too short"))?;
    let (key, mut body) = (base.key(id).ok_or(ReplayError::Key(id))?, body.to_vec());
    key.cipher.open(nonce, CONTEXT, &mut body).map_err(ReplayError::Invalid)?;
    let bytes = zstd::zstd_safe::get_frame_content_size(&body).ok().flatten();
    let bytes = bytes.filter(|bytes| *bytes <= PAYLOAD_BYTES_MAX as u64);
    let plain = bytes.and_then(|bytes| zstd::bulk::decompress(&body, bytes as usize).ok());
    plain.ok_or(ReplayError::Invalid("it cannot be decompressed"))
}
