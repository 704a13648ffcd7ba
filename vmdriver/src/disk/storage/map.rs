//! The allocation map of a layer: two bits per unit, in a file and in memory.
//!
//! ```text
//! 0     magic, version, layer id, disk bytes, unit bytes
//! 56    1 if the layer is in use; 0 if it is only prepared
//! 4096  two bits per unit: 0 absent · 1 data · 2 zero; sparse where all units are absent
//! ```
//! The file is updated before memory, so no reader acts on a mark that a crash of this process would undo. Written
//! data survives a kill; see [`crate::disk`] for a host crash.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use sustain_store::{FileSource, RegionSource};

use super::reserve;

const MAGIC: &[u8; 8] = b"SUSTLAYR";
const VERSION: u32 = 1;
const HEAD_BYTES: u64 = 4_096;
/// Offset of the in-use flag.
const IN_USE_AT: u64 = 56;

const UNITS_PER_WORD: u64 = 32;
const WORDS_PER_PAGE: usize = 512;
const UNITS_PER_PAGE: u64 = UNITS_PER_WORD * WORDS_PER_PAGE as u64;
/// The lower bit of each unit.
const LOWER_BITS: u64 = 0x5555_5555_5555_5555;

/// The state of a unit in a layer. The discriminants are the two bits that the map stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Not in this layer; read from the layer below.
    Absent = 0,
    /// Stored in the data file.
    Data = 1,
    /// All zeros, not stored.
    Zero = 2,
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

type Page = Box<[AtomicU64; WORDS_PER_PAGE]>;

/// The map of one layer.
#[derive(Debug)]
pub(crate) struct Map {
    file: File,
    units: u64,
    /// Allocated only for pages with at least one marked unit.
    pages: Vec<OnceLock<Page>>,
    /// Held across the file write and the in-memory update.
    change: Mutex<()>,
}

