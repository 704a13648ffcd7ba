//! The allocation map of a layer: a file with two bits per unit.
//!
//! ```text
//! 0     magic, version, layer id, disk bytes, unit bytes
//! 56    1 if the layer is in use; 0 if it is only prepared
//! 57    1 if the layer is frozen and has a summary; earlier releases neither write nor read one
//! 2048  the summary
//! 4096  two bits per unit: 0 absent · 1 data · 2 zero · 3 stored; sparse where all units are absent
//! ```
//! Only the page cache holds it in memory, so neither opening a map nor keeping it open costs more for a large disk.
//! Written data survives a kill; see [`crate::disk`] for a host crash.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::Mutex;
use rustix::fs::{Advice, SeekFrom};
use rustix::io::Errno;

use super::reserve;
use super::summary::{SUMMARY_BYTES, Summary};

const MAGIC: &[u8; 8] = b"SUSTLAYR";
const VERSION: u32 = 1;
const HEAD_BYTES: u64 = 4_096;
/// Offset of the in-use flag.
const IN_USE_AT: u64 = 56;
/// Offsets of the flag that announces a summary, and of the summary.
const HAS_SUMMARY_AT: u64 = 57;
const SUMMARY_AT: u64 = HEAD_BYTES - SUMMARY_BYTES as u64;

/// The most that is read or written at once.
const PAGE_BYTES: u64 = 4_096;
const UNITS_PER_BYTE: u64 = 4;
const UNITS_PER_PAGE: u64 = UNITS_PER_BYTE * PAGE_BYTES;
/// The lower bit of each unit.
const LOWER_BITS: u8 = 0x55;

/// The state of a unit in a layer. The discriminants are the two bits that the map stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Not in this layer; read from the layer below.
    Absent = 0,
    /// Stored in the data file.
    Data = 1,
    /// All zeros, not stored.
    Zero = 2,
    /// Evicted from the lowest layer and from the base; read from the node's newest stored snapshot.
    Stored = 3,
}

/// Identifies a map. A file with a different geometry or layer id is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Geometry {
    pub(crate) layer: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) unit_bytes: u64,
}

impl Geometry {
    pub(crate) fn units(&self) -> u64 {
        self.disk_bytes.div_ceil(self.unit_bytes)
    }

    fn map_bytes(&self) -> u64 {
        HEAD_BYTES + self.units().div_ceil(UNITS_PER_PAGE) * PAGE_BYTES
    }

    fn head(&self) -> [u8; IN_USE_AT as usize] {
        let mut head = [0; IN_USE_AT as usize];
        head[..8].copy_from_slice(MAGIC);
        head[8..12].copy_from_slice(&VERSION.to_le_bytes());
        for (at, value) in [(16, self.layer), (24, self.disk_bytes), (32, self.unit_bytes)] {
            head[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
        head
    }
}

/// The map of one layer. Any process may read it, and one changes it.
#[derive(Debug)]
pub(crate) struct Map {
    file: File,
    units: u64,
    /// The numbers of data units and zero units, once they are known. Held while the file is changed.
    counts: Mutex<Option<(u64, u64)>>,
    /// The summary is known to the process that changes the map, and to every reader of a frozen map.
    summary: Mutex<Option<Summary>>,
}

impl Map {
    /// Creates the file with all units absent.
    pub(crate) fn create(path: &Path, geometry: &Geometry, in_use: bool) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(geometry.map_bytes())?;
        reserve::write_at(&file, &geometry.head(), 0)?;
        file.write_all_at(&[u8::from(in_use)], IN_USE_AT)?;
        let map = Self::new(file, geometry, Some((0, 0)));
        *map.summary.lock() = Some(Summary::empty());
        Ok(map)
    }

    /// Opens an existing file, and validates its header.
    pub(crate) fn open(path: &Path, geometry: &Geometry) -> io::Result<Self> {
        let map = Self::new(OpenOptions::new().read(true).write(true).open(path)?, geometry, None);
        let mut head = [0; IN_USE_AT as usize];
        map.file.read_exact_at(&mut head, 0)?;
        if head[..8] == *MAGIC && head[8..12] != VERSION.to_le_bytes() {
            return Err(damaged(path, "has an unsupported version"));
        }
        if head != geometry.head() || map.file.metadata()?.len() != geometry.map_bytes() {
            return Err(damaged(path, "is not the map of this layer"));
        }
        *map.summary.lock() = map.load_summary()?;
        Ok(map)
    }

    fn load_summary(&self) -> io::Result<Option<Summary>> {
        if !self.has_flag(HAS_SUMMARY_AT)? {
            return Ok(None);
        }
        let mut summary = Summary::empty();
        self.file.read_exact_at(&mut summary.0, SUMMARY_AT)?;
        Ok(Some(summary))
    }

    /// Stores the summary for other processes. The map must never change again.
    pub(crate) fn store_summary(&self) -> io::Result<()> {
        if let Some(summary) = &*self.summary.lock() {
            self.file.write_all_at(&summary.0, SUMMARY_AT)?;
            self.file.write_all_at(&[1], HAS_SUMMARY_AT)?;
        }
        Ok(())
    }

    /// The first of these units that may be marked, or the end of the range. Does not read the map.
    fn skip_absent(&self, units: &Range<u64>) -> u64 {
        if let Some(summary) = &*self.summary.lock() {
            return summary.first_in(units).unwrap_or(units.end);
        }
        let offset = HEAD_BYTES + units.start / UNITS_PER_BYTE;
        match rustix::fs::seek(&self.file, SeekFrom::Data(offset)) {
            Ok(data) if data > offset => units.end.min((data - HEAD_BYTES) * UNITS_PER_BYTE),
            Err(Errno::NXIO) => units.end,
            // There is data here, or the file system does not report holes.
            _ => units.start,
        }
    }

    /// Changes the disk size in a map that nobody has open. Added units are absent.
    pub(crate) fn resize(path: &Path, geometry: &Geometry) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        file.set_len(geometry.map_bytes())?;
        file.write_all_at(&geometry.head(), 0)
    }

