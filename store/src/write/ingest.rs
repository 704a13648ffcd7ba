//! Ingests a region. Workers read, hash, look up and compress chunks in parallel, and take turns appending to a pack.
//!
//! Memory use is bounded by the number of workers, each of which holds one block as plaintext and compressed.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use sustain_proto::limits::{CHUNK_BYTES, INDEX_BYTES_MAX};
use sustain_proto::{ChunkId, Region, RegionIndex, chunk_bytes_at, is_zero};

use super::error::PushError;
use super::page_marks::{MarkCache, PageMark, PageMarks};
use super::source::RegionSource;
use crate::error::{Fault, ReadError};
use crate::format::block::{Encoder, StoredChunk};
use crate::format::pages::{PAGES_MAX, Page, SharedPage, page_at};
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::read::chunk_reader::{ChunkReader, Chunks};
use crate::read::located::LocatedRegion;
use crate::state::packs::PackStore;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::{ChunkIndex, Place};
use crate::state::packs::writer::PackSink;
use crate::sys::parallel::{Pace, for_each_batch_then};

/// The maximum number of chunks in a snapshot's index, where each takes at least 34 bytes.
const CHUNKS_MAX: u64 = (INDEX_BYTES_MAX / 34) as u64;

/// The context needed to recognise existing chunks and to store new ones.
pub(crate) struct IngestContext<'a> {
    pub(crate) pack_store: &'a PackStore,
    pub(crate) marks: &'a MarkCache,
    pub(crate) chunk_index: &'a ChunkIndex,
    pub(crate) cache: &'a BlockCache,
    pub(crate) key: &'a ServiceKey,
    /// The base's chunks of the region, used as references; `None` if the push creates a base.
    pub(crate) base: Option<&'a LocatedRegion>,
    /// The parent's chunks of the region, whose pages need not be stored again.
    pub(crate) parent: Option<&'a LocatedRegion>,
}

/// The new chunks and the packs they go to. The locks are separate so that lookups do not wait for writes.
struct Output<'a> {
    sink: Mutex<&'a mut PackSink>,
    new: Mutex<&'a mut HashSet<ChunkId>>,
}

/// A thread's buffers. They are reused across regions, because faulting in new memory is a large share of the work.
pub(crate) struct Worker {
    plain: Vec<u8>,
    encoder: Encoder,
    /// Reads chunks of the base and the parent.
    reader: ChunkReader,
    found: Vec<(u64, ChunkId)>,
}

/// Reads these positions of a region, and stores the chunks that neither the generation nor this push has yet.
/// All-zero positions are omitted from the result.
pub(crate) fn ingest(
    context: &IngestContext<'_>,
    region: &Region,
    source: &dyn RegionSource,
    spans: &Spans,
    workers: &mut Vec<Worker>,
    (sink, new): (&mut PackSink, &mut HashSet<ChunkId>),
) -> Result<RegionIndex, PushError> {
    let source_error = |source| PushError::Source { region: region.name.clone(), source };
    let output = Output { sink: Mutex::new(sink), new: Mutex::new(new) };
    let found_count = AtomicU64::new(0);
    let idle = Mutex::new(std::mem::take(workers));
    let make = || {
        if let Some(worker) = idle.lock().pop() {
            return Ok(worker);
        }
        let encoder = context.pack_store.encoder(context.key)?;
        Ok(Worker { plain: vec![0; CHUNK_BYTES], encoder, reader: ChunkReader::new()?, found: Vec::new() })
    };
    let work = |worker: &mut Worker, batch: Range<u64>| {
        for position in spans.positions(batch) {
            let plain = &mut worker.plain[..chunk_bytes_at(region.bytes, position)];
            source.read_at(position * CHUNK_BYTES as u64, plain).map_err(source_error)?;
            if is_zero(plain) {
                continue;
            }
            let id = context.key.chunk_id(plain);
            worker.found.push((position, id));
            if context.chunk_index.chunk(&id).is_none() {
                add_chunk(context, &output, &mut worker.encoder, &mut worker.reader, position, id, plain)?;
            }
        }
        if context.base.is_none() {
            // A base's chunks are read individually, so keep the chunks of a block adjacent in the region.
            store_block(&output, &mut worker.encoder)?;
        }
        let found = worker.found.len() as u64;
        if found_count.fetch_max(found, Ordering::Relaxed).max(found) > CHUNKS_MAX {
            let bytes_max = CHUNKS_MAX * CHUNK_BYTES as u64;
            return Err(PushError::RegionTooLarge {
                region: region.name.clone(),
                bytes: region.bytes,
                bytes_max,
            });
        }
        Ok(())
    };
    // Store the last, partly filled block.
    let end = |worker: &mut Worker| Ok(store_block(&output, &mut worker.encoder)?);
    *workers = for_each_batch_then(Pace::Full, spans.total, limits::BATCH_POSITIONS, make, work, end)?;
    workers.append(&mut idle.lock());
    let mut found: Vec<(u64, ChunkId)> =
        workers.iter_mut().flat_map(|worker| worker.found.drain(..)).collect();
    found.sort_unstable_by_key(|(position, _)| *position);
    Ok(found.into_iter().map(|(position, id)| (position, Some(id))).collect())
}

