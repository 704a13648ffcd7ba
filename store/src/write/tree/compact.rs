//! Compaction: copies the live chunks out of sparse and small packs, so that a new base can drop them.
//!
//! Nothing maps a pack to the positions that use it. A sweep over the leaves finds them, and continues in the next
//! rebase where its budget ended. The budget grows with the change, which is also what makes packs sparse.

use sustain_proto::{ChunkId, Region, RegionName, chunk_count};

use super::TreeWriter;
use super::list::Keeps;
use crate::format::node::WIDTH;
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::read::chunk_reader::{ChunkReader, Chunks, Location};
use crate::sys::progress::{NoProgress, Progress};
use crate::write::error::PushError;
use crate::write::ingest::{Tools, Window};
use crate::write::salvage::Salvage;
use crate::write::source::{ChunkSource, check_cancelled};

/// The settings of a compaction.
#[derive(Clone, Copy)]
pub(crate) struct Compaction<'a> {
    pub(crate) keeps: Keeps<'a>,
    /// Whether only the free space limits it.
    pub(crate) is_thorough: bool,
    /// Reads the old base's chunks.
    pub(crate) from: Chunks<'a>,
    pub(crate) progress: &'a dyn Progress,
    /// Set if chunks of damaged packs may be left out.
    pub(crate) salvage: Option<&'a Salvage>,
}

/// The work that a sweep may still do.
struct Budget {
    leaves: u64,
    bytes: u64,
}

/// Chunks of one region to copy, by ascending position.
struct Moves<'a> {
    from: Chunks<'a>,
    region: &'a RegionName,
    progress: &'a dyn Progress,
    salvage: Option<&'a Salvage>,
    chunks: Vec<(u64, Location)>,
    bytes: u64,
}

impl ChunkSource for Moves<'_> {
    fn read(
        &self,
        key: &ServiceKey,
        reader: &mut ChunkReader,
        position: u64,
        plain: &mut [u8],
    ) -> Result<Option<ChunkId>, PushError> {
        check_cancelled(self.progress, self.region)?;
        let found = self.chunks.binary_search_by_key(&position, |(position, _)| *position);
        let (_, at) = self.chunks[found.map_err(|_| PushError::Broken)?];
        let read = match (reader.chunk(self.from, at), self.salvage) {
            (Err(error), Some(salvage)) => {
                salvage.tolerate(self.region, position, error)?;
                return Ok(None);
            }
            (read, _) => read?,
        };
        if read.len() != plain.len() {
            return Err(PushError::Broken);
        }
        plain.copy_from_slice(read);
        Ok(Some(self.from.id_under(key, at, plain)))
    }
}

impl TreeWriter {
    /// Empties sparse and small packs as far as the budget allows. The tree has been clipped to these regions.
    pub(crate) fn compact(
        &mut self,
        tools: &mut Tools,
        regions: &[Region],
        bytes_max: u64,
        settings: Compaction<'_>,
    ) -> Result<(), PushError> {
        let is_worthwhile = self.list.choose_victims(settings.keeps, self.first_own, bytes_max)?;
        let budget = match settings.is_thorough {
            true => Budget { leaves: u64::MAX, bytes: u64::MAX },
            false => Budget {
                leaves: limits::SWEPT_LEAVES_MIN + limits::SWEPT_LEAVES_PER_CHUNK * self.counts.0,
                bytes: limits::COMPACTED_BYTES_MIN + 2 * self.list.released_bytes,
            },
        };
        let leaves: u64 = regions.iter().map(|region| chunk_count(region.bytes).div_ceil(WIDTH)).sum();
        if leaves > budget.leaves && !is_worthwhile {
            return Ok(());
        }
        self.sweep_all(tools, regions, budget, settings)
    }

    /// Empties the oldest packs under former keys, which have about this many bytes. All leaves are swept, because only
    /// an empty pack frees space.
    pub(crate) fn reencrypt(
        &mut self,
        tools: &mut Tools,
        regions: &[Region],
        bytes: u64,
        settings: Compaction<'_>,
    ) -> Result<(), PushError> {
        self.list.choose_oldest(self.former.last().map_or(0, |former| former.end), bytes)?;
        self.sweep_all(tools, regions, Budget { leaves: u64::MAX, bytes: u64::MAX }, settings)
    }