    fn new(file: File, geometry: &Geometry, counts: Option<(u64, u64)>) -> Self {
        // Read-ahead would fill the page cache with holes. It is only a hint.
        let _ = rustix::fs::fadvise(&file, 0, None, Advice::Random);
        Self { file, units: geometry.units(), counts: Mutex::new(counts), summary: Mutex::new(None) }
    }

    /// The state of a unit.
    pub(crate) fn get(&self, unit: u64) -> io::Result<Unit> {
        self.runs(unit..unit + 1).next().map_or(Ok(Unit::Absent), |run| run.map(|(_, state)| state))
    }

    /// Splits a range into maximal runs of one state. Large holes in the file are not read.
    pub(crate) fn runs(&self, range: Range<u64>) -> Runs<'_> {
        debug_assert!(range.end <= self.units, "a range past the end of the disk");
        Runs { map: self, left: range, window: Vec::new(), window_start: 0 }
    }

    /// Ranges of units that are not absent, with their states.
    pub(crate) fn present(&self) -> impl Iterator<Item = io::Result<(Range<u64>, Unit)>> {
        self.runs(0..self.units).filter(|run| !matches!(run, Ok((_, Unit::Absent))))
    }

    /// Sets the state of a range of units. After an error the range may be partly updated, but the file contains no
    /// mark that a successful call would not have made.
    pub(crate) fn set(&self, range: Range<u64>, to: Unit) -> io::Result<()> {
        debug_assert!(range.end <= self.units, "a mark past the end of the disk");
        let mut counts = self.counts.lock();
        if let Some(summary) = &mut *self.summary.lock() {
            summary.add(&range);
        }
        let mut at = range.start;
        while at < range.end {
            let end = range.end.min((at / UNITS_PER_PAGE + 1) * UNITS_PER_PAGE);
            let first = at / UNITS_PER_BYTE;
            let mut old = vec![0; (end.div_ceil(UNITS_PER_BYTE) - first) as usize];
            self.file.read_exact_at(&mut old, HEAD_BYTES + first)?;
            let new = marked(&old, at % UNITS_PER_BYTE..end - first * UNITS_PER_BYTE, to);
            if new != old {
                reserve::write_at(&self.file, &new, HEAD_BYTES + first)?;
                let (before, after) = (count(&old), count(&new));
                *counts = counts.map(|(data, zero)| (data + after.0 - before.0, zero + after.1 - before.1));
            }
            at = end;
        }
        Ok(())
    }

    /// The numbers of data units and zero units, for the process that changes the map. The first call for an opened
    /// map reads and summarizes all of it.
    pub(crate) fn count(&self) -> io::Result<(u64, u64)> {
        let mut counts = self.counts.lock();
        if let Some(known) = *counts {
            return Ok(known);
        }
        let (mut data, mut zero) = (0, 0);
        let mut summary = Summary::empty();
        for run in self.present() {
            let (units, state) = run?;
            summary.add(&units);
            match state {
                Unit::Data => data += units.end - units.start,
                Unit::Zero => zero += units.end - units.start,
                Unit::Absent | Unit::Stored => {}
            }
        }
        *self.summary.lock() = Some(summary);
        Ok(*counts.insert((data, zero)))
    }

    /// Reads the in-use flag.
    pub(crate) fn is_in_use(&self) -> io::Result<bool> {
        self.has_flag(IN_USE_AT)
    }

    fn has_flag(&self, offset: u64) -> io::Result<bool> {
        let mut byte = [0];
        self.file.read_exact_at(&mut byte, offset)?;
        Ok(byte[0] == 1)
    }

    /// Sets the in-use flag, with a one-byte write.
    pub(crate) fn activate(&self) -> io::Result<()> {
        self.file.write_all_at(&[1], IN_USE_AT)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// These bytes, with a range of their units set. The range touches the first and the last byte.
fn marked(old: &[u8], units: Range<u64>, to: Unit) -> Vec<u8> {
    let mut new = vec![LOWER_BITS * to as u8; old.len()];
    for unit in (0..units.start).chain(units.end..old.len() as u64 * UNITS_PER_BYTE) {
        let (byte, mask) = ((unit / UNITS_PER_BYTE) as usize, 3 << (2 * (unit % UNITS_PER_BYTE)));
        new[byte] = new[byte] & !mask | old[byte] & mask;
    }
    new
}

/// The numbers of data units and zero units in these bytes.
fn count(bytes: &[u8]) -> (u64, u64) {
    let only =
        |one: fn(u8) -> u8| bytes.iter().map(|byte| u64::from((one(*byte) & LOWER_BITS).count_ones())).sum();
    (only(|byte| byte & !(byte >> 1)), only(|byte| byte >> 1 & !byte))
}

/// The number of bytes at the start that have this value. Each cut scans kilobytes, so they are compared in blocks.
fn leading_count(bytes: &[u8], value: u8) -> usize {
    let block = [value; 128];
    let whole = bytes.chunks(block.len()).take_while(|chunk| **chunk == block).count() * block.len();
    whole + bytes[whole..].iter().take_while(|byte| **byte == value).count()
}

/// The iterator of [`Map::runs`]. It ends after an error.
pub(crate) struct Runs<'a> {
    map: &'a Map,
    left: Range<u64>,
    /// The bytes that were read last, and the number of the first.
    window: Vec<u8>,
    window_start: u64,
}

