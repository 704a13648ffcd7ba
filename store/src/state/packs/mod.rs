//! Pack files: reading, writing, caching, locating chunks in them, and quarantining damaged ones.

pub(crate) mod block_cache;
pub(crate) mod chunk_index;
pub(crate) mod directory_cache;
pub(crate) mod file;
pub(crate) mod id_table;
pub(crate) mod index_cache;
pub(crate) mod logged;
pub(crate) mod quarantine;
pub(crate) mod remote;
pub(crate) mod shelf;
pub(crate) mod writer;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use sustain_proto::limits::PAGE_BYTES_MAX;
use sustain_proto::{PackId, PackPage, PackRef};

use super::keys::Keys;
use crate::error::{Fault, no_memory};
use crate::format::block::Encoder;
use crate::format::directory::PackDirectory;
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;
use crate::sys::parallel::concurrently;
use crate::sys::temporary::TemporaryFile;
use block_cache::BlockCache;
use directory_cache::DirectoryCache;
use file::PackFile;
use index_cache::IndexCache;
use logged::Logged;
use remote::Remotes;
use writer::PackSink;

/// The pack files of a store and their caches. Only the catalog knows which packs are visible.
#[derive(Debug)]
pub(crate) struct PackStore {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) layout: Layout,
    pub(crate) keys: Arc<Keys>,
    zstd_level: i32,
    pub(crate) directories: DirectoryCache,
    pub(crate) blocks: BlockCache,
    pub(crate) indexes: IndexCache,
    pub(crate) logged: Logged,
    pub(crate) remotes: Remotes,
    pages: Cache<PackId, Arc<PackPage>>,
    /// The subdirectories of `packs/` that are known to be durable.
    pack_dirs: Mutex<BTreeSet<PathBuf>>,
}

impl PackStore {
    pub(crate) fn new(disk: Arc<dyn Disk>, layout: Layout, keys: Arc<Keys>, zstd_level: i32) -> Self {
        let (directories, blocks) = (DirectoryCache::default(), BlockCache::resident());
        let pages = Cache::new(limits::PAGES_KEPT);
        Self {
            disk,
            layout,
            keys,
            zstd_level,
            directories,
            blocks,
            indexes: IndexCache::default(),
            logged: Logged::default(),
            remotes: Remotes::default(),
            pages,
            pack_dirs: Mutex::default(),
        }
    }

    /// Opens a pack, or its quarantined remains.
    pub(crate) fn open(&self, id: &PackId) -> Result<PackFile, Fault> {
        PackFile::open(self.disk.as_ref(), &self.layout, id)
    }

    /// Creates a block encoder for `key` with the store's compression levels.
    pub(crate) fn encoder(&self, key: &ServiceKey) -> Result<Encoder, Fault> {
        Encoder::new(key, self.zstd_level, limits::ZSTD_DELTA_LEVEL).map_err(no_memory)
    }

    /// Creates a writer of temporary packs that are encrypted under `key`.
    pub(crate) fn sink(&self, key: ServiceKey) -> PackSink {
        PackSink::new(self.disk.clone(), self.layout.temporaries(), key)
    }

    /// Makes a file outside of `packs/` a temporary file without copying it, and verifies that it is this pack.
    pub(crate) fn link(&self, pack: PackRef, source: &Path) -> Result<TemporaryFile, Fault> {
        let temporary = TemporaryFile::link(&self.disk, &self.layout, source)?;
        let file = PackFile::at(self.disk.as_ref(), temporary.path())?;
        if file.bytes()? != pack.bytes {
            return Err(Fault::damaged(source, "its size does not match the manifest"));
        }
        file.check_hash(pack.id, &mut Vec::new(), |_| Ok::<_, Fault>(()))?;
        Ok(temporary)
    }

    /// Returns a pack's directory from the cache or from its file.
    pub(crate) fn directory(&self, pack: &PackRef) -> Result<Arc<PackDirectory>, Fault> {
        if let Some(directory) = self.directories.get(&pack.id) {
            return Ok(directory);
        }
        let file = self.open(&pack.id)?;
        if file.bytes()? != pack.bytes {
            return Err(Fault::damaged(file.path(), "its size does not match the manifest"));
        }
        let directory = Arc::new(file.directory(&self.keys)?);
        self.directories.put(pack.id, directory.clone());
        Ok(directory)
    }

    /// Returns a page of a pack list from the cache or from its file, which is verified against its id.
    pub(crate) fn page(&self, page: &PackRef) -> Result<Arc<PackPage>, Fault> {
        self.pages.get_or_insert_with(&page.id, || {
            let file = self.open(&page.id)?;
            if file.bytes()? != page.bytes || page.bytes > PAGE_BYTES_MAX as u64 {
                return Err(Fault::damaged(file.path(), "its size does not match the manifest"));
            }
            let mut bytes = vec![0; page.bytes as usize];
            file.read_at(0, &mut bytes)?;
            if PackId::of(&bytes) != page.id {
                return Err(Fault::damaged(file.path(), "its hash does not match its name"));
            }
            PackPage::decode(&bytes).map(Arc::new).map_err(|error| Fault::damaged(file.path(), error))
        })
    }

    /// Creates any missing pack subdirectories. They are durable only after a sync.
    pub(crate) fn create_pack_dirs(&self, dirs: &BTreeSet<PathBuf>) -> Result<(), Fault> {
        let known = self.pack_dirs.lock();
        let mut new = dirs.difference(&known);
        new.try_for_each(|dir| self.disk.create_dir(dir))
    }

    /// Makes pack subdirectories and their entries durable.
    pub(crate) fn sync_pack_dirs(&self, dirs: BTreeSet<PathBuf>) -> Result<(), Fault> {
        let mut known = self.pack_dirs.lock();
        let is_new = !dirs.is_subset(&known);
        let all: Vec<PathBuf> = dirs.iter().cloned().chain(is_new.then(|| self.layout.packs())).collect();
        concurrently(&all, |dir| self.disk.sync_dir(dir))?;
        known.extend(dirs);
        Ok(())
    }
}
