//! Lets a store read an archived snapshot in place. Only the ranges of packs that a reader needs are downloaded, and
//! the store authenticates each of them as it does on a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use sustain_proto::{PackRef, SnapshotId};
use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp, RealDisk};

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::layout::Object;
use crate::limits;
use crate::series::Series;

/// Copies the manifests of a snapshot into the closed store in `directory`, and returns a disk on which that store also
/// has the snapshot's packs. `bucket` is that of the series.
///
/// # Errors
/// If the archive is unavailable, a manifest or a page is damaged, or the directory cannot be written.
pub fn attach(
    bucket: &Arc<Bucket>,
    series: &Series<'_>,
    id: SnapshotId,
    directory: &Path,
) -> Result<Arc<dyn Disk>, ArchiveError> {
    for encoded in series.encoded_manifests(id)? {
        let path = directory.join(Object::Manifest(SnapshotId::of_manifest(&encoded)).to_string());
        fs::write(&path, encoded).map_err(|error| ArchiveError::Local {
            action: "write",
            path,
            reason: error.to_string(),
        })?;
    }
    let mut packs = BTreeMap::new();
    for PackRef { id, bytes } in series.packs_of(id)? {
        let object = Object::Pack(id);
        let pack =
            Pack { bucket: bucket.clone(), name: series.name.path(&object), bytes, end: Mutex::default() };
        packs.insert(directory.join(object.to_string()), RemoteFile(Arc::new(pack)));
    }
    Ok(Arc::new(RemoteDisk { top: directory.join("packs"), packs }))
}

/// The local file system, with archived packs in one store.
#[derive(Debug)]
struct RemoteDisk {
    /// The store's directory of packs.
    top: PathBuf,
    packs: BTreeMap<PathBuf, RemoteFile>,
}

impl Disk for RemoteDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>> {
        if !dir.starts_with(&self.top) {
            return RealDisk.list(dir);
        }
        let mut entries = BTreeSet::new();
        for (path, file) in self.packs.range(dir.to_owned()..) {
            let Ok(within) = path.strip_prefix(dir) else { break };
            let name = within.iter().next().unwrap_or_default().to_string_lossy().into_owned();
            let folder = dir == self.top;
            entries.insert(DiskEntry { name, folder, bytes: if folder { 0 } else { file.0.bytes } });
        }
        Ok(entries.into_iter().collect())
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        match self.packs.get(path) {
            Some(file) => Ok(Box::new(file.clone())),
            None => RealDisk.open(path, write),
        }
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        match self.packs.get(path) {
            Some(file) => Ok(DiskStamp { number: 0, bytes: file.0.bytes }),
            None => RealDisk.stamp(path),
        }
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_folder(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_folder(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_folder(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        RealDisk.lock(path)
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        RealDisk.lock_holder(path)
    }
}

struct Pack {
    bucket: Arc<Bucket>,
    name: String,
    bytes: u64,
    /// The last bytes, once they have been read. One request then serves the trailer and a small directory.
    end: Mutex<Option<Vec<u8>>>,
}

impl Pack {
    fn download(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        match self.bucket.get_range(&self.name, offset..offset + bytes).map_err(io::Error::other)? {
            Some(contents) if contents.len() as u64 == bytes => Ok(contents),
            Some(_) => Err(io::ErrorKind::UnexpectedEof.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

#[derive(Clone)]
struct RemoteFile(Arc<Pack>);

impl fmt::Debug for RemoteFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.name)
    }
}

impl DiskFile for RemoteFile {
    fn number(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.bytes)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let pack = &self.0;
        if offset.saturating_add(buf.len() as u64) > pack.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end_offset = pack.bytes.saturating_sub(limits::PACK_END_BYTES);
        if offset >= end_offset {
            let mut end = pack.end.lock();
            let end = match &mut *end {
                Some(end) => end,
                none => none.insert(pack.download(end_offset, pack.bytes - end_offset)?),
            };
            buf.copy_from_slice(&end[(offset - end_offset) as usize..][..buf.len()]);
        } else if !buf.is_empty() {
            buf.copy_from_slice(&pack.download(offset, buf.len() as u64)?);
        }
        Ok(())
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn set_bytes(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn punch(&self, _: u64, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
