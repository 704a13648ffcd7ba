//! The record of data that no node could read. A *marker* takes the place of each lost sector, so that snapshots, logs
//! and partial overwrites carry the loss like any other contents. An extension of the manifest lists the chunks in
//! which a marker has that meaning, because elsewhere the same bytes may be a user's.

use std::ops::Range;

use crate::human::Size;
use crate::{Extension, Manifest, ManifestV2, RegionName, VersionedManifest};

/// The size of a marker, which is the least that a guest can overwrite.
pub const SECTOR_BYTES: usize = 512;

const MAGIC: &[u8; 32] = b"sustain: this sector was lost.\n\0";

const TAG: u32 = u32::from_be_bytes(*b"lost");

/// The most ranges in a manifest. They take half of the room for extensions.
const RANGES_MAX: usize = 64;

/// The damaged snapshot that had a lost sector, and that has it again once it is repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loss {
    seq: u64,
    nonce: u64,
}

impl Loss {
    /// The start of the name of each pin that keeps such a snapshot.
    pub const PIN_PREFIX: &str = "before-loss-";

    /// The loss of data of this snapshot.
    #[must_use]
    pub const fn of(manifest: &Manifest) -> Self {
        Self { seq: manifest.seq, nonce: manifest.term.nonce }
    }

    /// The name of the pin that keeps the snapshot.
    #[must_use]
    pub fn pin_name(self) -> String {
        format!("{}{}-{:08x}", Self::PIN_PREFIX, self.seq, self.nonce as u32)
    }

    /// Fills whole sectors with markers.
    pub fn mark(self, sectors: &mut [u8]) {
        let mut marker = [MAGIC.as_slice(), &self.seq.to_le_bytes(), &self.nonce.to_le_bytes()].concat();
        marker.resize(SECTOR_BYTES, 0);
        for sector in sectors.chunks_mut(SECTOR_BYTES) {
            sector.copy_from_slice(&marker[..sector.len()]);
        }
    }

    fn decode(sector: &[u8]) -> Option<Self> {
        let (seq, rest) = sector.strip_prefix(MAGIC)?.split_first_chunk()?;
        Some(Self { seq: u64::from_le_bytes(*seq), nonce: u64::from_le_bytes(*rest.first_chunk()?) })
    }
}

/// Finds the markers in bytes that begin at this offset of their region, and gives the offset of each.
pub fn markers(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, Loss)> + '_ {
    let first = offset.next_multiple_of(SECTOR_BYTES as u64);
    let sectors = bytes.get((first - offset) as usize..).unwrap_or_default().chunks(SECTOR_BYTES);
    (first..).step_by(SECTOR_BYTES).zip(sectors).filter_map(|(at, sector)| Some((at, Loss::decode(sector)?)))
}

/// Tells a user that a copy of a region has markers of this size.
#[must_use]
pub fn describe_markers(bytes: u64) -> String {
    format!(
        "{} of the disk had been lost; those sectors begin with \"sustain: this sector was lost\"",
        Size(bytes)
    )
}

/// The chunks of one region that may have markers. Descendants of a snapshot inherit them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostChunks {
    /// The region.
    pub region: RegionName,
    /// Disjoint ranges of positions, in ascending order.
    ranges: Vec<Range<u64>>,
}

impl LostChunks {
    /// No chunks of a region.
    #[must_use]
    pub const fn new(region: RegionName) -> Self {
        Self { region, ranges: Vec::new() }
    }

