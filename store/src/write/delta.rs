//! Writes a delta: the chunks that its generation lacks, encoded against the base, and the part of the index that
//! differs from its parent's.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sustain_proto::limits::{DELTA_CHUNKS_MAX, DELTA_PACKS_MAX, INDEX_ENTRIES_MAX, MANIFEST_PACKS_MAX};
use sustain_proto::{
    ChunkId, ManifestV2, PackId, PackRef, Region, RegionIndex, RegionName, SnapshotIndex, chunk_bytes_at,
    chunk_count, former_keys, set_former_keys,
};

use super::base_table::BaseTable;
use super::builder::Built;
use super::error::PushError;
use super::ingest::{ChunkSink, Coder, Tools, Window};
use super::listing::Listing;
use super::page_marks::{MarkCache, PageMark, PageMarks};
use super::page_owners::Owner;
use crate::error::{Fault, ReadError};
use crate::format::block::{Encoder, Spot, StoredChunk};
use crate::format::directory::PackDirectory;
use crate::format::index_parts::{IndexPart, entries, extend, merged};
use crate::format::node::{LeafIds, WIDTH};
use crate::format::pages::{PAGES_MAX, Page, SharedPage, page_at};
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::read::chunk_reader::{ChunkReader, Chunks, Location};
use crate::read::content::content;
use crate::read::loaded::{LoadedSnapshot, indexed_packs};
use crate::read::view::{View, chunks_in, clipped};
use crate::state::catalog::view::Snapshot;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::{BlockPlace, Place};
use crate::state::packs::writer::PackSink;

/// The snapshot that a delta continues.
#[derive(Debug)]
pub(crate) struct Parent {
    /// Its chunk index may hold further packs of the generation, whose chunks are then reused.
    pub(crate) view: View,
    parts: Vec<IndexPart>,
    table: BaseTable,
    /// Computed on first use. The blocks that later pushes add are never among them.
    orphaned: OnceLock<HashSet<BlockPlace>>,
}

impl Parent {
    /// Whether the chunk index has a chunk, but lacks pages that its block depends on.
    fn is_orphaned(&self, id: &ChunkId) -> bool {
        let index = &self.view.chunk_index;
        let found = index.chunk(id).filter(|place| !index.is_self_contained(*place));
        found.is_some_and(|at| {
            self.orphaned.get_or_init(|| index.orphaned_blocks()).contains(&index.block_of(at))
        })
    }

    /// Whether the generation stores a page there, in a block that a new delta can use.
    fn can_share(&self, page: SharedPage) -> bool {
        self.view.chunk_index.owners(&[page]).all(|owner| owner.is_some()) && !self.is_orphaned(&page.chunk)
    }

    /// Adds the packs of other snapshots of the generation, so that their chunks are reused. Returns `false` if they
    /// hide a chunk that the parent takes from its base, in which case the parent must be loaded again.
    pub(crate) fn add_siblings(&mut self, siblings: &[Arc<Snapshot>]) -> bool {
        let View { catalog, chunk_index, overlay, .. } = &mut self.view;
        let named = overlay.regions.values().flat_map(RegionIndex::chunks).map(|(_, id)| id);
        let of_base: Vec<ChunkId> = named.filter(|id| chunk_index.chunk(id).is_none()).collect();
        for sibling in siblings {
            let is_visible = |pack: &PackId| catalog.state().packs.contains_key(pack);
            chunk_index.add_related(&catalog.pack_store, indexed_packs(sibling), is_visible);
        }
        !of_base.iter().any(|id| self.is_orphaned(id))
    }
}

impl From<LoadedSnapshot> for Parent {
    fn from(LoadedSnapshot { view, parts }: LoadedSnapshot) -> Self {
        Self { view, parts, table: BaseTable::default(), orphaned: OnceLock::new() }
    }
}

/// The caches that speed up the encoding of changed chunks.
pub(crate) struct Caches {
    pub(crate) marks: Arc<MarkCache>,
    /// A private cache, used instead of the store's.
    pub(crate) blocks: Option<BlockCache>,
}

/// A delta under construction.
pub(crate) struct DeltaWriter {
    parent: Parent,
    caches: Caches,
    /// The positions that differ from the parent.
    changes: SnapshotIndex,
    /// Zeros over the base's chunks beyond the parent's end, for regions that are larger than the parent's.
    shadows: SnapshotIndex,
    sink: PackSink,
    /// The packs that have been finished.
    packs: Vec<(PackRef, Arc<PackDirectory>)>,
    new: HashSet<ChunkId>,
    aliases: u64,
    /// The number of this delta among the owners of pages.
    number: u64,
}

