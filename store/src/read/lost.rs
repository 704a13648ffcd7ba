//! Finds the sectors of a snapshot that are [lost](sustain_proto::LostChunks).

use std::ops::Range;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Loss, LostChunks, RegionName, SECTOR_BYTES, chunk_bytes_at, markers};

use super::reader::SnapshotReader;
use crate::error::ReadError;

/// Consecutive bytes that one damaged snapshot had.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostRange {
    /// Their offsets in the region.
    pub bytes: Range<u64>,
    /// That snapshot.
    pub loss: Loss,
}

impl LostRange {
    /// The positions of the chunks that it overlaps.
    #[must_use]
    pub const fn positions(&self) -> Range<u64> {
        self.bytes.start / CHUNK_BYTES as u64..self.bytes.end.div_ceil(CHUNK_BYTES as u64)
    }
}

impl SnapshotReader {
    /// The chunks in which a marker stands for lost data. [`SnapshotReader::read_chunk`] returns the markers.
    #[must_use]
    pub const fn lost_chunks(&self) -> Option<&LostChunks> {
        self.lost.as_ref()
    }

    /// Whether the chunk at a position is among the [`SnapshotReader::lost_chunks`].
    #[must_use]
    pub fn may_be_lost(&self, region: &RegionName, position: u64) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.contains(region, position))
    }

    /// Checks a part of the chunk that was read at a position, before that part is passed on as data.
    ///
    /// # Errors
    /// If it overlaps a lost sector.
    pub fn check_intact(
        &self,
        region: &RegionName,
        position: u64,
        chunk: &[u8],
        part: Range<usize>,
    ) -> Result<(), ReadError> {
        if !self.may_be_lost(region, position) {
            return Ok(());
        }
        let overlaps = |at: usize| at < part.end && part.start < at + SECTOR_BYTES;
        match markers(0, chunk).find(|(at, _)| overlaps(*at as usize)) {
            Some((at, _)) => Err(ReadError::Lost { offset: position * CHUNK_BYTES as u64 + at }),
            None => Ok(()),
        }
    }

    /// Reads the [`SnapshotReader::lost_chunks`], and lists what is lost in them.
    ///
    /// # Errors
    /// If one of them cannot be read.
    pub fn lost_ranges(&self) -> Result<Vec<LostRange>, ReadError> {
        let ranges = self.lost.iter().flat_map(LostChunks::ranges);
        self.lost_ranges_at(ranges.cloned().flatten())
    }

    /// Like [`SnapshotReader::lost_ranges`], but reads only the chunks at these ascending positions.
    ///
    /// # Errors
    /// If one of them cannot be read.
    pub fn lost_ranges_at(&self, positions: impl Iterator<Item = u64>) -> Result<Vec<LostRange>, ReadError> {
        let mut found: Vec<LostRange> = Vec::new();
        let Some(region) = self.lost.as_ref().map(|lost| &lost.region) else { return Ok(found) };
        for position in positions.take_while(|position| *position < self.view.count(region)) {
            let mut chunk = vec![0; chunk_bytes_at(self.view.bytes(region), position)];
            self.read_chunk(region, position, &mut chunk)?;
            for (at, loss) in markers(position * CHUNK_BYTES as u64, &chunk) {
                let end = at + SECTOR_BYTES as u64;
                match found.last_mut() {
                    Some(last) if last.bytes.end == at && last.loss == loss => last.bytes.end = end,
                    _ => found.push(LostRange { bytes: at..end, loss }),
                }
            }
        }
        Ok(found)
    }
}
