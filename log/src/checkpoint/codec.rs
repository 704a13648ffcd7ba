//! Encodes a capture as the payload of an entry.
//!
//! ```text
//! payload:    key id · nonce · encrypted zstd frame
//! plaintext:  table (digest, and each changed region's size and page numbers) · copies · excerpts · the other bytes
//!        or:  table · zeroed ranges · the pages
//! ```
//! With [sealed chunks](super::sealed), their piece precedes the payload, and their list precedes the plaintext.
//!
//! The digest covers the previous digest and the pages' new contents, so a replay proves that it has applied every
//! checkpoint, in order, to the right snapshot.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{KeyId, RegionName, bounded};
use sustain_seal::SealKey;
use sustain_store::ServiceKey;

use super::capture::{CHUNK_PAGES, Capture, CaptureError, CapturedRegion, PAGE, split_at_chunks};
use super::copies::{Copies, PAGES_MAX};
use super::excerpts::{Excerpt, Excerpts, Framing, Piece, search, uncovered};
use super::overlay::{CHUNK, Chunk, Overlay, RegionState};
use super::page_cache::PageCache;
use super::page_index::{PageIndex, Place, Sample, hash_of_page};
use super::pieces::KnownPages;
use super::sealed::{Sealed, Sealer};
use super::zeroed::{Zeroed, zero_chunk};
use crate::entry::{Hash, PartHasher};
use crate::limits::{
    BULK_BYTES_MAX, BULK_PAGES_MIN, BULK_RUN_PAGES_MIN, ENTRY_OVERHEAD_BYTES, INDEXED_CHANGE_BYTES_MIN,
    LIST_MAX, PAGE_BYTES, PAYLOAD_BYTES_MAX, PIECE_RELIEF_DIVISOR, SMALL_REGION_BYTES_MAX,
    ZEROED_WEIGHT_DIVISOR,
};
use crate::piece::HEAD_BYTES;

/// The associated data of a checkpoint. The head of its piece follows, if it has one.
pub(super) const CONTEXT: &[u8] = b"checkpoint";

/// The key of a service's checkpoints.
pub struct CheckpointKey {
    id: KeyId,
    pub(super) cipher: SealKey,
    /// The key of the same id in the store, without which no chunk is sealed or opened.
    pub(crate) packs: Option<ServiceKey>,
}

impl CheckpointKey {
    /// Lets the key seal and open whole chunks. `packs` is the store's key with the same id.
    #[must_use]
    pub fn with_pack_key(self, packs: ServiceKey) -> Self {
        Self { packs: Some(packs), ..self }
    }

    /// Derives it from the secret that the store gives for a key of the service.
    #[must_use]
    pub fn new(id: KeyId, secret: &[u8; 32]) -> Self {
        Self { id, cipher: SealKey::derive(secret), packs: None }
    }