impl DeltaWriter {
    pub(crate) fn new(tools: &Tools, parent: Parent, caches: Caches) -> Self {
        let sink = tools.catalog.pack_store.sink(tools.key.clone());
        let (changes, shadows, packs, new) = Default::default();
        let number = caches.marks.owners.lock().begin_delta();
        Self { parent, caches, changes, shadows, sink, packs, new, aliases: 0, number }
    }

    pub(crate) fn parent(&self) -> &View {
        &self.parent.view
    }

    /// The positions that differ from the parent, and the chunks stored.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (entries(&self.changes) as u64, self.new.len() as u64 - self.aliases)
    }

    /// Gives a region the parent's contents, followed by zeros. Returns `false`, and does nothing, if that takes more
    /// than `entries_max` entries.
    pub(crate) fn begin_region(&mut self, region: &Region, entries_max: u64) -> Result<bool, ReadError> {
        let (view, name) = (&self.parent.view, &region.name);
        let of_base = view.base.manifest.regions.iter().find(|other| other.name == *name);
        let exposed = view.count(name)..chunk_count(region.bytes.min(of_base.map_or(0, |base| base.bytes)));
        let (mut zeros, mut from) = (RegionIndex::new(), exposed.start / WIDTH);
        while !exposed.is_empty() {
            let Some(leaf) = view.next_base_leaf(name, from)?.filter(|leaf| leaf * WIDTH < exposed.end)
            else {
                break;
            };
            let chunks = chunks_in(leaf, view.base_leaf(name, leaf)?);
            chunks
                .filter(|(position, _)| exposed.contains(position))
                .for_each(|(at, _)| zeros.insert(at, None));
            if zeros.len() as u64 > entries_max {
                return Ok(false);
            }
            from = leaf + 1;
        }
        if !zeros.is_empty() {
            self.shadows.regions.insert(name.clone(), zeros);
        }
        // A chunk of the wrong length could not be read if the delta became a base before it is stored again.
        let old_bytes = view.bytes(name);
        let last = chunk_count(old_bytes.min(region.bytes)).checked_sub(1);
        if let Some(last) =
            last.filter(|at| chunk_bytes_at(old_bytes, *at) != chunk_bytes_at(region.bytes, *at))
        {
            self.set(name, &[(last, None)])?;
        }
        Ok(true)
    }

    /// Lets the delta use the chunks of a readable pack, none of which depends on another.
    pub(crate) fn adopt(&mut self, pack: PackRef, directory: Arc<PackDirectory>) {
        self.parent.view.chunk_index.insert_all(vec![(pack, directory)]);
    }

    /// Prepares for reading this many positions.
    pub(crate) fn expect(&mut self, positions: u64) {
        if let Some(tree) = self.parent.view.tree().filter(|tree| tree.remote.is_none()) {
            // The table only saves space. A damaged node fails the push if it is really needed.
            let _ = self.parent.table.grow(tree, positions);
        }
    }

    /// The parent's first leaf from `from` on.
    pub(crate) fn next_leaf(
        &self,
        region: &RegionName,
        from: u64,
    ) -> Result<Option<(u64, LeafIds)>, ReadError> {
        let view = &self.parent.view;
        view.next_leaf(region, from)?.map(|leaf| Ok((leaf, view.leaf(region, leaf)?))).transpose()
    }

    /// Records the contents of ascending positions.
    pub(crate) fn set(
        &mut self,
        region: &RegionName,
        found: &[(u64, Option<ChunkId>)],
    ) -> Result<(), ReadError> {
        let (mut changed, mut unchanged) = (RegionIndex::new(), Vec::new());
        for &(position, id) in found {
            match self.parent.view.id(region, position)? == id {
                true => unchanged.push(position),
                false => changed.insert(position, id),
            }
        }
        let changes = self.changes.regions.entry(region.clone()).or_default();
        if changes.last_position() < found.first().map(|(position, _)| *position) {
            changed.iter().for_each(|(position, id)| changes.insert(position, id));
        } else {
            changes.retain(|position, _| unchanged.binary_search(&position).is_err());
            *changes = changes.overlaid_by(&changed);
        }
        Ok(())
    }

    /// Reads a window, and stores the chunks that neither the generation nor this delta has yet.
    pub(crate) fn store(&mut self, tools: &mut Tools, window: Window<'_>) -> Result<(), PushError> {
        let view = &self.parent.view;
        let key = tools.key.clone();
        let sink = DeltaSink {
            parent: &self.parent,
            region: &window.region.name,
            from: Chunks {
                cache: self.caches.blocks.as_ref().unwrap_or(view.chunks().cache),
                ..view.chunks()
            },
            marks: &self.caches.marks,
            key: &key,
            delta: self.number,
            sink: Mutex::new(&mut self.sink),
            new: Mutex::new(&mut self.new),
            aliases: AtomicU64::new(0),
        };
        let found = tools.ingest(window, &sink)?;
        self.aliases += sink.aliases.into_inner();
        self.set(&window.region.name, &found)?;
        self.collect_packs(tools)?;
        // Only format 1 gets this far.
        if self.packs.len() > MANIFEST_PACKS_MAX || entries(&self.changes) > INDEX_ENTRIES_MAX {
            return Err(PushError::NeedsUpgrade { service: self.parent.view.base.manifest.service.clone() });
        }
        Ok(())
    }

    fn collect_packs(&mut self, tools: &mut Tools) -> Result<(), Fault> {
        let packs = self.sink.take_finished();
        self.packs.extend(packs.iter().map(|pack| (pack.reference, pack.directory.clone())));
        tools.files.add(packs)
    }

    /// Whether the delta has outgrown the limits of format 2.
    pub(crate) fn is_too_large(&self) -> bool {
        let view = &self.parent.view;
        let packs = view.chunk_index.packs().len().saturating_sub(indexed_packs(&view.base).len());
        let old = entries(&view.overlay) + entries(&self.shadows);
        let added = || {
            let added = |(name, changes): (&RegionName, &RegionIndex)| {
                changes
                    .iter()
                    .filter(|(position, _)| view.changed(name, *position..position + 1).is_empty())
                    .count()
            };
            self.changes.regions.iter().map(added).sum::<usize>()
        };
        let exceeds = |entries: usize| entries as u64 > DELTA_CHUNKS_MAX;
        // The last chunks and the index may each take a further pack.
        packs + self.packs.len() + 2 > DELTA_PACKS_MAX
            || (exceeds(old + entries(&self.changes)) && exceeds(old + added()))
    }

    /// Applies the changes to the view, and returns them.
    fn apply(&mut self, regions: Vec<Region>) -> SnapshotIndex {
        let view = &mut self.parent.view;
        let change = clipped(merged([&self.shadows, &self.changes].into_iter()), &regions);
        view.overlay = Arc::new(clipped(merged([&*view.overlay, &change].into_iter()), &regions));
        view.regions = regions;
        change
    }

    /// Ends the delta without an index, and returns a readable view of the contents so far.
    pub(crate) fn into_view(mut self, tools: &mut Tools, regions: Vec<Region>) -> Result<View, Fault> {
        self.sink.close()?;
        self.collect_packs(tools)?;
        tools.files.stage()?;
        self.apply(regions);
        self.parent.view.chunk_index.insert_all(self.packs);
        Ok(self.parent.view)
    }

    /// Writes the index, and describes the delta.
    pub(crate) fn finish(mut self, tools: &mut Tools, regions: Vec<Region>) -> Result<Built, PushError> {
        self.write_index(tools, regions)?;
        self.sink.close()?;
        self.collect_packs(tools)?;
        let Self { mut parent, packs, .. } = self;
        let new: Vec<PackRef> = packs.iter().map(|(pack, _)| *pack).collect();
        parent.view.chunk_index.insert_all(packs);
        let view = &parent.view;
        let indexes: Vec<_> = parent.parts.iter().map(|part| part.root).collect();
        let listing = Listing::of(view, &indexes, &new);
        let merged = if view.tree().is_some() { listing.merged(tools)? } else { None };
        // After a merge, the chunk index names the wrong packs. One that is mostly unlisted is not worth its memory.
        let is_reusable = merged.is_none()
            && (view.tree().is_none()
                || view.chunk_index.packs().len() <= 2 * limits::DELTA_PACKS_MERGED_ABOVE);
        let packs = merged.unwrap_or_else(|| listing.packs());
        if packs.len() > MANIFEST_PACKS_MAX {
            return Err(PushError::TooManyPacks { service: view.base.manifest.service.clone() });
        }
        let mut v2 = view
            .tree()
            .map(|_| ManifestV2 { chunks: entries(&view.overlay) as u64, ..ManifestV2::default() });
        v2.iter_mut().for_each(|v2| set_former_keys(v2, &former_keys(&view.base.manifest)));
        let (base, content) = (Some(view.base.id), content(view)?);
        Ok(Built { base, indexes, content, packs, v2, next: is_reusable.then_some(parent) })
    }

    /// Applies the changes to the view and to the index parts, and stores the new part.
    fn write_index(&mut self, tools: &mut Tools, regions: Vec<Region>) -> Result<(), PushError> {
        // If a region's size changed, the parent's parts may mention positions that no longer exist.
        let is_resized = self.parent.view.regions != regions;
        let change = self.apply(regions);
        let Parent { view, parts, .. } = &mut self.parent;
        let (mut kept, mut new) = extend(std::mem::take(parts), change);
        if is_resized || (kept.is_empty() && new.is_some()) {
            // No part is shared, so this is the time to omit the positions that have changed back.
            view.overlay = Arc::new(without_reverted(view)?);
            (kept, new) = extend(Vec::new(), SnapshotIndex::clone(&view.overlay));
        }
        if let Some(index) = new {
            let (root, encoded) = index.encode().map_err(PushError::Index)?;
            if view.chunk_index.index(&root).is_none() {
                self.sink.append(&tools.encoder()?.index(root, &encoded).map_err(Fault::from)?)?;
            }
            kept.push(IndexPart { root, index: Arc::new(index) });
        }
        *parts = kept;
        Ok(())
    }
}

