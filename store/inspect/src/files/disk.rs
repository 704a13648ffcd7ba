//! A guest's disk, and the choice of a file system on it.

use std::path::Path;
use std::sync::Arc;

use sustain_proto::RegionName;
use sustain_store::SnapshotReader;

use super::error::{DiskError, FileError};
use super::file_system::{FileSystem, LastLink};
use super::volume::{Content, Volume};
use crate::bytes::{Bytes, Window, partitions};
use crate::ext4::{Ext4Fault, Image};
use crate::limits;
use crate::view::{ChunkFault, Chunks, RegionView};

/// A disk with its volumes.
pub struct Disk {
    bytes: Box<dyn Bytes>,
    volumes: Vec<Volume>,
}

impl Disk {
    /// Opens a region as a disk; `None` if the snapshot has no such region.
    ///
    /// # Errors
    /// If a chunk cannot be read.
    pub fn open(reader: Arc<SnapshotReader>, region: &RegionName) -> Result<Option<Self>, ChunkFault> {
        let view = RegionView::new(reader, Arc::new(Chunks::new(limits::CHUNK_CACHE_BYTES)), region);
        view.map(|view| Self::new(Box::new(view))).transpose()
    }

    pub(crate) fn new(bytes: Box<dyn Bytes>) -> Result<Self, ChunkFault> {
        let mut volumes = Vec::new();
        for (number, window) in partitions(&*bytes)? {
            volumes.push(Volume::probe(Some(number), window)?);
        }
        if volumes.is_empty() {
            volumes.push(Volume::probe(None, Window { disk: &*bytes, offset: 0, bytes: bytes.bytes() })?);
        }
        Ok(Self { bytes, volumes })
    }

    /// The partitions, or the whole disk if it has none.
    #[must_use]
    pub fn volumes(&self) -> &[Volume] {
        &self.volumes
    }

    /// Opens the partition with this number or label, or by default the root file system.
    ///
    /// # Errors
    /// If no single volume matches, or its file system cannot be read.
    pub fn file_system(&self, partition: Option<&str>) -> Result<FileSystem<'_>, DiskError> {
        let Some(name) = partition else { return self.root() };
        let is_named = |volume: &&Volume| match name.parse() {
            Ok(number) => volume.number == Some(number),
            Err(_) => volume.label.as_deref() == Some(name),
        };
        match self.volumes.iter().filter(is_named).collect::<Vec<_>>()[..] {
            [] => Err(DiskError::NoPartition(name.to_owned())),
            [volume] => self.open_volume(volume),
            _ => Err(DiskError::Ambiguous),
        }
    }

    /// Opens the only file system, or the only one that has `/etc`.
    fn root(&self) -> Result<FileSystem<'_>, DiskError> {
        let mut candidates: Vec<&Volume> = self.volumes.iter().filter(|it| it.may_hold_files()).collect();
        if candidates.is_empty() {
            candidates.extend(self.volumes.iter().max_by_key(|volume| volume.bytes));
        }
        if let [only] = candidates[..] {
            return self.open_volume(only);
        }
        if candidates.len() > limits::FILE_SYSTEMS_MAX {
            return Err(DiskError::Ambiguous);
        }
        let mut root = None;
        // If no readable volume is the root, an unreadable one probably is, and its error explains the most.
        let mut obstacle = DiskError::Ambiguous;
        for volume in candidates {
            match self.open_if_root(volume) {
                Ok(None) => {}
                Ok(Some(_)) if root.is_some() => return Err(DiskError::Ambiguous),
                Ok(found) => root = found,
                Err(error @ DiskError::Read(_)) => return Err(error),
                Err(error) => obstacle = error,
            }
        }
        root.ok_or(obstacle)
    }

    fn open_if_root<'a>(&'a self, volume: &'a Volume) -> Result<Option<FileSystem<'a>>, DiskError> {
        let file_system = self.open_volume(volume)?;
        match file_system.find(Path::new("/etc"), LastLink::Keep) {
            Ok(_) => Ok(Some(file_system)),
            Err(FileError::NotFound) => Ok(None),
            Err(FileError::Read(fault)) => Err(fault.into()),
            Err(error) => Err(DiskError::Open(volume.clone(), Box::new(error))),
        }
    }

    fn open_volume<'a>(&'a self, volume: &'a Volume) -> Result<FileSystem<'a>, DiskError> {
        if volume.content != Content::Ext4 {
            return Err(DiskError::NotExt4(volume.clone()));
        }
        match Image::open(Window { disk: &*self.bytes, offset: volume.offset, bytes: volume.bytes }) {
            Ok(image) => Ok(FileSystem { volume, image }),
            Err(Ext4Fault::Read(fault)) => Err(fault.into()),
            Err(fault) => Err(DiskError::Open(volume.clone(), Box::new(fault.into()))),
        }
    }
}