/// Adds a chunk to the worker's current block.
fn add_chunk(
    context: &IngestContext<'_>,
    output: &Output<'_>,
    encoder: &mut Encoder,
    reader: &mut ChunkReader,
    position: u64,
    id: ChunkId,
    plain: &[u8],
) -> Result<(), Fault> {
    // Claim the chunk first, so that two workers do not both compress it.
    if !output.new.lock().insert(id) {
        return Ok(());
    }
    let at = |region: &LocatedRegion| region.get(position).map(|chunk| context.chunk_index.place(chunk));
    // A reference must be self-contained, as a base's chunks are.
    let base = context.base.and_then(at).filter(|place| context.chunk_index.is_self_contained(*place));
    // If the parent still has the base's chunk, the reference already covers it.
    let parent = context.parent.and_then(at).filter(|parent| Some(*parent) != base);
    let chunks = Chunks { cache: context.cache, ..Chunks::new(context.pack_store, context.chunk_index) };
    let reference = base.and_then(|place| usable(context, place, reader.referred(chunks, place)));
    let reference = reference.as_ref().map(|(chunk, part)| (chunk.id, part.get()));
    let before = parent.and_then(|place| ParentChunk::of(context, chunks, reader, place));
    let mut marks = PageMarks::default();
    encoder.add(id, plain, reference, |number, page| {
        // A base's chunks need no page marks, because changes are compared with the base itself.
        context.base?;
        let mark = PageMark::of(context.key, page);
        marks[number] = Some(mark);
        before.as_ref().and_then(|before| before.has(number, mark))
    });
    if context.base.is_some() {
        context.marks.insert(id, Arc::new(marks));
    }
    let most = if context.base.is_some() { limits::BLOCK_CHUNKS_MAX } else { limits::BASE_BLOCK_CHUNKS };
    if encoder.chunk_count() == most { store_block(output, encoder) } else { Ok(()) }
}

/// The parent's chunk at a position.
struct ParentChunk {
    marks: Arc<PageMarks>,
    stored: [Option<SharedPage>; PAGES_MAX],
}

impl ParentChunk {
    fn of(
        context: &IngestContext<'_>,
        chunks: Chunks<'_>,
        reader: &mut ChunkReader,
        place: Place,
    ) -> Option<Self> {
        let chunk = context.chunk_index.entry(place);
        if let Some(marks) = context.marks.get(&chunk.id) {
            return Some(Self { marks, stored: stored_pages(&chunk) });
        }
        let (chunk, plain) = usable(context, place, reader.as_stored(chunks, place))?;
        let stored = stored_pages(&chunk);
        let mark = |number: usize| stored[number].map(|_| PageMark::of(context.key, page_at(plain, number)));
        Some(Self { marks: Arc::new(std::array::from_fn(mark)), stored })
    }

