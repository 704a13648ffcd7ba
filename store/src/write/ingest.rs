//! Ingests a region. Workers read, hash, look up and compress chunks in parallel, and take turns appending to a pack.
//!
//! Memory use is bounded by the number of workers, each of which holds one block as plaintext and compressed.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, Region, chunk_bytes_at};

use super::error::PushError;
use super::files::NewFiles;
use super::source::ChunkSource;
use crate::error::Fault;
use crate::format::block::Encoder;
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::read::chunk_reader::ChunkReader;
use crate::state::catalog::Catalog;
use crate::sys::parallel::{Pace, cores, for_each_batch_then};

/// Decides whether and how chunks are stored. Several threads use it at once.
pub(crate) trait ChunkSink: Sync {
    /// Whether it writes a base. A base's chunks are read individually, so those of a block must be neighbours.
    fn is_base(&self) -> bool;

    /// The chunks of a full block.
    fn block_chunks(&self) -> usize;

    /// The id under which the base has this chunk at its position, if that is an id under a former key.
    fn former_id(&self, _position: u64, _plain: &[u8]) -> Result<Option<ChunkId>, PushError> {
        Ok(None)
    }

    /// Adds a non-zero chunk to the thread's current block, unless it need not be stored.
    fn add(&self, coder: &mut Coder, position: u64, id: ChunkId, plain: &[u8]) -> Result<(), PushError>;

    /// Stores a thread's current block.
    fn flush(&self, encoder: &mut Encoder) -> Result<(), Fault>;
}

/// A thread's means to write new chunks and to read stored ones.
pub(crate) struct Coder {
    pub(crate) encoder: Encoder,
    pub(crate) reader: ChunkReader,
}

/// A thread's buffers.
struct Worker {
    plain: Vec<u8>,
    coder: Coder,
    found: Vec<(u64, Option<ChunkId>)>,
}

/// The means of one push or rebase to write chunks under one key.
pub(crate) struct Tools {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) key: ServiceKey,
    /// Whether a new base may take over packs under other keys.
    pub(crate) keeps_former_keys: bool,
    pub(crate) pace: Pace,
    /// The cores that it may use.
    pub(crate) cores: usize,
    pub(crate) files: NewFiles,
    /// Idle workers. They are reused, because faulting in new memory is a large share of the work.
    workers: Vec<Worker>,
}

impl std::fmt::Debug for Tools {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tools").field("files", &self.files).finish_non_exhaustive()
    }
}

/// Ascending positions of a region to read from a source. There are at most [`limits::WINDOW_POSITIONS`].
#[derive(Clone, Copy)]
pub(crate) struct Window<'a> {
    pub(crate) region: &'a Region,
    pub(crate) source: &'a dyn ChunkSource,
    pub(crate) positions: &'a [u64],
}

impl Tools {
    pub(crate) fn new(catalog: &Arc<Catalog>, key: ServiceKey, pace: Pace) -> Self {
        Self {
            catalog: catalog.clone(),
            key,
            keeps_former_keys: false,
            pace,
            cores: cores(),
            files: NewFiles::new(catalog),
            workers: Vec::new(),
        }
    }

    /// An encoder, for use between windows.
    pub(crate) fn encoder(&mut self) -> Result<&mut Encoder, Fault> {
        if self.workers.is_empty() {
            self.workers.push(new_worker(&self.catalog, &self.key)?);
        }
        Ok(&mut self.workers[0].coder.encoder)
    }

