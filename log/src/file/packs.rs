//! The files in which a replica collects the [pieces](crate::piece) of packs, which its frames then leave out.
//!
//! A file only grows, and is never written after its last piece, so the store can share it. A piece is synced before
//! its frame is written, and a file is removed only when no table leads to any of its frames.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_proto::PackId;
use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_store::disk::{Disk, DiskFile};

use crate::entry::Entry;
use crate::piece::PackPiece;

#[derive(Debug)]
struct PackFile {
    file: Arc<dyn DiskFile>,
    /// The end of its last piece.
    bytes: u64,
    /// Set once it is complete.
    id: Option<PackId>,
    /// The address of the frame of its last piece.
    last_frame: u64,
}

/// The directory of the files that belong to the log at this path.
#[must_use]
pub fn packs_folder(log: &Path) -> PathBuf {
    log.with_extension("packs")
}

#[derive(Debug)]
pub(crate) struct Packs {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    /// Whether the directory is known to be durable.
    has_folder: bool,
    files: BTreeMap<u128, PackFile>,
}

fn file_name(name: u128) -> String {
    format!("{name:032x}")
}

impl Packs {
    /// Describes the files of the log at this path, of which none is in use yet.
    pub(crate) fn new(disk: Arc<dyn Disk>, log: &Path) -> Self {
        Self { disk, folder: packs_folder(log), has_folder: false, files: BTreeMap::new() }
    }

    fn path(&self, name: u128) -> PathBuf {
        self.folder.join(file_name(name))
    }

    /// The file that has a stored piece.
    pub(super) fn file(&self, piece: PackPiece) -> Option<&Arc<dyn DiskFile>> {
        self.files.get(&piece.name).map(|pack| &pack.file)
    }

    /// The file that has all pieces of a pack.
    pub(super) fn complete(&self, id: PackId) -> Option<PathBuf> {
        self.files.iter().find(|(_, pack)| pack.id == Some(id)).map(|(name, _)| self.path(*name))
    }

    /// Whether a piece begins a new file, or continues one.
    fn takes(&self, piece: PackPiece) -> bool {
        let is_next = match self.files.get(&piece.name) {
            Some(pack) => pack.id.is_none() && pack.bytes == u64::from(piece.offset),
            None => piece.offset == 0,
        };
        is_next && piece.in_pack().end <= PACK_BYTES_MAX
    }

    fn note(&mut self, piece: PackPiece, file: Arc<dyn DiskFile>, frame: u64) {
        self.files.insert(
            piece.name,
            PackFile { file, bytes: piece.in_pack().end, id: piece.id, last_frame: frame },
        );
    }

    fn create(&mut self, name: u128) -> io::Result<Arc<dyn DiskFile>> {
        if !self.has_folder {
            self.disk.create_folder(&self.folder)?;
            self.disk.sync_folder(self.folder.parent().unwrap_or(Path::new(".")))?;
            self.has_folder = true;
        }
        let path = self.path(name);
        // The store may share an earlier file of this name.
        match self.disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(self.disk.create(&path)?.into()),
        }
    }

    /// Writes and syncs the pieces of loaded entries, for the frame at this address. Returns for each entry whether a
    /// file has taken a piece of it.
    pub(super) fn write(&mut self, entries: &[Entry], frame: u64) -> io::Result<Vec<bool>> {
        let known_count = self.files.len();
        let mut written = BTreeMap::new();
        let mut taken = Vec::new();
        for entry in entries {
            let piece = entry.piece().filter(|piece| self.takes(*piece));
            taken.push(piece.is_some());
            let Some(piece) = piece else { continue };
            let file = match self.file(piece) {
                Some(file) => file.clone(),
                None => self.create(piece.name)?,
            };
            file.write_bulk(piece.offset.into(), &entry.payload()[piece.in_payload()])?;
            self.note(piece, file.clone(), frame);
            written.insert(piece.name, file);
        }
        written.values().try_for_each(|file| file.sync())?;
        if self.files.len() > known_count {
            self.disk.sync_folder(&self.folder)?;
        }
        Ok(taken)
    }

    /// Reads a piece that the frame at this address has left out. Returns none if its file lacks it.
    pub(super) fn read(&mut self, piece: PackPiece, frame: u64) -> io::Result<Option<Vec<u8>>> {
        let file = match self.file(piece) {
            Some(file) => file.clone(),
            None => match self.disk.open(&self.path(piece.name), true) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                opened => opened?.into(),
            },
        };
        if file.bytes()? < piece.in_pack().end {
            return Ok(None);
        }
        let mut bytes = vec![0; piece.bytes as usize];
        file.read_at(piece.offset.into(), &mut bytes)?;
        self.note(piece, file, frame);
        Ok(Some(bytes))
    }

    /// Whether a file has no piece of a frame from this address on.
    pub(super) fn has_file_before(&self, address: u64) -> bool {
        self.files.values().any(|pack| pack.last_frame < address)
    }

    /// Removes such files. Both tables must begin at that address.
    pub(super) fn remove_before(&mut self, address: u64) {
        if self.has_file_before(address) {
            self.files.retain(|_, pack| pack.last_frame >= address);
            self.remove_unused();
        }
    }

    /// Removes the files that no frame names. A failure only wastes space until the next attempt.
    pub(super) fn remove_unused(&self) {
        let used: BTreeSet<String> = self.files.keys().copied().map(file_name).collect();
        for entry in self.disk.list(&self.folder).unwrap_or_default() {
            if !used.contains(&entry.name) {
                let _ = self.disk.remove(&self.folder.join(entry.name));
            }
        }
    }
}