    /// The id of the service's key.
    #[must_use]
    pub const fn id(&self) -> KeyId {
        self.id
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) digest: Hash,
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub(super) regions: Vec<TableRegion>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TableRegion {
    pub(super) name: RegionName,
    pub(super) bytes: u64,
    /// Twice the distance from the previous page's number, plus one if the page is XORed with its previous contents.
    #[serde(deserialize_with = "bounded::list::<_, _, PAGES_MAX>")]
    pub(super) pages: Vec<u64>,
}

pub(super) fn page_of(chunk: &mut [u8], page: u64) -> &mut [u8] {
    &mut chunk[(page % CHUNK_PAGES) as usize * PAGE_BYTES..][..PAGE_BYTES]
}

pub(super) fn xor(target: &mut [u8], other: &[u8]) {
    target.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}

/// Whether two pages have more equal bytes than the new one has zeros. A page that was replaced compresses better by
/// itself.
fn is_similar(old: &[u8], new: &[u8]) -> bool {
    // Sums of 64 bytes fit into a byte, which lets the compiler use whole vectors.
    let gain = |(old, new): (&[u8; 64], &[u8; 64])| {
        let gains = old.iter().zip(new).map(|(old, new)| i8::from(old == new) - i8::from(*new == 0));
        i32::from(gains.fold(0, i8::wrapping_add))
    };
    old.as_chunks().0.iter().zip(new.as_chunks().0).map(gain).sum::<i32>() > 0
}

/// Whether an encoded page has enough changed bytes to be worth a hash.
fn is_costly(encoded: &[u8]) -> bool {
    let changed = |part: &[u8; 64]| part.iter().map(|byte| u8::from(*byte != 0)).fold(0, u8::wrapping_add);
    encoded.as_chunks().0.iter().map(|part| usize::from(changed(part))).sum::<usize>()
        >= INDEXED_CHANGE_BYTES_MIN
}

/// Whether a page of a region of this size may be copied. A small region is no source, because it may be resized.
pub(super) const fn is_source(region_bytes: u64, page: u64) -> bool {
    region_bytes > SMALL_REGION_BYTES_MAX && page < region_bytes / PAGE
}

/// Encodes the pages of one checkpoint in the order in which a replay applies them. The index thus describes the state
/// that the replay has at each page.
struct PageEncoder<'a> {
    index: Option<&'a mut PageIndex>,
    /// The number of the checkpoint.
    checkpoint: u64,
    /// See [`Overlay::count_pages`].
    counts_pages: bool,
    /// Pages are encoded in place, because filling a second buffer takes as long as compressing it.
    buffer: Vec<u8>,
    /// The parts of the buffer that the checkpoint stores.
    stored: Vec<Range<usize>>,
    /// The pages of the current region that are no copies, with their offsets in the buffer.
    literal: Vec<(u64, usize)>,
    /// Those of them that have changed enough to be searched for excerpts.
    costly: Vec<u64>,
    /// The pages of all regions that lie in long runs of such pages.
    bulk_pages: usize,
    excerpts: Excerpts,
    known: KnownPages,
    /// For each page, its source if it is a copy.
    sources: Vec<Option<Place>>,
}

