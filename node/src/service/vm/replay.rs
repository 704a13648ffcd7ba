//! Replays the tail of the checkpoint log, and lays its changes over the snapshot that a takeover restores.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_log::{Base, ChangedRegion, Changes, CheckpointKey, Entry, Overlay, ReplayError, SharedRegion};
use sustain_proto::{Held, KeyId, Manifest, Region, RegionName, chunk_bytes_at};
use sustain_store::{RegionSource, RestoreTarget, Store};
use sustain_vmdriver::REGION_DISK;
use sustain_vmdriver::disk::{BlockRegion, BlockSource, ChunkContent, Unavailable};

use crate::replica::logged::checkpoint_key;
use crate::service::commit::Epoch;

/// The entries that follow the snapshot of a takeover.
#[derive(Debug, Clone)]
pub(crate) struct Tail {
    pub(crate) entries: Vec<Entry>,
    /// The leader whose log ends with them.
    pub(crate) epoch: Epoch,
    /// An operator accepts the snapshot alone if they cannot be replayed.
    pub(crate) is_optional: bool,
}

/// Opens a region of the restored snapshot.
type Open<'a> = &'a dyn Fn(&str) -> io::Result<Arc<dyn BlockSource>>;

struct Restored<'a> {
    store: &'a Store,
    open: Open<'a>,
    regions: BTreeMap<RegionName, Arc<dyn BlockSource>>,
    key: Option<CheckpointKey>,
}

impl Base for Restored<'_> {
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let source = match self.regions.entry(region.clone()) {
            Slot::Occupied(source) => source.into_mut(),
            Slot::Vacant(slot) => slot.insert((self.open)(region.as_str())?),
        };
        let buffer = &mut buffer[..chunk_bytes_at(source.bytes(), position)];
        source.read_chunk(position, buffer).map(drop).map_err(io::Error::other)
    }

    /// The memory is restored as a whole in any case, and may be that of the hot standby, which changes afterwards.
    fn share(&mut self, region: &RegionName) -> io::Result<Option<SharedRegion>> {
        if region.as_str() != REGION_DISK {
            return Ok(None);
        }
        Ok(Some(Arc::new(BlockRegion((self.open)(REGION_DISK)?))))
    }

    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey> {
        if self.key.as_ref().is_none_or(|key| key.id() != id) {
            self.key = checkpoint_key(self.store, id);
        }
        self.key.as_ref()
    }
}

impl Tail {
    pub(super) fn replay(
        &self,
        store: &Store,
        manifest: &Manifest,
        open: Open<'_>,
    ) -> Result<Overlay, ReplayError> {
        let mut overlay = Overlay::new(Held { term: manifest.term, seq: manifest.seq }, &manifest.regions);
        let mut base = Restored { store, open, regions: BTreeMap::new(), key: None };
        self.entries.iter().try_for_each(|entry| overlay.replay(entry, &mut base))?;
        Ok(overlay)
    }
}

/// A target whose files get the changes after the snapshot, before it learns that they are complete.
pub(super) struct ChangedTarget<'a> {
    target: &'a dyn RestoreTarget,
    changes: &'a Changes,
    files: Mutex<Vec<(&'a ChangedRegion, File)>>,
}

impl<'a> ChangedTarget<'a> {
    pub(super) fn new(target: &'a dyn RestoreTarget, changes: &'a Changes) -> Self {
        Self { target, changes, files: Mutex::default() }
    }

    /// Also changes a file that was filled in another way.
    pub(super) fn add(&self, name: &RegionName, file: &File) -> io::Result<()> {
        if let Some(region) = self.changes.regions.get(name) {
            self.files.lock().push((region, file.try_clone()?));
        }
        Ok(())
    }
}

impl RestoreTarget for ChangedTarget<'_> {
    fn open(&self, region: &Region) -> io::Result<Option<File>> {
        let file = self.target.open(region)?;
        file.iter().try_for_each(|file| self.add(&region.name, file))?;
        Ok(file)
    }

    fn is_blank(&self, region: &Region) -> bool {
        self.target.is_blank(region)
    }

    fn finish(&self) -> io::Result<()> {
        for (region, file) in self.files.lock().drain(..) {
            if region.is_resized() {
                file.set_len(region.bytes())?;
            }
            let mut chunk = Vec::new();
            for range in region.ranges() {
                chunk.resize((range.end - range.start) as usize, 0);
                region.read_at(range.start, &mut chunk)?;
                file.write_all_at(&chunk, range.start)?;
            }
        }
        self.target.finish()
    }

    fn abandon(&self) {
        self.target.abandon();
    }
}

/// A region that is read on demand, with its changes after the snapshot.
pub(super) struct ChangedBlocks {
    pub(super) snapshot: Arc<dyn BlockSource>,
    pub(super) changed: ChangedRegion,
}

impl ChangedBlocks {
    fn read_changed(&self, chunk: u64, buffer: &mut [u8]) -> Option<ChunkContent> {
        let bytes = self.changed.chunk(chunk)?;
        buffer.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(ChunkContent::Data)
    }

    /// Adds the changed pages to a chunk that has been read from the snapshot.
    fn lay_over(&self, chunk: u64, content: ChunkContent, buffer: &mut [u8]) -> ChunkContent {
        if self.changed.next_position(chunk) != Some(chunk) {
            return content;
        }
        if content == ChunkContent::Zero {
            buffer.fill(0);
        }
        self.changed.lay_over(chunk, buffer);
        ChunkContent::Data
    }
}

impl BlockSource for ChangedBlocks {
    fn bytes(&self) -> u64 {
        self.snapshot.bytes()
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        if let Some(content) = self.read_changed(chunk, buffer) {
            return Ok(content);
        }
        let content = self.snapshot.read_chunk(chunk, buffer)?;
        Ok(self.lay_over(chunk, content, buffer))
    }

    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        if let Some(content) = self.read_changed(chunk, buffer) {
            return Ok(Some(content));
        }
        let content = self.snapshot.prefetch_chunk(chunk, buffer)?;
        Ok(content.map(|content| self.lay_over(chunk, content, buffer)))
    }

    fn next_data(&self, chunk: u64) -> u64 {
        self.changed.next_position(chunk).unwrap_or(u64::MAX).min(self.snapshot.next_data(chunk))
    }

    fn is_quick(&self, chunk: u64) -> bool {
        self.snapshot.is_quick(chunk)
    }

    fn may_be_lost(&self, chunk: u64) -> bool {
        self.snapshot.may_be_lost(chunk)
    }
}
