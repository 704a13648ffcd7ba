//! Recognises chunks that a format 2 base has at other positions, as far as a bounded table allows.

use std::collections::HashMap;

use sustain_proto::ChunkId;

use crate::error::ReadError;
use crate::format::block::Spot;
use crate::format::node::WIDTH;
use crate::format::truncated;
use crate::limits;
use crate::read::tree::Tree;

/// The positions of a base's first chunks, by the start of their ids. It grows with the work that pushes do anyway.
#[derive(Debug, Default)]
pub(crate) struct BaseTable {
    spots: HashMap<[u8; 8], Spot>,
    /// The region and the leaf at which it continues.
    next: (usize, u64),
}

impl BaseTable {
    /// Adds leaves in proportion to the positions that a push is about to read.
    pub(crate) fn grow(&mut self, tree: &Tree, positions: u64) -> Result<(), ReadError> {
        let mut leaves = limits::BASE_TABLE_LEAVES_MIN + positions / 4;
        while let Some(region) = tree.base.manifest.regions.get(self.next.0) {
            if leaves == 0 || self.spots.len() >= limits::BASE_TABLE_CHUNKS_MAX {
                break;
            }
            let Some(number) = tree.next_leaf(&region.name, self.next.1)? else {
                self.next = (self.next.0 + 1, 0);
                continue;
            };
            (self.next.1, leaves) = (number + 1, leaves - 1);
            for (slot, chunk) in tree.leaf(&region.name, number)?.iter().flat_map(|leaf| &leaf.slots) {
                let spot =
                    Spot { region: self.next.0 as u8, position: (number * WIDTH) as u32 + u32::from(*slot) };
                self.spots.entry(truncated(chunk.id.as_bytes())).or_insert(spot);
            }
        }
        Ok(())
    }

    /// A position at which the base has this chunk.
    pub(crate) fn find(&self, tree: &Tree, id: &ChunkId) -> Option<Spot> {
        let spot = *self.spots.get(&truncated(id.as_bytes()))?;
        tree.at(spot).ok()?.is_some_and(|chunk| chunk.id == *id).then_some(spot)
    }
}