impl PageEncoder<'_> {
    /// Makes the pages that the guest has read available as sources, unless it has also changed them.
    fn index_reads(&mut self, region: usize, captured: &CapturedRegion) {
        let Some(index) = &mut self.index else { return };
        for (page, (hash, sample)) in &captured.read {
            if is_source(captured.bytes, *page) && !captured.pages.contains_key(page) {
                index.insert(Place { region, page: *page }, *hash, *sample);
            }
        }
    }

    /// Reports a page's new contents to the index, and returns another page that has them. The page's encoding is in
    /// the buffer at `offset`.
    fn find_source(
        &mut self,
        place: Place,
        region_bytes: u64,
        contents: &[u8],
        offset: usize,
    ) -> Option<Place> {
        let index = self.index.as_mut()?;
        index.forget(place);
        if !is_costly(&self.buffer[offset..][..PAGE_BYTES]) {
            return None;
        }
        let hash = hash_of_page(contents);
        let source = index.find(&hash);
        if is_source(region_bytes, place.page) {
            index.insert(place, hash, Sample::of(contents));
        }
        if source.is_none() {
            self.costly.push(place.page);
        }
        source
    }

    /// Finds whole pages in a part of a region's stream, and pieces of known pages between them.
    fn find_excerpts(&mut self, stream: &[u8], region: usize) -> Vec<(usize, Piece)> {
        let Some(index) = &self.index else { return Vec::new() };
        let pages = search(stream, region, index).into_iter().map(|(at, source)| (at, Some(source)));
        let mut found = Vec::new();
        let mut next = 0;
        for (end, source) in pages.chain([(stream.len(), None)]) {
            while let Some((skipped, piece)) = self.known.first_in(&stream[next..end]) {
                found.push((next + skipped, piece));
                next += skipped + piece.bytes;
            }
            let Some(source) = source else { break };
            next = end + PAGE_BYTES;
            found.push((end, Piece { source, start: 0, bytes: PAGE_BYTES }));
            if source.region < region {
                self.known.add(source, &stream[end..next]);
            }
        }
        found
    }

    /// Finds the excerpts in a region that has just been encoded, and lists the bytes that remain to be stored.
    fn finish_region(&mut self, number: usize, region: &RegionState, framing: Framing) {
        let costly = std::mem::take(&mut self.costly);
        let mut stream = Vec::new();
        self.known.index();
        for run in costly.chunk_by(|page, next| page + 1 == *next) {
            if run.len() >= BULK_RUN_PAGES_MIN {
                self.bulk_pages += run.len();
            }
            stream.clear();
            for page in run.iter().map_while(|page| region.page(*page)) {
                framing.parts().for_each(|part| stream.extend_from_slice(&page[part]));
            }
            for (at, piece) in self.find_excerpts(&stream, number) {
                let offset = framing.offset_of(run[0]) + at as u64;
                self.excerpts.0.push(Excerpt { region: number, offset, piece });
            }
        }
        self.excerpts.0.truncate(PAGES_MAX);
        for (page, offset) in self.literal.drain(..) {
            let covered = self.excerpts.covering(Place { region: number, page }, framing);
            self.stored.extend(uncovered(&covered).map(|part| offset + part.start..offset + part.end));
        }
    }

    /// Applies the captured pages to the region with this number, and returns the codes of those that have changed.
    fn encode(&mut self, number: usize, region: &mut RegionState, captured: CapturedRegion) -> Vec<u64> {
        let fresh: Vec<u64> = captured.fresh.keys().copied().collect();
        for (position, bytes) in captured.cached {
            region.chunks.entry(position).or_insert(Chunk { bytes, changed: 0 });
        }
        for (position, bytes) in captured.fresh {
            region.chunks.insert(position, Chunk { bytes: Arc::new(bytes), changed: self.checkpoint });
        }
        if !captured.is_streamed && !captured.pages.is_empty() {
            region.pages = PageCache::default();
        }
        let mut codes = Vec::new();
        let mut previous = 0;
        for (page, offset) in captured.pages {
            let position = page / CHUNK_PAGES;
            let new = &mut self.buffer[offset..][..PAGE_BYTES];
            let old = if fresh.binary_search(&position).is_ok() { None } else { region.page(page) };
            if old == Some(&*new) {
                continue;
            }
            let is_known = old.is_some();
            let kept = if let Some(chunk) = region.chunks.get_mut(&position) {
                chunk.changed = self.checkpoint;
                page_of(Arc::make_mut(&mut chunk.bytes).as_mut_slice(), page)
            } else {
                if self.counts_pages {
                    region.streamed.add_page(page, self.checkpoint);
                } else {
                    region.streamed.add_chunk(position, self.checkpoint);
                }
                region.pages.change(page)
            };
            let is_xored = is_known && is_similar(kept, new);
            if is_xored {
                xor(new, kept);
                xor(kept, new);
            } else {
                kept.copy_from_slice(new);
            }
            let source = self.find_source(Place { region: number, page }, region.bytes, kept, offset);
            if source.is_none() {
                self.literal.push((page, offset));
            }
            self.sources.push(source);
            codes.push(2 * (page - previous) + u64::from(is_xored && source.is_none()));
            previous = page;
        }
        codes
    }
}

/// Encodes what precedes the pages. Empty lists at the end are left out, which yields log format 1 if both are.
fn encode_lists(table: &Table, copies: &Copies, excerpts: &Excerpts) -> io::Result<Vec<u8>> {
    let encoded = if excerpts.bytes() > 0 {
        postcard::to_vec(&(table, copies, excerpts))
    } else if copies.bytes() > 0 {
        postcard::to_vec(&(table, copies))
    } else {
        postcard::to_vec(table)
    };
    encoded.map_err(io::Error::other)
}

/// Compresses the lists, followed by these parts of the buffer. With `is_bulk`, it also finds repetitions that are far
/// apart, such as received data in a socket's buffer and in a program's.
fn compress(lists: &[u8], buffer: &[u8], parts: &[Range<usize>], is_bulk: bool) -> io::Result<Vec<u8>> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1)?;
    let bytes = lists.len() + parts.iter().map(Range::len).sum::<usize>();
    if is_bulk && bytes <= BULK_BYTES_MAX {
        encoder.long_distance_matching(true)?;
    }
    encoder.set_pledged_src_size(Some(bytes as u64))?;
    encoder.write_all(lists)?;
    parts.iter().try_for_each(|part| encoder.write_all(&buffer[part.clone()]))?;
    encoder.finish()
}

