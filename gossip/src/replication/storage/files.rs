//! The replica store's own directory. It holds small files that are replaced atomically and end in a checksum, and
//! append-only files of frames. All writes are synced.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_store::disk::{Disk, DiskFile};

use super::error::ReplicaStoreError;

/// Size of the checksum: the first half of the BLAKE3 hash of the preceding bytes.
const CHECKSUM_BYTES: usize = 16;
/// Suffixes of temporary files and of quarantined files.
const NEW: &str = ".new";
const DAMAGED: &str = ".damaged";

/// A directory of checksummed files.
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

/// The result of reading a file.
pub(super) enum Found {
    /// The contents, without the checksum.
    Bytes(Vec<u8>),
    /// The file is damaged, for this reason.
    Damaged(String),
}

pub(super) fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

impl Directory {
    /// Opens or creates the directory, removes temporary files, and syncs it.
    pub(super) fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, ReplicaStoreError> {
        let directory = Self { disk, path: path.to_owned() };
        let prepare = || {
            directory.disk.create_folder(path)?;
            if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                directory.disk.sync_folder(parent)?;
            }
            for entry in directory.disk.list(path)?.iter().filter(|entry| entry.name.ends_with(NEW)) {
                directory.disk.remove(&path.join(&entry.name))?;
            }
            directory.disk.sync_folder(path)
        };
        prepare().map_err(|source| directory.failed("open", "", source))?;
        Ok(directory)
    }

    fn failed(&self, doing: &'static str, name: &str, source: io::Error) -> ReplicaStoreError {
        let path = if name.is_empty() { self.path.clone() } else { self.path.join(name) };
        ReplicaStoreError::File { doing, path, source }
    }

    /// The names of the regular files, and the original names of the quarantined ones.
    pub(super) fn names(&self) -> Result<(Vec<String>, Vec<String>), ReplicaStoreError> {
        let entries = self.disk.list(&self.path).map_err(|source| self.failed("list", "", source))?;
        let mut names: Vec<String> =
            entries.into_iter().filter(|entry| !entry.folder).map(|entry| entry.name).collect();
        names.sort_unstable();
        let quarantined =
            names.iter().filter_map(|name| name.strip_suffix(DAMAGED).map(str::to_owned)).collect();
        names.retain(|name| !name.ends_with(DAMAGED) && !name.ends_with(NEW));
        Ok((names, quarantined))
    }

    /// Reads a file of at most `bytes_max`.
    pub(super) fn read(&self, name: &str, bytes_max: usize) -> Result<Found, ReplicaStoreError> {
        let failed = |source| self.failed("read", name, source);
        let file = self.disk.open(&self.path.join(name), false).map_err(failed)?;
        let bytes = file.bytes().map_err(failed)?;
        if bytes > (bytes_max + CHECKSUM_BYTES) as u64 {
            return Ok(Found::Damaged(format!("it is too large: {bytes} bytes")));
        }
        let mut all = vec![0; bytes as usize];
        match file.read_at(0, &mut all) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Ok(Found::Damaged("it is truncated".to_owned()));
            }
            outcome => outcome.map_err(failed)?,
        }
        let Some((body, found)) = all.split_last_chunk::<CHECKSUM_BYTES>() else {
            return Ok(Found::Damaged("it is truncated".to_owned()));
        };
        if checksum(body) != *found {
            return Ok(Found::Damaged("its checksum does not match".to_owned()));
        }
        all.truncate(all.len() - CHECKSUM_BYTES);
        Ok(Found::Bytes(all))
    }

    /// Replaces a file atomically and durably.
    pub(super) fn replace(&self, name: &str, mut bytes: Vec<u8>) -> Result<(), ReplicaStoreError> {
        bytes.extend(checksum(&bytes));
        let new = self.path.join(format!("{name}{NEW}"));
        let write = || {
            match self.disk.remove(&new) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                outcome => outcome?,
            }
            let file: Box<dyn DiskFile> = self.disk.create(&new)?;
            file.write_at(0, &bytes)?;
            file.sync()?;
            self.disk.rename(&new, &self.path.join(name))?;
            self.disk.sync_folder(&self.path)
        };
        write().map_err(|source| self.failed("write", name, source))
    }

    /// Reads a file of frames; empty if it is missing or larger than `bytes_max`.
    pub(super) fn read_frames(&self, name: &str, bytes_max: usize) -> Result<Vec<u8>, ReplicaStoreError> {
        let read = || {
            let file = match self.disk.open(&self.path.join(name), false) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                outcome => outcome?,
            };
            let bytes = usize::try_from(file.bytes()?).ok().filter(|bytes| *bytes <= bytes_max);
            let mut all = vec![0; bytes.unwrap_or(0)];
            file.read_at(0, &mut all).map(|()| all)
        };
        read().map_err(|source| self.failed("read", name, source))
    }

    /// Durably writes a frame at `end`, the end of the valid frames.
    pub(super) fn write_frame(&self, name: &str, end: u64, frame: &[u8]) -> Result<(), ReplicaStoreError> {
        let path = self.path.join(name);
        let write = || {
            let (file, is_new) = match self.disk.open(&path, true) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => (self.disk.create(&path)?, true),
                outcome => (outcome?, false),
            };
            // Discard a torn write, or frames that belonged to an older complete copy.
            if file.bytes()? > end {
                file.set_bytes(end)?;
            }
            file.write_at(end, frame)?;
            file.sync()?;
            if is_new { self.disk.sync_folder(&self.path) } else { Ok(()) }
        };
        write().map_err(|source| self.failed("write", name, source))
    }

    /// Durably removes a file and its quarantined copy.
    pub(super) fn remove(&self, name: &str) -> Result<(), ReplicaStoreError> {
        let remove = || {
            for name in [name.to_owned(), format!("{name}{DAMAGED}")] {
                match self.disk.remove(&self.path.join(name)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    outcome => outcome?,
                }
            }
            self.disk.sync_folder(&self.path)
        };
        remove().map_err(|source| self.failed("remove", name, source))
    }

    /// Renames a damaged file, keeping it for inspection.
    pub(super) fn quarantine(&self, name: &str, reason: &str) -> Result<(), ReplicaStoreError> {
        let path = self.path.join(name);
        let quarantined = self.path.join(format!("{name}{DAMAGED}"));
        tracing::warn!(path = %path.display(), reason, aside = %quarantined.display(), "quarantining a damaged file");
        let rename = || {
            self.disk.rename(&path, &quarantined)?;
            self.disk.sync_folder(&self.path)
        };
        rename().map_err(|source| self.failed("quarantine", name, source))
    }
}