    /// Empties the damaged packs. The positions whose chunks are unreadable become zero.
    pub(crate) fn evacuate(
        &mut self,
        tools: &mut Tools,
        regions: &[Region],
        from: Chunks<'_>,
        salvage: &Salvage,
    ) -> Result<(), PushError> {
        self.list.choose_these(&salvage.packs, self.first_own)?;
        let keeps = &|_, _| true;
        let settings =
            Compaction { keeps, is_thorough: true, from, progress: &NoProgress, salvage: Some(salvage) };
        self.sweep_all(tools, regions, Budget { leaves: u64::MAX, bytes: u64::MAX }, settings)?;
        if self.list.victim_bytes() == 0 { Ok(()) } else { Err(PushError::Broken) }
    }

    /// Sweeps the leaves from the cursor on, until the chosen packs are empty or the budget is spent.
    fn sweep_all(
        &mut self,
        tools: &mut Tools,
        regions: &[Region],
        mut budget: Budget,
        settings: Compaction<'_>,
    ) -> Result<(), PushError> {
        let (start, start_leaf) = match usize::from(self.sweep.0) {
            start if start < regions.len() => (start, self.sweep.1 / WIDTH),
            _ => (0, 0),
        };
        // The first region comes twice: from the cursor on, and finally up to the cursor.
        for (turn, slot) in (start..regions.len()).chain(0..regions.len().min(start + 1)).enumerate() {
            let from = if turn == 0 { start_leaf } else { 0 };
            let to = if turn == regions.len() { start_leaf } else { u64::MAX };
            if let Some(leaf) = self.sweep_region(tools, &regions[slot], from..to, &mut budget, settings)? {
                self.sweep = (slot as u8, leaf * WIDTH);
                break;
            }
        }
        Ok(())
    }

    /// Sweeps leaves of a region. Returns the one at which to continue, if the sweep ends there.
    fn sweep_region(
        &mut self,
        tools: &mut Tools,
        region: &Region,
        leaves: std::ops::Range<u64>,
        budget: &mut Budget,
        Compaction { from, progress, salvage, .. }: Compaction<'_>,
    ) -> Result<Option<u64>, PushError> {
        let name = &region.name;
        let mut moves = Moves { from, region: name, progress, salvage, chunks: Vec::new(), bytes: 0 };
        let mut next = leaves.start;
        let end = loop {
            if self.list.victim_bytes() <= moves.bytes || budget.leaves == 0 || budget.bytes == 0 {
                break Some(next);
            }
            check_cancelled(progress, name)?;
            let Some(number) = self.next_number(name, next)?.filter(|number| *number < leaves.end) else {
                break None;
            };
            let leaf = self.leaf(name, number)?;
            for (slot, chunk) in &leaf.slots {
                if self.list.is_victim(chunk) {
                    let pack = self.list.entry(chunk.pack)?.pack;
                    moves.chunks.push((number * WIDTH + u64::from(*slot), Location::Placed(pack, *chunk)));
                    moves.bytes += u64::from(chunk.weight);
                    budget.bytes = budget.bytes.saturating_sub(chunk.weight.into());
                }
            }
            if self.old_path(name, number)?.iter().any(|node| self.list.is_victim(node)) {
                self.replace_leaf(name, number, leaf)?;
            }
            if moves.chunks.len() + WIDTH as usize > limits::WINDOW_POSITIONS {
                self.copy(tools, region, &mut moves)?;
            }
            (next, budget.leaves) = (number + 1, budget.leaves - 1);
        };
        self.copy(tools, region, &mut moves)?;
        Ok(end)
    }

    fn copy(&mut self, tools: &mut Tools, region: &Region, moves: &mut Moves<'_>) -> Result<(), PushError> {
        let positions: Vec<u64> = moves.chunks.iter().map(|(position, _)| *position).collect();
        if !positions.is_empty() {
            self.store_unless(tools, Window { region, source: moves, positions: &positions }, &[])?;
        }
        (moves.chunks, moves.bytes) = (Vec::new(), 0);
        Ok(())
    }
}
