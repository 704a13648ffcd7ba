//! A guest's disk, and the arrangement of the file systems on it.

use std::path::Path;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::RegionName;
use sustain_proto::human::quoted;
use sustain_store::SnapshotReader;

use super::copy::stream;
use super::error::{DiskError, FileError};
use super::file_system::{FileSystem, LastLink, Mounted};
use super::fstab::{self, Line, Source};
use super::volume::{Content, Volume};
use crate::bytes::{Bytes, Window, partitions};
use crate::ext4::{Ext4Fault, Image};
use crate::limits;
use crate::view::{ChunkFault, Chunks, RegionView};

/// A file that only the appliance has, and the mount that its boot script makes.
const APPLIANCE_FILE: &str = "/usr/lib/sustain/system";
const APPLIANCE_FSTAB: &[u8] = b"/dev/vda2 /data ext4";

/// Decoded chunks. The disks of one service's snapshots have most of theirs in common.
#[derive(Debug)]
pub struct ChunkCache(Arc<Chunks>);

impl Default for ChunkCache {
    fn default() -> Self {
        Self(Arc::new(Chunks::new(limits::DISK_CACHE_BYTES)))
    }
}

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
        Self::open_with(reader, region, &ChunkCache(Arc::new(Chunks::new(limits::CHUNK_CACHE_BYTES))))
    }

    /// Like [`Self::open`], with a cache that other disks share.
    ///
    /// # Errors
    /// If a chunk cannot be read.
    pub fn open_with(
        reader: Arc<SnapshotReader>,
        region: &RegionName,
        cache: &ChunkCache,
    ) -> Result<Option<Self>, ChunkFault> {
        let view = RegionView::new(reader, cache.0.clone(), region);
        view.map(|view| Self::new(Box::new(view))).transpose()
    }

    pub(crate) fn new(bytes: Box<dyn Bytes>) -> Result<Self, ChunkFault> {
        let mut volumes = Vec::new();
        for (partition, window) in partitions(&*bytes)? {
            volumes.push(Volume::probe(Some(&partition), window)?);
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

    /// Opens the partition with this number or label, or by default the root file system with its mounts.
    ///
    /// # Errors
    /// If no single volume matches, or its file system cannot be read.
    pub fn file_system(&self, partition: Option<&str>) -> Result<FileSystem<'_>, DiskError> {
        let Some(name) = partition else {
            let mut root = self.root()?;
            let mut mounted = Vec::new();
            for line in read_fstab(&root)? {
                if self.mount(&mut root, &line)? {
                    mounted.push(line);
                }
            }
            root.unplaced = self.unplaced(root.volume, &mounted);
            return Ok(root);
        };
        let is_wanted = |volume: &&Volume| match name.parse() {
            Ok(number) => volume.number == Some(number),
            Err(_) => volume.label.as_deref() == Some(name),
        };
        match self.volumes.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
            [] => Err(DiskError::NoPartition(name.to_owned())),
            [volume] => self.open_volume(volume),
            _ => Err(DiskError::Ambiguous),
        }
    }

    /// The volumes that may hold files, and for which none of these mounts accounts.
    fn unplaced(&self, root: &Volume, mounts: &[Line]) -> Vec<&Volume> {
        let mut unplaced: Vec<&Volume> = self.volumes.iter().filter(|volume| *volume != root).collect();
        unplaced.retain(|volume| !matches!(volume.content, Content::NoFiles(_)));
        for line in mounts {
            if let Some(named) = self.volumes.iter().find(|volume| is_named(volume, &line.source)) {
                unplaced.retain(|volume| *volume != named);
            } else if !matches!(line.source, Source::Bind(_) | Source::Elsewhere) {
                // Only the UUIDs and labels of ext4 are read, so the type must identify any other volume.
                let of_type = unplaced.iter().position(|volume| volume.has_type(&line.kind));
                if let Some(index) = of_type.or_else(|| unplaced.iter().position(|it| it.is_container())) {
                    unplaced.remove(index);
                }
            }
        }
        unplaced
    }

    /// Applies a line of `/etc/fstab`, and returns whether its mount point exists.
    fn mount<'a>(&'a self, root: &mut FileSystem<'a>, line: &Line) -> Result<bool, ChunkFault> {
        let point = match root.find(&line.point, LastLink::Follow) {
            Ok(node) => node.spot,
            Err(FileError::Read(fault)) => return Err(fault),
            Err(_) => return Ok(false),
        };
        let text = quoted(&line.text);
        let mounted = match (&line.source, self.volumes.iter().find(|volume| is_named(volume, &line.source)))
        {
            (_, Some(_)) if root.volumes().count() >= limits::FILE_SYSTEMS_MAX => Mounted::Unreadable(
                format!("more than {} file systems, including {text},", limits::FILE_SYSTEMS_MAX),
            ),
            (_, Some(volume)) => match self.open_volume(volume) {
                Ok(other) => root.add(other),
                Err(error) => Mounted::Unreadable(format!("{text} ({})", error_chain(&error))),
            },
            (Source::Bind(path), None) => match root.find(path, LastLink::Follow) {
                Ok(node) => Mounted::Directory(node.spot),
                Err(error) => Mounted::Unreadable(format!("{text} ({})", error_chain(&error))),
            },
            (Source::Elsewhere, None) => Mounted::Elsewhere(text),
            (_, None) => Mounted::Unreadable(format!(
                "{text}, which is not known to be an ext4 partition of this disk,"
            )),
        };
        root.mount(point, mounted);
        Ok(true)
    }

    /// Opens the only file system, or the only one that has `/etc`.
    fn root(&self) -> Result<FileSystem<'_>, DiskError> {
        let mut candidates: Vec<&Volume> = self.volumes.iter().filter(|it| it.may_be_root()).collect();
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
            Ok(image) => Ok(FileSystem::new(volume, image)),
            Err(Ext4Fault::Read(fault)) => Err(fault.into()),
            Err(fault) => Err(DiskError::Open(volume.clone(), Box::new(fault.into()))),
        }
    }
}

fn is_named(volume: &Volume, source: &Source) -> bool {
    match source {
        Source::Uuid(uuid) => volume.uuid.as_ref() == Some(uuid),
        Source::Label(label) => volume.label.as_ref() == Some(label),
        Source::PartitionId(id) => volume.entry.id == *id,
        Source::PartitionName(name) => volume.entry.name == *name,
        Source::Partition(number) => volume.number == Some(*number),
        Source::Device | Source::Bind(_) | Source::Elsewhere => false,
    }
}

/// Reads the mounts of a guest. One whose table is absent or damaged has none, and its other volumes stay unreached.
fn read_fstab(root: &FileSystem<'_>) -> Result<Vec<Line>, ChunkFault> {
    let path = Path::new("/etc/fstab");
    let mut table = Vec::new();
    let outcome = match root.find(path, LastLink::Follow) {
        Ok(node) if node.inode.bytes <= limits::FSTAB_BYTES_MAX => stream(root, path, &mut table),
        Err(FileError::NotFound) => {
            root.find(Path::new(APPLIANCE_FILE), LastLink::Keep).map(|_| table.extend(APPLIANCE_FSTAB))
        }
        other => other.map(drop),
    };
    match outcome {
        Err(FileError::Read(fault)) => Err(fault),
        _ => Ok(fstab::parse(&table)),
    }
}