/// The entries of a view's overlay that differ from the base.
fn without_reverted(view: &View) -> Result<SnapshotIndex, ReadError> {
    let mut overlay = SnapshotIndex::default();
    for (name, chunks) in &view.overlay.regions {
        for (position, id) in chunks.iter() {
            if view.base_id(name, position)? != id {
                overlay.regions.entry(name.clone()).or_default().insert(position, id);
            }
        }
    }
    Ok(overlay)
}

/// Encodes the chunks of a window. The locks are separate so that lookups do not wait for writes.
struct DeltaSink<'a> {
    parent: &'a Parent,
    region: &'a RegionName,
    from: Chunks<'a>,
    marks: &'a MarkCache,
    key: &'a ServiceKey,
    delta: u64,
    sink: Mutex<&'a mut PackSink>,
    new: Mutex<&'a mut HashSet<ChunkId>>,
    aliases: AtomicU64,
}

impl ChunkSink for DeltaSink<'_> {
    fn is_base(&self) -> bool {
        false
    }

    fn block_chunks(&self) -> usize {
        limits::BLOCK_CHUNKS_MAX
    }

    fn former_id(&self, position: u64, plain: &[u8]) -> Result<Option<ChunkId>, PushError> {
        let Some(tree) = self.parent.view.tree().filter(|tree| tree.has_former_keys()) else {
            return Ok(None);
        };
        let Some(chunk) = tree.get(self.region, position)? else { return Ok(None) };
        let key = tree.key_of(&chunk);
        Ok(if key != self.key && key.chunk_id(plain) == chunk.id { Some(chunk.id) } else { None })
    }

    fn add(&self, coder: &mut Coder, position: u64, id: ChunkId, plain: &[u8]) -> Result<(), PushError> {
        let (Parent { view, table, .. }, Coder { encoder, reader }) = (self.parent, coder);
        if view.chunk_index.chunk(&id).is_some() {
            let is_unchanged = view.id(self.region, position)? == Some(id);
            if !is_unchanged && self.parent.is_orphaned(&id) && self.new.lock().insert(id) {
                // Readers prefer only a self-contained copy to the first one, so it gets a block of its own.
                self.flush(encoder)?;
                encoder.add(id, plain, None, |_, _| None);
                self.flush(encoder)?;
            }
            return Ok(());
        }
        let base = view.in_base(self.region, position)?;
        // Claim the chunk first, so that two workers do not both compress it.
        if base.is_some_and(|at| self.from.identify(at).1 == id) || !self.new.lock().insert(id) {
            return Ok(());
        }
        if let Some(spot) = view.tree().and_then(|tree| table.find(tree, &id)) {
            encoder.add(id, plain, Some((id, plain)), |_, _| None);
            encoder.locate_reference(spot);
            self.aliases.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        // If the parent still has the base's chunk, the reference already covers it.
        let before = match view.locate(self.region, position)? {
            Some(at @ Location::Indexed(place)) if Some(at) != base => self.parent_chunk(reader, place),
            _ => None,
        };
        // A reference must be self-contained, as a base's chunks are.
        let base = base.filter(|at| self.from.is_self_contained(*at));
        let reference = base.and_then(|at| usable(self.from.identify(at).1, reader.referred(self.from, at)));
        let slot = view.tree().and_then(|tree| tree.slot(self.region));
        let mut marks = PageMarks::default();
        encoder.add(id, plain, reference.as_ref().map(|(id, part)| (*id, part.get())), |number, page| {
            let mark = PageMark::of(self.key, page);
            marks[number] = Some(mark);
            let unchanged = before.as_ref().and_then(|before| before.has(number, mark));
            unchanged.or_else(|| self.share_or_own(mark, SharedPage { chunk: id, page: number as u8 }, slot?))
        });
        if let Some(region) = slot {
            encoder.locate_reference(Spot { region, position: position as u32 });
        }
        self.marks.chunks.insert(id, Arc::new(marks));
        Ok(())
    }

    fn flush(&self, encoder: &mut Encoder) -> Result<(), Fault> {
        encoder.flush(|block| self.sink.lock().append(block))
    }
}