impl Map {
    /// Creates the file with all units absent.
    pub(crate) fn create(path: &Path, geometry: &Geometry, in_use: bool) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(HEAD_BYTES + pages_of(geometry.units()) * HEAD_BYTES)?;
        reserve::write_at(&file, &geometry.head(), 0)?;
        file.write_all_at(&[u8::from(in_use)], IN_USE_AT)?;
        Ok(Self::empty(file, geometry))
    }

    /// Opens and validates an existing file.
    pub(crate) fn open(path: &Path, geometry: &Geometry) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let mut head = [0; IN_USE_AT as usize];
        file.read_exact_at(&mut head, 0)?;
        if head[..8] == *MAGIC && head[8..12] != VERSION.to_le_bytes() {
            return Err(damaged(path, "has an unsupported version"));
        }
        let bytes = HEAD_BYTES + pages_of(geometry.units()) * HEAD_BYTES;
        if head != geometry.head() || file.metadata()?.len() != bytes {
            return Err(damaged(path, "is not the map of this layer"));
        }
        let map = Self::empty(file, geometry);
        map.load(path)?;
        Ok(map)
    }

    /// Changes the disk size in a map that nobody has open. Added units are absent.
    pub(crate) fn resize(path: &Path, geometry: &Geometry) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        file.set_len(HEAD_BYTES + pages_of(geometry.units()) * HEAD_BYTES)?;
        file.write_all_at(&geometry.head(), 0)
    }

    fn empty(file: File, geometry: &Geometry) -> Self {
        let pages = (0..pages_of(geometry.units())).map(|_| OnceLock::new()).collect();
        Self { file, units: geometry.units(), pages, change: Mutex::new(()) }
    }

    fn load(&self, path: &Path) -> io::Result<()> {
        let source = FileSource::from_file(self.file.try_clone()?)?;
        for range in source.data_ranges()? {
            let first = range.start.saturating_sub(HEAD_BYTES) / HEAD_BYTES;
            for number in first..range.end.saturating_sub(HEAD_BYTES).div_ceil(HEAD_BYTES) {
                let mut bytes = [0; HEAD_BYTES as usize];
                self.file.read_exact_at(&mut bytes, HEAD_BYTES + number * HEAD_BYTES)?;
                let mut words = [0; WORDS_PER_PAGE];
                for (word, bytes) in words.iter_mut().zip(bytes.chunks_exact(8)) {
                    *word = bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
                    if *word & *word >> 1 & LOWER_BITS != 0 {
                        return Err(damaged(path, "marks a unit as both data and zero"));
                    }
                }
                if words.iter().any(|word| *word != 0) {
                    let page = self.page(number);
                    for (old, new) in page.iter().zip(words) {
                        old.store(new, Ordering::Release);
                    }
                }
            }
        }
        Ok(())
    }

    fn page(&self, number: u64) -> &Page {
        self.pages[number as usize].get_or_init(|| Box::new([const { AtomicU64::new(0) }; WORDS_PER_PAGE]))
    }

    /// The state of a unit.
    pub(crate) fn get(&self, unit: u64) -> Unit {
        let Some(page) = self.pages.get((unit / UNITS_PER_PAGE) as usize).and_then(OnceLock::get) else {
            return Unit::Absent;
        };
        let word = page[(unit % UNITS_PER_PAGE / UNITS_PER_WORD) as usize].load(Ordering::Acquire);
        match word >> (2 * (unit % UNITS_PER_WORD)) & 3 {
            0 => Unit::Absent,
            1 => Unit::Data,
            _ => Unit::Zero,
        }
    }

    /// Sets the state of a range of units. After an error the range may be partly updated, but the file contains no
    /// mark that a successful call would not have made.
    pub(crate) fn set(&self, range: Range<u64>, to: Unit) -> io::Result<()> {
        debug_assert!(range.end <= self.units, "a mark past the end of the disk");
        if range.clone().all(|unit| self.get(unit) == to) {
            return Ok(());
        }
        let _change = self.change.lock();
        let mut at = range.start;
        while at < range.end {
            let number = at / UNITS_PER_PAGE;
            let end = range.end.min((number + 1) * UNITS_PER_PAGE);
            self.set_in_page(number, at - number * UNITS_PER_PAGE..end - number * UNITS_PER_PAGE, to)?;
            at = end;
        }
        Ok(())
    }

    fn set_in_page(&self, number: u64, units: Range<u64>, to: Unit) -> io::Result<()> {
        let page = self.page(number);
        let first = (units.start / UNITS_PER_WORD) as usize;
        let end = units.end.div_ceil(UNITS_PER_WORD) as usize;
        let mut words = Vec::with_capacity(end - first);
        for index in first..end {
            let base = index as u64 * UNITS_PER_WORD;
            let from = units.start.max(base) - base;
            let count = units.end.min(base + UNITS_PER_WORD) - base - from;
            let mask = (u64::MAX >> (64 - 2 * count)) << (2 * from);
            let old = page[index].load(Ordering::Acquire);
            words.push((old & !mask) | ((LOWER_BITS * to as u64) & mask));
        }
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        reserve::write_at(&self.file, &bytes, HEAD_BYTES + number * HEAD_BYTES + first as u64 * 8)?;
        for (index, word) in (first..end).zip(words) {
            page[index].store(word, Ordering::Release);
        }
        Ok(())
    }

    /// Ranges of units that are not absent.
    pub(crate) fn present(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (number, _) in self.pages.iter().enumerate().filter(|(_, page)| page.get().is_some()) {
            let start = number as u64 * UNITS_PER_PAGE;
            for unit in start..self.units.min(start + UNITS_PER_PAGE) {
                if self.get(unit) == Unit::Absent {
                    continue;
                }
                match ranges.last_mut() {
                    Some(last) if last.end == unit => last.end += 1,
                    _ => ranges.push(unit..unit + 1),
                }
            }
        }
        ranges
    }

    /// The numbers of data units and zero units.
    pub(crate) fn count(&self) -> (u64, u64) {
        let (mut data, mut zero) = (0, 0);
        for word in self.pages.iter().filter_map(OnceLock::get).flat_map(|page| page.iter()) {
            let word = word.load(Ordering::Acquire);
            data += u64::from((word & LOWER_BITS).count_ones());
            zero += u64::from((word >> 1 & LOWER_BITS).count_ones());
        }
        (data, zero)
    }

    /// Reads the in-use flag.
    pub(crate) fn is_in_use(&self) -> io::Result<bool> {
        let mut byte = [0];
        self.file.read_exact_at(&mut byte, IN_USE_AT)?;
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

fn pages_of(units: u64) -> u64 {
    units.div_ceil(UNITS_PER_PAGE)
}

fn damaged(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn geometry(units: u64) -> Geometry {
        Geometry { layer: 3, disk_bytes: units * 4_096, unit_bytes: 4_096 }
    }

    proptest! {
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
                let found: Vec<Unit> = (0..40_000).map(|unit| map.get(unit)).collect();
                prop_assert!(found == model);
                let present: u64 = map.present().iter().map(|range| range.end - range.start).sum();
                let (data, zero) = map.count();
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
        let refusal = |geometry: &Geometry| Map::open(&path, geometry).unwrap_err().to_string();
        assert!(refusal(&geometry(11)).contains("not the map of this layer"));
        assert!(refusal(&Geometry { layer: 4, ..geometry(10) }).contains("not the map"));
        map.file.write_all_at(&[3], HEAD_BYTES).unwrap();
        assert!(refusal(&geometry(10)).contains("both data and zero"));
        map.file.write_all_at(&[9], 8).unwrap();
        assert!(refusal(&geometry(10)).contains("unsupported version"));
    }
}