/// Gives a region a new size. All of its remaining chunks are in the overlay.
pub(super) fn resize(region: &mut RegionState, bytes: u64, checkpoint: u64) {
    (region.bytes, region.resized) = (bytes, checkpoint);
    region.loose = None;
    region.chunks.retain(|position, _| *position < bytes.div_ceil(CHUNK));
    region.chunks.values_mut().for_each(|chunk| chunk.changed = checkpoint);
}

/// Zeroes the pages of a chunk that lie in `run`.
pub(super) fn zero_run(chunk: &mut Chunk, run: Range<u64>, checkpoint: u64) {
    chunk.changed = checkpoint;
    if run.end - run.start == CHUNK_PAGES {
        chunk.bytes = zero_chunk();
    } else {
        run.for_each(|page| page_of(Arc::make_mut(&mut chunk.bytes).as_mut_slice(), page).fill(0));
    }
}

impl Overlay {
    /// The present contents of a table's pages.
    fn pages<'a>(&'a self, table: &'a TableRegion) -> impl Iterator<Item = &'a [u8]> {
        let (region, mut page) = (self.regions.get(&table.name), 0);
        table.pages.iter().filter_map(move |code| {
            page += code / 2;
            region?.page(page)
        })
    }

    /// The size that a checkpoint would give these pages of a region, which are listed with their offsets. A copy of
    /// an earlier page of that region counts in full.
    #[must_use]
    pub fn encoded_bytes(&self, region: &str, pages: Vec<(u64, Vec<u8>)>) -> usize {
        let found = self.regions.iter().enumerate().find(|(_, (name, _))| name.as_str() == region);
        let (number, chunks) = found.map(|(number, (_, state))| (number, &state.chunks)).unzip();
        let mut plain = Vec::with_capacity(pages.len() * PAGE_BYTES);
        for (offset, page) in pages {
            let chunk = chunks.and_then(|chunks| chunks.get(&(offset / CHUNK)));
            let old = chunk.and_then(|chunk| chunk.bytes[(offset % CHUNK) as usize..].get(..page.len()));
            let start = plain.len();
            plain.extend_from_slice(&page);
            if let Some(old) = old.filter(|old| is_similar(old, &page)) {
                xor(&mut plain[start..], old);
            }
            // Pages are applied in order, so an earlier one is no source if the same checkpoint overwrites it. A
            // program that reuses its buffer does so at any moment.
            let lasts = |source: Place| Some(source.region) != number || source.page > offset / PAGE;
            let is_copy = |index: &PageIndex| index.find(&hash_of_page(&page)).is_some_and(lasts);
            if is_costly(&plain[start..]) && self.index.as_ref().is_some_and(is_copy) {
                plain.truncate(start);
            }
        }
        zstd::bulk::compress(&plain, 1).map_or(plain.len(), |compressed| compressed.len())
    }

    /// Applies zeroed ranges to what the primary keeps of their regions.
    fn apply_zeroed(&mut self, zeroed: &Zeroed) {
        for range in &zeroed.0 {
            let Some(region) = self.regions.values_mut().nth(range.region) else { continue };
            region.pages.forget(&range.pages());
            for run in split_at_chunks(range.pages()) {
                let position = run.start / CHUNK_PAGES;
                if let Some(chunk) = region.chunks.get_mut(&position) {
                    zero_run(chunk, run, self.count);
                } else if run.end - run.start < CHUNK_PAGES {
                    // A replay must load this chunk.
                    region.streamed.add_chunk(position, self.count);
                }
            }
        }
    }

    /// Applies a complete capture, and returns it as a payload.
    ///
    /// # Errors
    /// [`CaptureError::NeedsSnapshot`] if a region is gone, and the overlay is then unchanged. After any other error it
    /// has the changes, but the log lacks them.
    pub fn commit(&mut self, capture: Capture, key: &CheckpointKey) -> Result<Vec<u8>, CaptureError> {
        self.commit_sealing(capture, key, None)
    }

