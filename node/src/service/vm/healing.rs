//! Recovers lost sectors from the snapshot that had them, once a good copy of its damaged pack has turned up.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Loss, RegionName, SECTOR_BYTES, SnapshotId, chunk_bytes_at, markers};
use sustain_store::{
    LostRange, Push, PushError, ReadError, RegionSource, SnapshotReader, Store, damaged_pack,
};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The chunks with markers whose original contents can be read.
pub(super) struct Healing {
    original: SnapshotReader,
    region: RegionName,
    positions: BTreeSet<u64>,
}

impl Healing {
    /// Looks for such chunks in `current`, of which `original` is an ancestor.
    pub(super) fn find(
        store: &Store,
        original: SnapshotId,
        current: SnapshotId,
    ) -> Result<Option<Self>, ReadError> {
        let current = store.open_snapshot(current)?;
        let Some(lost) = current.lost_chunks() else { return Ok(None) };
        let original = store.open_snapshot(original)?;
        let loss = Loss::of(original.manifest());
        let ranges = current.lost_ranges()?;
        let positions = ranges.iter().filter(|range| range.loss == loss).flat_map(LostRange::positions);
        let mut healing = Self { original, region: lost.region.clone(), positions: BTreeSet::new() };
        for position in positions {
            match healing.read(position) {
                Ok(_) => {
                    healing.positions.insert(position);
                }
                Err(error) if damaged_pack(&error).is_some() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Some(healing).filter(|healing| !healing.positions.is_empty()))
    }

    /// Reads an original chunk, and fills it up with zeros.
    fn read(&self, position: u64) -> Result<Vec<u8>, ReadError> {
        let region = self.original.regions().iter().find(|region| region.name == self.region);
        let bytes = chunk_bytes_at(region.map_or(0, |region| region.bytes), position);
        let mut chunk = vec![0; CHUNK_BYTES];
        self.original.read_chunk(&self.region, position, &mut chunk[..bytes])?;
        Ok(chunk)
    }

    /// Stores the chunks again, if they are of this region. What the guest has written since the loss stays.
    pub(super) fn apply(
        &self,
        push: &mut Push,
        name: &RegionName,
        source: &dyn RegionSource,
    ) -> Result<(), PushError> {
        if *name != self.region {
            return Ok(());
        }
        let ranges: Vec<Range<u64>> = self.positions.iter().map(|at| at * CHUNK..(at + 1) * CHUNK).collect();
        push.ingest_changes(name, &Healed { healing: self, source }, &ranges)
    }
}

struct Healed<'a> {
    healing: &'a Healing,
    source: &'a dyn RegionSource,
}

impl RegionSource for Healed<'_> {
    fn bytes(&self) -> u64 {
        self.source.bytes()
    }

    /// A push reads one chunk at a time.
    fn read_at(&self, offset: u64, chunk: &mut [u8]) -> io::Result<()> {
        self.source.read_at(offset, chunk)?;
        let original = self.healing.read(offset / CHUNK).map_err(io::Error::other)?;
        let loss = Loss::of(self.healing.original.manifest());
        for (sector, was) in chunk.chunks_mut(SECTOR_BYTES).zip(original.chunks(SECTOR_BYTES)) {
            if markers(0, sector).any(|(_, found)| found == loss) {
                sector.copy_from_slice(&was[..sector.len()]);
            }
        }
        Ok(())
    }
}
