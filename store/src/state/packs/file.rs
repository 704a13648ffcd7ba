//! Reads pack files: their raw bytes or, given the key, the directory, indexes and blocks.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_proto::{IndexRoot, PackId};
use sustain_seal::TAG_BYTES;

use crate::error::{DiskContext, Fault, no_memory};
use crate::format::block::Decoder;
use crate::format::directory::{Block, PackDirectory};
use crate::format::pack_ends::{HEADER_BYTES, TRAILER_BYTES, Trailer, check_header};
use crate::limits;
use crate::state::keys::Keys;
use crate::sys::disk::{Disk, DiskFile};
use crate::sys::layout::Layout;

/// An open pack.
#[derive(Debug)]
pub(crate) struct PackFile {
    path: PathBuf,
    file: Box<dyn DiskFile>,
}

impl PackFile {
    /// Opens a pack or its quarantined remains. The latter is safe because every block read is authenticated.
    pub(crate) fn open(disk: &dyn Disk, layout: &Layout, id: &PackId) -> Result<Self, Fault> {
        let path = layout.pack(id);
        // Finally try the regular path again, because the pack may have been received again in between.
        for path in [path.clone(), layout.quarantined_pack(id)] {
            match disk.open(&path, false) {
                Ok(file) => return Ok(Self { path, file }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Fault::reading(&path, error)),
            }
        }
        let file = disk.open(&path, false).map_err(|error| Fault::reading(&path, error))?;
        Ok(Self { path, file })
    }

    /// Opens a pack that is not in its place yet.
    pub(crate) fn at(disk: &dyn Disk, path: &Path) -> Result<Self, Fault> {
        let file = disk.open(path, false).map_err(|error| Fault::reading(path, error))?;
        Ok(Self { path: path.to_owned(), file })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn bytes(&self) -> Result<u64, Fault> {
        self.file.bytes().map_err(|error| Fault::reading(&self.path, error))
    }

    pub(crate) fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), Fault> {
        self.file.read_at(offset, buf).map_err(|error| Fault::reading(&self.path, error))
    }

    pub(crate) fn forget_cached(&self) {
        self.file.forget_cached();
    }