impl DeltaSink<'_> {
    /// Returns where another region stores a page with this mark. Without one, the caller must store it as `page`.
    fn share_or_own(&self, mark: PageMark, page: SharedPage, region: u8) -> Option<SharedPage> {
        let found = self.marks.owners.lock().find(mark);
        if let Some(owner) = found.filter(|owner| owner.region != region)
            && (owner.delta == self.delta || self.parent.can_share(owner.page))
        {
            return Some(owner.page);
        }
        self.marks.owners.lock().insert(mark, Owner { page, region, delta: self.delta });
        None
    }

    /// Describes the parent's chunk at a position that is changing, so its marks are not needed again.
    fn parent_chunk(&self, reader: &mut ChunkReader, place: Place) -> Option<ParentChunk> {
        let chunk = self.from.chunk_index.entry(place);
        let stored = stored_pages(&chunk);
        if let Some((_, marks)) = self.marks.chunks.remove(&chunk.id) {
            return Some(ParentChunk { marks, stored });
        }
        let pages = stored.iter().flatten().count();
        if pages == 0 || (pages <= limits::REPEATED_PAGES_MAX && self.is_scattered(place)) {
            return None;
        }
        let (_, plain) = usable(chunk.id, reader.as_stored(self.from, Location::Indexed(place)))?;
        let mark = |number: usize| stored[number].map(|_| PageMark::of(self.key, page_at(plain, number)));
        Some(ParentChunk { marks: Arc::new(std::array::from_fn(mark)), stored })
    }

    /// Whether the references of a chunk's block are far apart, so that other chunks are unlikely to need them too.
    fn is_scattered(&self, place: Place) -> bool {
        let index = self.from.chunk_index;
        let spots = index.chunks_of(index.block_of(place)).filter_map(|(_, chunk)| chunk.spot);
        let mut batches: Vec<_> =
            spots.map(|spot| u64::from(spot.position) / limits::BATCH_POSITIONS).collect();
        batches.dedup();
        batches.len() > limits::BLOCK_CHUNKS_MAX / 2
    }
}