    /// Returns where a page is stored, if it is unchanged from the parent.
    fn has(&self, number: usize, page: PageMark) -> Option<SharedPage> {
        self.stored[number].filter(|_| self.marks[number] == Some(page))
    }
}

/// Pairs a stored chunk with the result of reading it. If the read failed, the new chunk is stored without it.
fn usable<T>(
    context: &IngestContext<'_>,
    place: Place,
    read: Result<T, ReadError>,
) -> Option<(StoredChunk, T)> {
    let chunk = context.chunk_index.entry(place);
    match read {
        Ok(read) => Some((chunk, read)),
        Err(error) => {
            tracing::warn!(
                chunk = %chunk.id.short(), %error,
                "cannot read a stored chunk; the new chunk will not refer to it"
            );
            None
        }
    }
}

/// The location of each stored page of a chunk.
fn stored_pages(chunk: &StoredChunk) -> [Option<SharedPage>; PAGES_MAX] {
    let mut shared = chunk.shared.iter();
    std::array::from_fn(|page| match chunk.pages.get(page) {
        Page::Data => Some(SharedPage { chunk: chunk.id, page: page as u8 }),
        Page::Shared => shared.next().copied(),
        Page::Zero | Page::Same => None,
    })
}

fn store_block(output: &Output<'_>, encoder: &mut Encoder) -> Result<(), Fault> {
    encoder.flush(|block| output.sink.lock().append(block))
}

/// The chunk positions that byte ranges overlap, numbered consecutively.
pub(crate) struct Spans {
    /// Each span, with the consecutive number of its first position.
    spans: Vec<(u64, Range<u64>)>,
    total: u64,
}

impl Spans {
    pub(crate) fn of(ranges: &[Range<u64>], bytes: u64) -> Self {
        let chunk = CHUNK_BYTES as u64;
        let clipped = ranges.iter().map(|range| range.start.min(bytes)..range.end.min(bytes));
        let mut covered: Vec<Range<u64>> = clipped
            .filter(|range| range.start < range.end)
            .map(|range| range.start / chunk..range.end.div_ceil(chunk))
            .collect();
        covered.sort_unstable_by_key(|range| range.start);
        let mut spans: Vec<(u64, Range<u64>)> = Vec::new();
        let mut total = 0;
        for range in covered {
            // A position that several ranges overlap must count only once.
            let start = range.start.max(spans.last().map_or(0, |(_, span)| span.end));
            if start < range.end {
                spans.push((total, start..range.end));
                total += range.end - start;
            }
        }
        Self { spans, total }
    }

    /// The positions, as disjoint ranges in ascending order.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.spans.iter().map(|(_, span)| span.clone())
    }

    fn positions(&self, batch: Range<u64>) -> impl Iterator<Item = u64> + '_ {
        let mut at = self.spans.partition_point(|(first, _)| *first <= batch.start).saturating_sub(1);
        batch.map_while(move |number| {
            while self.spans.get(at + 1).is_some_and(|(first, _)| *first <= number) {
                at += 1;
            }
            let (first, span) = self.spans.get(at)?;
            Some(span.start + (number - first))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = CHUNK_BYTES as u64;

    #[test]
    fn spans_cover_each_touched_position_once() {
        let ranges = [
            5 * CHUNK..6 * CHUNK + 1,
            0..1,
            CHUNK - 1..CHUNK,
            6 * CHUNK + 9..7 * CHUNK,
            90 * CHUNK..91 * CHUNK,
        ];
        let spans = Spans::of(&ranges, 8 * CHUNK);
        assert_eq!(spans.total, 3);
        assert_eq!(spans.positions(0..3).collect::<Vec<_>>(), [0, 5, 6]);
        assert_eq!(spans.positions(1..2).collect::<Vec<_>>(), [5]);
        assert_eq!(spans.positions(2..3).collect::<Vec<_>>(), [6]);
    }

    #[test]
    fn empty_ranges_have_no_spans() {
        assert_eq!(Spans::of(&[], 100).total, 0);
        assert_eq!(Spans::of(&[0..100, 3..3], 0).total, 0);
    }
}
