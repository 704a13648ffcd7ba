//! Encodes a fragment on demand from a local pack, so that a node with the pack need not store its fragments.

use std::fmt;

use sustain_proto::{Cut, GroupHasher, GroupList, PackId};

use super::error::FragmentError;
use super::open::FragmentOpener;
use crate::format::coding::Recipe;
use crate::limits;
use crate::read::query::{PackReader, read_pack};

/// Reads a fragment by encoding it from a local pack. The pack is not verified here; the receiver verifies each
/// group.
pub struct CutReader {
    reader: PackReader,
    cut: Cut,
    recipe: Recipe,
}

impl fmt::Debug for CutReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CutReader").field("cut", &self.cut).finish_non_exhaustive()
    }
}

/// Implements [`Store::open_cut`](crate::Store::open_cut).
pub(crate) fn open_cut(
    FragmentOpener { catalog, codes, .. }: &FragmentOpener,
    pack: PackId,
    cut: Cut,
    index: u8,
) -> Result<CutReader, FragmentError> {
    cut.check()?;
    let shards: Vec<u8> = (0..cut.needed).collect();
    let recipe = codes.of(&cut).recipe(&shards, &[index]);
    let recipe = recipe.map_err(|_| FragmentError::NoIndex { index, total: cut.total })?;
    Ok(CutReader { reader: read_pack(catalog, pack)?, cut, recipe })
}

impl CutReader {
    /// The fragment's size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.cut.fragment_bytes(self.reader.len())
    }

    /// Fills the buffer from this offset. This reads `needed` times as many bytes of the pack.
    ///
    /// # Errors
    /// If the range is beyond the fragment's end, or the disk fails.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), FragmentError> {
        let extent_bytes = u64::from(self.cut.extent_bytes);
        let full_shard = self.cut.shard_bytes(extent_bytes);
        let needed = usize::from(self.cut.needed);
        let (mut at, mut rest, mut shards) = (offset, buf, Vec::new());
        while !rest.is_empty() {
            let start = at / full_shard * extent_bytes;
            let bytes = self.reader.len().saturating_sub(start).min(extent_bytes);
            let shard = self.cut.shard_bytes(bytes);
            let inside = at % full_shard;
            let part = shard.saturating_sub(inside).min(rest.len() as u64) as usize;
            if part == 0 {
                return Err(crate::format::coding::CodingError::Lengths.into());
            }
            let (now, later) = rest.split_at_mut(part);
            shards.clear();
            shards.resize(part * needed, 0);
            for (number, input) in shards.chunks_exact_mut(part).enumerate() {
                let first = number as u64 * shard + inside;
                // Bytes beyond the extent's end count as zeros.
                let there = bytes.saturating_sub(first).min(part as u64) as usize;
                self.reader.read_at(start + first.min(bytes), &mut input[..there])?;
            }
            let inputs: Vec<&[u8]> = shards.chunks_exact(part).collect();
            self.recipe.apply(&inputs, &mut [now])?;
            (at, rest) = (at + part as u64, later);
        }
        Ok(())
    }

    /// Computes the group list, which encodes the entire fragment.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn groups(&self) -> Result<GroupList, FragmentError> {
        let mut hasher = GroupHasher::default();
        let mut buffer = vec![0; limits::CODED_BYTES as usize / usize::from(self.cut.needed)];
        let mut at = 0;
        while at < self.bytes() {
            let part = (self.bytes() - at).min(buffer.len() as u64) as usize;
            self.read_at(at, &mut buffer[..part])?;
            hasher.update(&buffer[..part]);
            at += part as u64;
        }
        Ok(hasher.finish())
    }
}