    /// The chunks that a manifest lists, if there are any.
    #[must_use]
    pub fn of(manifest: &VersionedManifest) -> Option<Self> {
        let extension = manifest.v2.as_ref()?.extensions.iter().find(|extension| extension.tag == TAG)?;
        Self::decode(&extension.bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first()?;
        let (name, rest) = rest.split_at_checked(usize::from(*length))?;
        let range = |entry: &[u8]| {
            let (start, end) = entry.split_first_chunk()?;
            Some(u32::from_le_bytes(*start).into()..u32::from_le_bytes(end.try_into().ok()?).into())
        };
        let region = RegionName::new(std::str::from_utf8(name).ok()?).ok()?;
        Some(Self { region, ranges: rest.chunks(8).map(range).collect::<Option<_>>()? })
    }

    /// Lists the chunks in the fields of a manifest.
    pub fn record(&self, v2: &mut ManifestV2) {
        let name = self.region.as_str().as_bytes();
        let mut bytes = [&[name.len() as u8], name].concat();
        // A region has fewer than 2³² chunks.
        for position in self.ranges.iter().flat_map(|range| [range.start, range.end]) {
            bytes.extend((position as u32).to_le_bytes());
        }
        v2.extensions.retain(|extension| extension.tag != TAG);
        v2.extensions.push(Extension { tag: TAG, bytes });
        v2.extensions.sort_by_key(|extension| extension.tag);
    }

    /// Adds ranges of positions. Once there are too many ranges, those with the smallest gaps are joined.
    pub fn add(&mut self, positions: impl IntoIterator<Item = Range<u64>>) {
        let mut all = std::mem::take(&mut self.ranges);
        all.extend(positions);
        all.sort_unstable_by_key(|range| range.start);
        let all = joined(all, 0);
        let mut gaps: Vec<u64> = all.windows(2).map(|pair| pair[1].start - pair[0].end).collect();
        gaps.sort_unstable_by(|one, other| other.cmp(one));
        self.ranges = joined(all, gaps.get(RANGES_MAX - 1).copied().unwrap_or(0));
    }

    /// The positions, as ascending ranges.
    #[must_use]
    pub fn ranges(&self) -> &[Range<u64>] {
        &self.ranges
    }

    /// Whether a marker in this chunk stands for lost data.
    #[must_use]
    pub fn contains(&self, region: &RegionName, position: u64) -> bool {
        self.region == *region && self.ranges.iter().any(|range| range.contains(&position))
    }
}

/// Joins ascending ranges that are at most this far apart.
fn joined(mut ranges: Vec<Range<u64>>, gap: u64) -> Vec<Range<u64>> {
    ranges.dedup_by(|next, last| {
        let is_near = next.start <= last.end + gap;
        if is_near {
            last.end = last.end.max(next.end);
        }
        is_near
    });
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LOSS: Loss = Loss { seq: 7, nonce: 0x0102_0304_0506_0708 };

    #[test]
    fn the_encodings_are_frozen() {
        let mut sector = [1; SECTOR_BYTES];
        LOSS.mark(&mut sector);
        let (head, rest) = sector.split_at(48);
        assert_eq!(
            head,
            b"sustain: this sector was lost.\n\0\x07\0\0\0\0\0\0\0\x08\x07\x06\x05\x04\x03\x02\x01"
        );
        assert!(crate::is_zero(rest));
        assert_eq!(LOSS.pin_name(), "before-loss-7-05060708");

        let mut lost = LostChunks::new(RegionName::new("disk0").unwrap());
        lost.add([258..259, 3..4, 4..5]);
        let mut v2 = ManifestV2::default();
        lost.record(&mut v2);
        assert_eq!(v2.extensions[0].tag, 1_819_243_380);
        assert_eq!(v2.extensions[0].bytes, b"\x05disk0\x03\0\0\0\x05\0\0\0\x02\x01\0\0\x03\x01\0\0");
    }

    #[test]
    fn a_marker_counts_only_at_the_start_of_a_sector() {
        let mut bytes = vec![0; 4 * SECTOR_BYTES];
        LOSS.mark(&mut bytes[100..][..SECTOR_BYTES]);
        assert_eq!(markers(1_024, &bytes).count(), 0);
        assert_eq!(markers(924, &bytes).collect::<Vec<_>>(), [(1_024, LOSS)]);
    }

    proptest! {
        #[test]
        fn a_manifest_has_room_for_any_positions(
            batches in prop::collection::vec(prop::collection::vec(0..100_000_u64, 1..200), 1..4),
        ) {
            let region = RegionName::new("disk0").unwrap();
            let mut lost = LostChunks::new(region.clone());
            batches.iter().for_each(|batch| lost.add(batch.iter().map(|at| *at..at + 1)));
            let mut v2 = ManifestV2::default();
            lost.record(&mut v2);
            let read = LostChunks::decode(&v2.extensions[0].bytes).unwrap();
            prop_assert!(read.ranges.len() <= RANGES_MAX);
            prop_assert!(batches.iter().flatten().all(|position| read.contains(&region, *position)));
        }

        #[test]
        fn any_bytes_decode_without_a_panic(bytes in prop::collection::vec(0..8_u8, 0..40)) {
            let _ = LostChunks::decode(&bytes);
        }
    }
}