impl Runs<'_> {
    /// The state of the next unit, and the end of some units that have the same.
    fn peek(&mut self) -> io::Result<(Unit, u64)> {
        let (at, byte) = (self.left.start, self.left.start / UNITS_PER_BYTE);
        if byte >= self.window_start + self.window.len() as u64 {
            let bytes = self.left.end.div_ceil(UNITS_PER_BYTE) - byte;
            if bytes > PAGE_BYTES {
                let absent_end = self.map.skip_absent(&self.left);
                if absent_end > at {
                    return Ok((Unit::Absent, absent_end));
                }
            }
            self.window.resize(bytes.min(PAGE_BYTES - byte % PAGE_BYTES) as usize, 0);
            self.window_start = byte;
            self.map.file.read_exact_at(&mut self.window, HEAD_BYTES + byte)?;
        }
        let bytes = &self.window[(byte - self.window_start) as usize..];
        let state = match bytes[0] >> (2 * (at % UNITS_PER_BYTE)) & 3 {
            0 => Unit::Absent,
            1 => Unit::Data,
            2 => Unit::Zero,
            _ => Unit::Stored,
        };
        let uniform = leading_count(bytes, LOWER_BITS * state as u8) as u64;
        Ok((state, ((byte + uniform) * UNITS_PER_BYTE).max(at + 1)))
    }
}