/// The parent's chunk at a position.
struct ParentChunk {
    marks: Arc<PageMarks>,
    stored: [Option<SharedPage>; PAGES_MAX],
}

impl ParentChunk {
    /// Returns where a page is stored, if it is unchanged from the parent.
    fn has(&self, number: usize, page: PageMark) -> Option<SharedPage> {
        self.stored[number].filter(|_| self.marks[number] == Some(page))
    }
}

/// Pairs a stored chunk with the result of reading it. If the read failed, the new chunk is stored without it.
fn usable<T>(chunk: ChunkId, read: Result<T, ReadError>) -> Option<(ChunkId, T)> {
    match read {
        Ok(read) => Some((chunk, read)),
        // Fetching it would cost more than storing the new chunk whole.
        Err(ReadError::Elsewhere { .. }) => None,
        Err(error) => {
            tracing::warn!(
                chunk = %chunk.short(), %error,
                "cannot read a stored chunk; the new chunk will not refer to it"
            );
            None
        }
    }
}

/// The location of each stored page of a chunk.
fn stored_pages(chunk: &StoredChunk) -> [Option<SharedPage>; PAGES_MAX] {
    let mut shared = chunk.shared.iter();
    std::array::from_fn(|page| match chunk.pages.get(page) {
        Page::Data => Some(SharedPage { chunk: chunk.id, page: page as u8 }),
        Page::Shared => shared.next().copied(),
        Page::Zero | Page::Same => None,
    })
}