    /// Like [`Overlay::commit`], and seals whole chunks of a stream. The flag completes the sealer's open pack.
    ///
    /// # Errors
    /// As for [`Overlay::commit`].
    pub fn commit_sealing(
        &mut self,
        mut capture: Capture,
        key: &CheckpointKey,
        sealer: Option<(&mut Sealer, bool)>,
    ) -> Result<Vec<u8>, CaptureError> {
        if !capture.regions.keys().eq(self.regions.keys()) {
            return Err(CaptureError::NeedsSnapshot);
        }
        self.count += 1;
        self.apply_zeroed(&capture.zeroed);
        let sealed = match (sealer, &key.packs) {
            // The index of copies would not learn of the sealed chunks.
            (Some((sealer, ends_pack)), Some(packs)) if self.index.is_none() => {
                sealer.seal(self, &mut capture, packs, ends_pack)?
            }
            _ => None,
        };
        self.encode(capture, key, sealed.unwrap_or_default())
    }

    /// Applies the pages of a capture, and completes its payload.
    fn encode(
        &mut self,
        capture: Capture,
        key: &CheckpointKey,
        sealed: Sealed,
    ) -> Result<Vec<u8>, CaptureError> {
        let Sealed { mut payload, placements } = sealed;
        let mut encoder = PageEncoder {
            index: self.index.as_mut(),
            checkpoint: self.count,
            counts_pages: self.counts_pages,
            buffer: capture.buffer,
            stored: Vec::new(),
            literal: Vec::new(),
            costly: Vec::new(),
            bulk_pages: 0,
            excerpts: Excerpts::default(),
            known: KnownPages::default(),
            sources: Vec::new(),
        };
        for (number, captured) in capture.regions.values().enumerate() {
            encoder.index_reads(number, captured);
        }
        let mut regions = Vec::new();
        let pairs = capture.regions.into_iter().zip(self.regions.values_mut());
        for (number, ((name, captured), region)) in pairs.enumerate() {
            let bytes = captured.bytes;
            let pages = encoder.encode(number, region, captured);
            encoder.finish_region(number, region, Framing::of(&name));
            let is_resized = bytes != region.bytes;
            if is_resized {
                resize(region, bytes, self.count);
            }
            if is_resized || !pages.is_empty() {
                regions.push(TableRegion { name, bytes, pages });
            }
        }
        let PageEncoder { buffer, stored, sources, excerpts, bulk_pages, .. } = encoder;
        let copies = Copies::new(&sources);
        let zeroed = capture.zeroed.encode();
        let mut digest = PartHasher::new(&(self.link, &regions));
        digest.add(&zeroed);
        digest.add(&placements);
        regions.iter().flat_map(|region| self.pages(region)).for_each(|page| digest.add(page));
        self.link = digest.finish();
        self.regions.values_mut().for_each(|region| region.pages.evict());
        let lists = encode_lists(&Table { digest: self.link, regions }, &copies, &excerpts);
        let lists = [placements, lists?, zeroed].concat();
        let mut body = compress(&lists, &buffer, &stored, bulk_pages >= BULK_PAGES_MIN)?;
        let nonce = key.cipher.nonce(&self.link);
        let (head, piece) = payload.split_at(payload.len().min(HEAD_BYTES));
        let relief = piece.len() / PIECE_RELIEF_DIVISOR;
        key.cipher
            .seal(nonce, &[CONTEXT, head].concat(), &mut body)
            .map_err(|_| io::Error::other("it is too long"))?;
        payload.extend(postcard::to_vec(&(key.id, nonce)).map_err(io::Error::other)?);
        payload.extend_from_slice(&body);
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(io::Error::other("it is too long").into());
        }
        let zeroed_weight = (capture.zeroed.bytes() / ZEROED_WEIGHT_DIVISOR) as usize;
        self.copied_bytes = copies.bytes() + excerpts.bytes() + zeroed_weight;
        self.tail_bytes += payload.len() - relief + ENTRY_OVERHEAD_BYTES + self.copied_bytes / 2;
        Ok(payload)
    }
}
