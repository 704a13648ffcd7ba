//! The first snapshot after a rollback. The VM reports its changes since the old snapshot that it was restored from,
//! but the new snapshot continues the one that was left. The chunks in which those two differ are therefore copied
//! from the old one first, so a rollback costs in proportion to what it undoes.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{LostChunks, RegionName, SnapshotId};
use sustain_store::{ChunkRead, Push, PushError, ReadError, RegionSource, SnapshotReader, Store};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The two snapshots of a rollback. While this exists, no rebase removes their data.
pub(super) struct Revert {
    old: SnapshotReader,
    left: SnapshotReader,
}

impl Revert {
    /// Parts of either may still be on peers.
    pub(super) fn open(store: &Store, old: SnapshotId, left: SnapshotId) -> Result<Self, ReadError> {
        Ok(Self { old: store.open_snapshot_fetching(old)?, left: store.open_snapshot_fetching(left)? })
    }

    /// The number of the old snapshot.
    pub(super) fn old_seq(&self) -> u64 {
        self.old.manifest().seq
    }

    pub(super) const fn lost_chunks(&self) -> Option<&LostChunks> {
        self.old.lost_chunks()
    }

    /// Gives a region of the push its old contents, unless it is in `done`.
    pub(super) fn apply(
        &self,
        push: &mut Push,
        name: &RegionName,
        done: &mut BTreeSet<RegionName>,
    ) -> Result<(), PushError> {
        let region = self.old.regions().iter().find(|region| region.name == *name);
        let Some(region) = region.filter(|_| done.insert(name.clone())) else { return Ok(()) };
        let source = OldRegion { reader: &self.old, name, bytes: region.bytes };
        if !self.left.regions().contains(region) {
            return push.ingest(name, &source);
        }
        let changed = self.old.differing(&self.left, name)?;
        push.ingest_changes(name, &source, &byte_ranges(changed.into_iter().flatten(), region.bytes))
    }
}

/// The bytes of ascending chunk positions, with neighbours joined.
fn byte_ranges(positions: impl Iterator<Item = u64>, region_bytes: u64) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for start in positions.map(|position| position * CHUNK) {
        let end = region_bytes.min(start + CHUNK);
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => ranges.push(start..end),
        }
    }
    ranges
}

struct OldRegion<'a> {
    reader: &'a SnapshotReader,
    name: &'a RegionName,
    bytes: u64,
}

impl OldRegion<'_> {
    fn read_chunk(&self, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.reader.read_chunk(self.name, position, buffer).map_err(io::Error::other)? == ChunkRead::Zero {
            buffer.fill(0);
        }
        Ok(())
    }
}

impl RegionSource for OldRegion<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        // A push reads whole chunks.
        if !offset.is_multiple_of(CHUNK) {
            return Err(io::Error::other("a read of a snapshot does not begin at a chunk"));
        }
        (offset / CHUNK..)
            .zip(buffer.chunks_mut(CHUNK_BYTES))
            .try_for_each(|(at, part)| self.read_chunk(at, part))
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(byte_ranges(self.reader.data_positions(self.name), self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sustain_proto::NodeId;
    use sustain_store::{PushLineage, PushRequest, StoreOptions};

    use super::*;

    /// A region in which each chunk is filled with one byte, and the last chunk is short.
    struct Chunks(Vec<u8>);

    impl RegionSource for Chunks {
        fn bytes(&self) -> u64 {
            self.0.len() as u64 * CHUNK - 100
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            let parts = buffer.chunks_mut(CHUNK_BYTES);
            parts.zip(&self.0[(offset / CHUNK) as usize..]).for_each(|(part, byte)| part.fill(*byte));
            Ok(())
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn a_reverted_region_equals_the_old_one(
            old in prop::collection::vec(0..3_u8, 5..7),
            left in prop::collection::vec(0..3_u8, 5..7),
        ) {
            let directory = tempfile::tempdir().unwrap();
            let options = StoreOptions { create: true, ..StoreOptions::default() };
            let store = Store::open(&directory.path().join("store"), options).unwrap();
            let name = RegionName::new("disk0").unwrap();
            let push = |fill: &dyn Fn(&mut Push)| {
                let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([1; 32]), nonce: 1 };
                let request = PushRequest { service: "shop".parse().unwrap(), lineage, time_ms: 0 };
                let mut push = store.begin_push(request).unwrap();
                fill(&mut push);
                push.commit().unwrap().snapshot
            };
            let [old, left] = [old, left].map(Chunks).map(|chunks| push(&|push| push.ingest(&name, &chunks).unwrap()));
            let revert = Revert::open(&store, old, left).unwrap();
            let new = push(&|push| revert.apply(push, &name, &mut BTreeSet::new()).unwrap());
            let content = |id| store.manifest(id).unwrap().0.content;
            prop_assert_eq!(content(new), content(old));
        }
    }
}