impl Iterator for Runs<'_> {
    type Item = io::Result<(Range<u64>, Unit)>;

    fn next(&mut self) -> Option<Self::Item> {
        let (start, mut run) = (self.left.start, None);
        while !self.left.is_empty() {
            match self.peek() {
                Ok((state, end)) if *run.get_or_insert(state) == state => {
                    self.left.start = end.min(self.left.end)
                }
                Ok(_) => break,
                Err(error) => {
                    self.left.start = self.left.end;
                    return Some(Err(error));
                }
            }
        }
        run.map(|state| Ok((start..self.left.start, state)))
    }
}

fn damaged(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::disk::storage::summary::SECTION_UNITS;

    fn geometry(units: u64) -> Geometry {
        Geometry { layer: 3, disk_bytes: units * 4_096, unit_bytes: 4_096 }
    }

    proptest! {
        /// The marks are near the borders of sections. Only `SEEK_DATA` would move a file's position.
        #[test]
        fn a_summary_hides_no_mark_and_replaces_seeking(
            marks in prop::collection::vec((1_u64..18, 0_u64..3, 0_u64..2, 0_u64..3, 0_u8..3), 1..5)
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("map");
            let geometry = geometry(20 * SECTION_UNITS);
            let created = Map::create(&path, &geometry, true).unwrap();
            for (section, before, sections, after, to) in marks {
                let range = section * SECTION_UNITS - before..(section + sections) * SECTION_UNITS + after;
                created.set(range, [Unit::Absent, Unit::Data, Unit::Zero][to as usize]).unwrap();
            }
            let present = |map: &Map| map.present().map(Result::unwrap).collect::<Vec<_>>();
            let reopened = Map::open(&path, &geometry).unwrap();
            let expected = present(&reopened);
            reopened.count().unwrap();
            reopened.store_summary().unwrap();
            for map in [created, Map::open(&path, &geometry).unwrap()] {
                prop_assert_eq!(&present(&map), &expected);
                prop_assert_eq!(rustix::fs::tell(&map.file).unwrap(), 0);
            }
        }

        /// After any marks, both the open map and a reopened one match an array.
        #[test]
        fn a_map_matches_an_array_after_reopening(
            marks in prop::collection::vec((0_u64..40_000, 0_u64..20_000, 0_u8..3), 1..12)
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("map");
            let geometry = geometry(40_000);
            let map = Map::create(&path, &geometry, true).unwrap();
            let mut model = vec![Unit::Absent; 40_000];
            for (start, length, to) in marks {
                let range = start..40_000.min(start + length);
                let to = [Unit::Absent, Unit::Data, Unit::Zero][to as usize];
                map.set(range.clone(), to).unwrap();
                model[range.start as usize..range.end as usize].fill(to);
            }
            for map in [&map, &Map::open(&path, &geometry).unwrap()] {
                let runs = map.runs(0..40_000).map(Result::unwrap);
                let found: Vec<Unit> = runs.flat_map(|(units, state)| units.map(move |_| state)).collect();
                prop_assert!(found == model);
                for (units, state) in map.runs(0..40_000).map(Result::unwrap) {
                    prop_assert_eq!([units.start, units.end - 1].map(|unit| map.get(unit).unwrap()), [state; 2]);
                    prop_assert!(model.get(units.end as usize) != Some(&state));
                }
                let present: u64 = map.present().map(|run| run.unwrap().0.count() as u64).sum();
                let (data, zero) = map.count().unwrap();
                prop_assert_eq!(zero, model.iter().filter(|unit| **unit == Unit::Zero).count() as u64);
                prop_assert_eq!(present, data + zero);
                prop_assert_eq!(present, model.iter().filter(|unit| **unit != Unit::Absent).count() as u64);
            }
        }
    }

    #[test]
    fn mismatched_and_corrupt_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("map");
        let map = Map::create(&path, &geometry(10), false).unwrap();
        assert!(!map.is_in_use().unwrap());
        map.activate().unwrap();
        assert!(Map::open(&path, &geometry(10)).unwrap().is_in_use().unwrap());
        let refusal = |geometry: &Geometry| {
            Map::open(&path, geometry).and_then(|map| map.count()).unwrap_err().to_string()
        };
        assert!(refusal(&geometry(11)).contains("not the map of this layer"));
        assert!(refusal(&Geometry { layer: 4, ..geometry(10) }).contains("not the map"));
        map.file.write_all_at(&[9], 8).unwrap();
        assert!(refusal(&geometry(10)).contains("unsupported version"));
    }
}
