//! A copy-on-write layer: a sparse data file, and a map of the units that it contains.
//!
//! Data is written before it is marked in the map, and only complete units are marked. If the process is killed in
//! between, the unit still reads as before and never exposes stale bytes of the data file.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::map::{Geometry, Map, Unit};
use super::reserve;

#[derive(Debug)]
pub(crate) struct Layer {
    geometry: Geometry,
    data: File,
    map: Map,
}

/// The layer's two files: map and data.
pub(crate) fn paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.map")), dir.join(format!("{name}.data")))
}

impl Layer {
    /// Creates an empty layer. The map is created last, because a layer exists once its map does.
    pub(crate) fn create(dir: &Path, name: &str, geometry: Geometry, in_use: bool) -> io::Result<Self> {
        reserve::replenish();
        let (map_path, data_path) = paths(dir, name);
        let data = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&data_path)?;
        data.set_len(geometry.disk_bytes)?;
        let made = dir.join(format!("{name}.new"));
        let map = Map::create(&made, &geometry, in_use)?;
        fs::rename(&made, &map_path)?;
        Ok(Self { geometry, data, map })
    }

    /// Opens an existing layer.
    pub(crate) fn open(dir: &Path, name: &str, geometry: Geometry) -> io::Result<Self> {
        let (map_path, data_path) = paths(dir, name);
        let map = Map::open(&map_path, &geometry)?;
        let data = OpenOptions::new().read(true).write(true).open(&data_path)?;
        if data.metadata()?.len() != geometry.disk_bytes {
            let message = format!("{} does not have the disk's size", data_path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(Self { geometry, data, map })
    }

    /// Changes the disk size in a layer that nobody has open.
    pub(crate) fn resize(dir: &Path, name: &str, geometry: Geometry) -> io::Result<()> {
        let (map_path, data_path) = paths(dir, name);
        OpenOptions::new().write(true).open(data_path)?.set_len(geometry.disk_bytes)?;
        Map::resize(&map_path, &geometry)
    }

    /// Removes a layer's files. The map goes first; an orphaned data file is swept on the next open.
    pub(crate) fn remove(dir: &Path, name: &str) -> io::Result<()> {
        let (map_path, data_path) = paths(dir, name);
        fs::remove_file(map_path)?;
        fs::remove_file(data_path)
    }

    pub(crate) fn id(&self) -> u64 {
        self.geometry.layer
    }

    pub(crate) fn map(&self) -> &Map {
        &self.map
    }

    pub(crate) fn unit_bytes(&self) -> u64 {
        self.geometry.unit_bytes
    }

    /// The byte range of these units. The disk's last unit may be short.
    pub(crate) fn bytes_of(&self, units: Range<u64>) -> Range<u64> {
        let to_bytes = |unit: u64| (unit * self.geometry.unit_bytes).min(self.geometry.disk_bytes);
        to_bytes(units.start)..to_bytes(units.end)
    }

    /// Reads from units that are marked as data.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.data.read_exact_at(buffer, offset)
    }

    /// Writes complete units.
    pub(crate) fn write_units(&self, first: u64, bytes: &[u8]) -> io::Result<()> {
        let unit_bytes = self.geometry.unit_bytes;
        let end = first + (bytes.len() as u64).div_ceil(unit_bytes);
        debug_assert_eq!(self.bytes_of(first..end).end - first * unit_bytes, bytes.len() as u64);
        reserve::write_at(&self.data, bytes, first * unit_bytes)?;
        self.map.set(first..end, Unit::Data)
    }

    /// Whether all of these units are marked as data.
    pub(crate) fn has_data(&self, units: Range<u64>) -> io::Result<bool> {
        Ok(self.map.runs(units.clone()).next().transpose()? == Some((units, Unit::Data)))
    }

    /// Overwrites part of units that are already marked as data.
    pub(crate) fn overwrite(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        reserve::write_at(&self.data, bytes, offset)
    }

    /// Zeroes complete units and frees their space. They are marked first, which hides the file's content.
    pub(crate) fn zero_units(&self, units: Range<u64>) -> io::Result<()> {
        let has_data =
            self.map.runs(units.clone()).any(|run| !matches!(run, Ok((_, Unit::Absent | Unit::Zero))));
        self.map.set(units.clone(), Unit::Zero)?;
        if has_data { self.free_units(units) } else { Ok(()) }
    }

    /// Frees the space of complete units, none of which may be marked as data.
    pub(crate) fn free_units(&self, units: Range<u64>) -> io::Result<()> {
        let bytes = self.bytes_of(units);
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match fallocate(&self.data, flags, bytes.start, bytes.end - bytes.start) {
            // Without hole punching the space merely stays allocated.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Syncs the layer to stable storage.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.data.sync_data()?;
        self.map.sync()
    }
}