    /// Reads a window and passes its non-zero chunks to the sink. Returns the id at each position, in order.
    pub(crate) fn ingest(
        &mut self,
        Window { region, source, positions }: Window<'_>,
        sink: &dyn ChunkSink,
    ) -> Result<Vec<(u64, Option<ChunkId>)>, PushError> {
        let idle = Mutex::new(std::mem::take(&mut self.workers));
        let (catalog, key) = (&self.catalog, &self.key);
        let make = || {
            let worker = idle.lock().pop();
            Ok(worker.map_or_else(|| new_worker(catalog, key), Ok)?)
        };
        let chunks_max = sink.block_chunks();
        let work = |Worker { plain, coder, found }: &mut Worker, batch: Range<u64>| {
            for &position in &positions[batch.start as usize..batch.end as usize] {
                let plain = &mut plain[..chunk_bytes_at(region.bytes, position)];
                let id = source.read(key, &mut coder.reader, position, plain)?;
                let former = if id.is_some() { sink.former_id(position, plain)? } else { None };
                found.push((position, former.or(id)));
                if let (Some(id), None) = (id, former) {
                    sink.add(coder, position, id, plain)?;
                }
                if coder.encoder.chunk_count() == chunks_max {
                    sink.flush(&mut coder.encoder)?;
                }
            }
            if sink.is_base() {
                sink.flush(&mut coder.encoder)?;
            }
            Ok::<_, PushError>(())
        };
        // Store the last, partly filled block.
        let end = |worker: &mut Worker| Ok(sink.flush(&mut worker.coder.encoder)?);
        let total = positions.len() as u64;
        self.workers =
            for_each_batch_then((self.pace, self.cores), total, limits::BATCH_POSITIONS, make, work, end)?;
        self.workers.append(&mut idle.lock());
        let mut found: Vec<_> = self.workers.iter_mut().flat_map(|worker| worker.found.drain(..)).collect();
        found.sort_unstable_by_key(|(position, _)| *position);
        Ok(found)
    }
}

fn new_worker(catalog: &Catalog, key: &ServiceKey) -> Result<Worker, Fault> {
    let coder = Coder { encoder: catalog.pack_store.encoder(key)?, reader: ChunkReader::new()? };
    Ok(Worker { plain: vec![0; CHUNK_BYTES], coder, found: Vec::new() })
}

/// Chunk positions, as disjoint ranges in ascending order.
pub(crate) struct Spans(pub(crate) Vec<Range<u64>>);

impl Spans {
    /// The positions that byte ranges overlap in a region of this size.
    pub(crate) fn of(ranges: &[Range<u64>], bytes: u64) -> Self {
        let chunk = CHUNK_BYTES as u64;
        let clipped = ranges.iter().map(|range| range.start.min(bytes)..range.end.min(bytes));
        let mut spans: Vec<Range<u64>> = clipped
            .filter(|range| range.start < range.end)
            .map(|range| range.start / chunk..range.end.div_ceil(chunk))
            .collect();
        spans.sort_unstable_by_key(|range| range.start);
        spans.dedup_by(|next, last| {
            let overlaps = next.start <= last.end;
            if overlaps {
                last.end = last.end.max(next.end);
            }
            overlaps
        });
        Self(spans)
    }

    /// The number of positions.
    pub(crate) fn total(&self) -> u64 {
        self.0.iter().map(|span| span.end - span.start).sum()
    }

    pub(crate) fn contains(&self, position: u64) -> bool {
        self.0
            .get(self.0.partition_point(|span| span.end <= position))
            .is_some_and(|span| span.start <= position)
    }

    /// The same without these ascending positions, each of which it must contain.
    pub(crate) fn without(&self, positions: impl Iterator<Item = u64>) -> Self {
        let mut positions = positions.peekable();
        let mut spans = Vec::new();
        for span in &self.0 {
            let mut start = span.start;
            while let Some(position) = positions.next_if(|position| *position < span.end) {
                spans.push(start..position);
                start = position + 1;
            }
            spans.push(start..span.end);
        }
        spans.retain(|span| !span.is_empty());
        Self(spans)
    }

    /// The positions, a window at a time.
    pub(crate) fn windows(&self) -> impl Iterator<Item = Vec<u64>> + '_ {
        let mut positions = self.0.iter().cloned().flatten();
        std::iter::repeat_with(move || positions.by_ref().take(limits::WINDOW_POSITIONS).collect::<Vec<_>>())
            .take_while(|window| !window.is_empty())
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
        assert_eq!(spans.total(), 3);
        assert_eq!(spans.windows().collect::<Vec<_>>(), [[0, 5, 6]]);
        assert_eq!((0..9).filter(|position| spans.contains(*position)).collect::<Vec<_>>(), [0, 5, 6]);
    }

    #[test]
    fn empty_ranges_have_no_spans() {
        assert_eq!(Spans::of(&[], 100).total(), 0);
        assert_eq!(Spans::of(&[0..100, 3..3], 0).total(), 0);
    }
}