    /// Reads the entire pack and verifies it against its id. `done` is called with the size of each piece and can
    /// abort by failing.
    pub(crate) fn check_hash<E: From<Fault>>(
        &self,
        id: PackId,
        scratch: &mut Vec<u8>,
        mut done: impl FnMut(u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let bytes = self.bytes()?;
        let mut hasher = blake3::Hasher::new();
        let mut at = 0;
        while at < bytes {
            let part = (bytes - at).min(limits::PACK_BUFFER_BYTES as u64);
            scratch.resize(part as usize, 0);
            self.read_at(at, scratch)?;
            hasher.update(scratch);
            at += part;
            done(part)?;
        }
        if PackId::from_bytes(*hasher.finalize().as_bytes()) == id {
            return Ok(());
        }
        Err(Fault::damaged(&self.path, "its hash does not match its name").into())
    }

    /// Reads, decrypts and validates the directory.
    pub(crate) fn directory(&self, keys: &Keys) -> Result<PackDirectory, Fault> {
        read_directory(&self.path, self.file.as_ref(), keys)
    }

    /// Reads and decrypts a block. The result is still in the block's encoding.
    pub(crate) fn decrypt_block(
        &self,
        directory: &PackDirectory,
        block: u32,
        stored: &mut Vec<u8>,
    ) -> Result<(), Fault> {
        let Block { offset, stored_bytes, .. } = directory.blocks()[block as usize];
        stored.resize(stored_bytes as usize, 0);
        self.read_at(u64::from(offset), stored)?;
        let opened = directory.decrypt_block(block, stored);
        opened.map_err(|reason| Fault::damaged(&self.path, format!("cannot decrypt a block: {reason}")))
    }

    /// Reads a whole chunk of an uncompressed block without the rest of that block. It is not authenticated.
    pub(crate) fn peek_chunk(
        &self,
        directory: &PackDirectory,
        chunk: u32,
        plain: &mut [u8],
    ) -> Result<(), Fault> {
        let number = directory.block_of(chunk);
        let Block { offset, stored_bytes, .. } = directory.blocks()[number as usize];
        let start = directory.start_of(chunk) as u32;
        let mut tag = [0; TAG_BYTES];
        self.read_at(u64::from(offset) + u64::from(start), plain)?;
        self.read_at(u64::from(offset) + u64::from(stored_bytes) - TAG_BYTES as u64, &mut tag)?;
        let key = directory.key().cipher();
        key.peek(key.nonce(&directory.context_of(number)), tag, start, plain);
        Ok(())
    }

    /// Reads an index and verifies it against its root hash.
    pub(crate) fn index(
        &self,
        directory: &PackDirectory,
        block: u32,
        root: &IndexRoot,
    ) -> Result<Vec<u8>, Fault> {
        let damaged = |reason| Fault::damaged(&self.path, reason);
        let Block { plain_bytes, encoding, .. } = directory.blocks()[block as usize];
        let (mut stored, mut plain) = (Vec::new(), Vec::new());
        self.decrypt_block(directory, block, &mut stored)?;
        let mut decoder = Decoder::new().map_err(no_memory)?;
        let decoded = decoder.decode(encoding, &stored, &[], plain_bytes as usize, &mut plain);
        decoded.map_err(damaged)?;
        if IndexRoot::of(&plain) == *root {
            Ok(plain)
        } else {
            Err(damaged("an index does not match its root hash"))
        }
    }
}

/// Reads, decrypts and validates the directory of a pack that may still have a temporary name.
pub(crate) fn read_directory(path: &Path, file: &dyn DiskFile, keys: &Keys) -> Result<PackDirectory, Fault> {
    let trailer = read_ends(path, file)?;
    let key = keys.find(trailer.key)?;
    let mut encrypted = vec![0; trailer.directory_bytes];
    file.read_at(trailer.offset, &mut encrypted).map_err(|error| Fault::reading(path, error))?;
    PackDirectory::open(key, &trailer, encrypted).map_err(|reason| Fault::damaged(path, reason))
}

/// Validates a pack's header and trailer, which needs no key.
pub(crate) fn read_ends(path: &Path, file: &dyn DiskFile) -> Result<Trailer, Fault> {
    let reading = |error| Fault::reading(path, error);
    let damaged = |reason: String| Fault::damaged(path, reason);
    let bytes = file.bytes().map_err(reading)?;
    if bytes < (HEADER_BYTES + TRAILER_BYTES) as u64 || bytes > PACK_BYTES_MAX {
        return Err(damaged(format!("{bytes} bytes is not a valid size for a pack")));
    }
    let mut header = [0; HEADER_BYTES];
    file.read_at(0, &mut header).map_err(reading)?;
    check_header(&header).map_err(damaged)?;
    let mut trailer = [0; TRAILER_BYTES];
    file.read_at(bytes - TRAILER_BYTES as u64, &mut trailer).map_err(reading)?;
    Trailer::decode(&trailer, bytes).map_err(damaged)
}

/// Lists all pack files with their sizes.
pub(crate) fn list_packs(disk: &dyn Disk, layout: &Layout) -> Result<BTreeMap<PackId, u64>, Fault> {
    let mut packs = BTreeMap::new();
    let root = layout.packs();
    for dir in disk.list(&root).during("list", &root)? {
        if !dir.folder {
            continue;
        }
        let path = root.join(&dir.name);
        for entry in disk.list(&path).during("list", &path)? {
            let Some(id) = Layout::parse_pack(&entry.name) else {
                continue;
            };
            if layout.pack_dir(&id) == path && !entry.folder {
                packs.insert(id, entry.bytes);
            }
        }
    }
    Ok(packs)
}
