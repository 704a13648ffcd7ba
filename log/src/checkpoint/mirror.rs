//! Replays a voter's log from snapshot to snapshot, and yields the chunks that each has changed.
//!
//! It keeps recently changed chunks as the primary does, so it replays each entry once and rarely reads the store.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Held, Region, chunk_bytes_at};

use super::overlay::Overlay;
use super::replay::{Base, Opening, ReplayError};
use super::zeroed::is_zero_chunk;
use crate::entry::Entry;
use crate::limits::{MIRROR_CACHED_CHUNKS_MAX, MIRRORED_CHUNKS_MAX};

/// A snapshot that the replay has passed.
struct Passed<T> {
    snapshot: Held,
    /// The number of its checkpoint in the overlay.
    checkpoint: u64,
    chunk_count: usize,
    _kept: Option<T>,
}

/// The state of a replay. `T` is what the caller makes of a snapshot's changed chunks.
pub struct Mirror<T> {
    overlay: Overlay,
    /// The snapshots from the newest stored one on. The overlay has the state of the last.
    passed: VecDeque<Passed<T>>,
}

impl<T> Mirror<T> {
    /// Begins at a stored snapshot.
    #[must_use]
    pub fn new(snapshot: Held, regions: &[Region]) -> Self {
        let start = Passed { snapshot, checkpoint: 0, chunk_count: 0, _kept: None };
        let mut overlay = Overlay::new(snapshot, regions);
        overlay.cached_chunks_max = MIRROR_CACHED_CHUNKS_MAX;
        Self { overlay, passed: VecDeque::from([start]) }
    }

    /// Keeps at most this many of the chunks that a stored snapshot has.
    pub fn shrink_cache(&mut self, chunks_max: usize) {
        self.overlay.shrink_cache(chunks_max);
    }

    /// Whether the replay has passed this snapshot, and still keeps its chunks.
    #[must_use]
    pub fn has(&self, snapshot: Held) -> bool {
        self.passed.iter().any(|passed| passed.snapshot == snapshot)
    }

    /// Continues the replay, if it has reached a snapshot on the way from `stored` through these entries. Otherwise it
    /// begins anew. `base` reads the snapshot `stored`, which has these regions, and the last entry names a snapshot.
    ///
    /// # Errors
    /// If an entry cannot be replayed, or the chunks take too much memory.
    pub fn advance(
        mut self,
        (stored, regions): (Held, &[Region]),
        entries: &[Entry],
        base: &mut dyn Base,
        keep: impl Fn(Vec<Arc<Vec<u8>>>) -> T,
    ) -> Result<Self, ReplayError> {
        let reached = self.passed.back().map(|passed| passed.snapshot);
        let mut way = [Some(stored)].into_iter().chain(entries.iter().map(|entry| entry.header().snapshot));
        let replayed = way.position(|snapshot| snapshot == reached);
        let older = self.passed.iter().position(|passed| passed.snapshot == stored);
        let Some((replayed, older)) = replayed.zip(older) else {
            return Self::new(stored, regions).advance((stored, regions), entries, base, keep);
        };
        self.passed.drain(..older);
        self.overlay.saved_up_to(self.passed[0].checkpoint);
        for entry in &entries[replayed..] {
            // A snapshot uses the packs that its own primary has sealed, and stores other sealed chunks again.
            let is_own = entries.last().is_some_and(|last| last.position().term == entry.position().term);
            self.overlay.replay_opening(
                entry,
                base,
                if is_own { Opening::OnDemand } else { Opening::Always },
            )?;
            let kept: usize = self.passed.iter().map(|passed| passed.chunk_count).sum();
            let present: usize = self.overlay.regions.values().map(|region| region.chunks.len()).sum();
            let filled = || self.overlay.chunks().filter(|chunk| !is_zero_chunk(&chunk.bytes)).count();
            if kept + present > MIRRORED_CHUNKS_MAX && kept + filled() > MIRRORED_CHUNKS_MAX {
                return Err(io::Error::from(io::ErrorKind::OutOfMemory).into());
            }
            if let Some(snapshot) = entry.header().snapshot {
                let chunks = self.changed_chunks();
                self.passed.push_back(Passed {
                    snapshot,
                    checkpoint: self.overlay.count,
                    chunk_count: chunks.len(),
                    _kept: Some(keep(chunks)),
                });
            }
        }
        Ok(self)
    }

    /// The chunks that have changed since the last snapshot that the replay has passed.
    fn changed_chunks(&self) -> Vec<Arc<Vec<u8>>> {
        let since = self.passed.back().map_or(0, |passed| passed.checkpoint);
        let mut chunks = Vec::new();
        for region in self.overlay.regions.values() {
            // A snapshot stores nothing for a chunk of zeros.
            let stored = region.chunks.iter().filter(|(_, chunk)| !is_zero_chunk(&chunk.bytes));
            for (position, chunk) in stored.filter(|(_, chunk)| chunk.changed > since) {
                chunks.push(match chunk_bytes_at(region.bytes, *position) {
                    CHUNK_BYTES => chunk.bytes.clone(),
                    bytes => Arc::new(chunk.bytes[..bytes].to_vec()),
                });
            }
        }
        chunks
    }
}
