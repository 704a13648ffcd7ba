//! A push, which creates a snapshot from the bytes of its regions and stores what differs from the base.

use std::collections::HashSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use sustain_proto::limits::{MANIFEST_PACKS_MAX, REGION_BYTES_MAX};
use sustain_proto::{
    ChunkId, IndexRoot, Manifest, NodeId, PackId, PackRef, Region, RegionIndex, RegionName, ServiceName,
    SnapshotId, SnapshotIndex, SnapshotKind, Term, TermOrigin, chunk_count,
};

use super::Writer;
use super::error::PushError;
use super::ingest::{IngestContext, Spans, Worker, ingest};
use super::listing::{append_index, manifest_packs};
use super::recent::{Parent, PushState};
use super::request::{PushLineage, PushReport, PushRequest};
use super::source::RegionSource;
use crate::format::index_diff::{difference, differing};
use crate::format::index_parts::{IndexPart, extend};
use crate::format::service_key::ServiceKey;
use crate::read::loaded::{LoadedSnapshot, base_of};
use crate::read::located::{Located, LocatedRegion};
use crate::state::catalog::Catalog;
use crate::state::catalog::gate::{Gate, Work};
use crate::state::catalog::pins::Pin;
use crate::state::catalog::processes::Pinned;
use crate::state::catalog::publish::{Unpublished, add_snapshots, rename_packs, write_manifests};
use crate::state::catalog::view::{Snapshot, State};
use crate::state::catalog::write_key::key_to_write;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::ChunkIndex;
use crate::state::packs::writer::{FinishedPack, PackSink};
use crate::sys::parallel::workers_max;

/// A push in progress. Dropping it leaves nothing behind.
pub struct Push {
    catalog: Arc<Catalog>,
    writer: Arc<Writer>,
    _gate: Gate,
    /// Pins the generation's packs, and tells other processes that the generation is being pushed to.
    _pin: Pin,
    key: ServiceKey,
    service: ServiceName,
    position: Position,
    /// Set if the push continues whichever snapshot is newest at commit time.
    follows_newest: Option<Author>,
    /// Set if data was inherited from the parent without being read, so that the parent cannot change.
    relies_on_parent: bool,
    time_ms: u64,
    parent: Option<Parent>,
    /// All chunks that the generation has stored.
    chunk_index: ChunkIndex,
    /// A private block cache, used instead of the store's.
    cache: Option<BlockCache>,
    /// Workers that are reused from earlier regions.
    workers: Vec<Worker>,
    sink: PackSink,
    new: HashSet<ChunkId>,
    regions: Vec<Region>,
    index: SnapshotIndex,
    broken: bool,
}

impl fmt::Debug for Push {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, position, .. } = self;
        f.debug_struct("Push").field("service", service).field("seq", &position.seq).finish_non_exhaustive()
    }
}

/// A new snapshot's position in the lineage.
struct Position {
    term: Term,
    origin: Option<TermOrigin>,
    parents: Vec<SnapshotId>,
    seq: u64,
}

/// Determines a push's position, and the snapshot whose generation it joins.
fn place(
    catalog: &Catalog,
    state: &State,
    service: &ServiceName,
    lineage: &PushLineage,
) -> (Position, Option<Arc<Snapshot>>) {
    match *lineage {
        PushLineage::ContinueNewest { node, nonce } => match state.all_of_service(service).pop() {
            Some(newest) => {
                let (term, origin) = Author { node, nonce }.continues(&newest.manifest);
                let seq = catalog.lost.next_number(state, &newest.manifest);
                (
                    Position { term, origin, parents: vec![newest.id], seq },
                    // A damaged snapshot is still continued, by a base. Otherwise it would become the newest again
                    // once repaired.
                    Some(newest).filter(|newest| state.is_complete(newest)),
                )
            }
            None => {
                let term = Term { counter: 1, node, nonce };
                (Position { term, origin: None, parents: Vec::new(), seq: 1 }, None)
            }
        },
        PushLineage::Explicit { term, origin, ref parents, seq } => {
            // A parent that a rebase has rewritten is named by its current id.
            let held: Vec<_> = parents.iter().map(|id| state.follow(*id)).collect();
            let ids = parents.iter().zip(&held).map(|(id, held)| held.as_ref().map_or(*id, |held| held.id));
            let position = Position { term, origin, parents: ids.collect(), seq };
            // Changes are relative to the first parent. The other parent of a merge is a different state.
            let first = held.into_iter().next().flatten();
            let is_good =
                |first: &Arc<Snapshot>| first.manifest.service == *service && state.is_complete(first);
            (position, first.filter(is_good))
        }
    }
}

/// Logs that a damaged parent forces a base, which costs more than the expected delta.
fn log_forced_base(state: &State, service: &ServiceName, parents: &[SnapshotId]) {
    let parent = parents.first().and_then(|id| state.snapshots.get(id));
    if let Some(parent) = parent.filter(|parent| parent.manifest.service == *service) {
        let snapshot = parent.id.short();
        tracing::warn!(
            %service, %snapshot,
            "storing a full snapshot because files of the previous snapshot are missing or damaged"
        );
    }
}

/// Implements [`Store::begin_push`](crate::Store::begin_push).
pub(crate) fn begin_push(writer: &Arc<Writer>, request: PushRequest) -> Result<Push, PushError> {
    let catalog = writer.catalog.clone();
    let PushRequest { service, lineage, time_ms } = request;
    let gate = catalog.gates.take(Work::Change, &service);
    let gate = gate.ok_or_else(|| PushError::Busy { service: service.clone() })?;
    let choose = |state: &State| {
        let (position, snapshot) = place(&catalog, state, &service, &lineage);
        let base = snapshot.as_ref().map(|snapshot| base_of(&catalog.lost, state, snapshot)).transpose()?;
        let found = base.zip(snapshot);
        let siblings = found.as_ref().map(|(base, _)| state.of_generation(base.id)).unwrap_or_default();
        let packs = siblings.iter().flat_map(|sibling| &sibling.manifest.packs);
        let mut pinned: Vec<Pinned> = packs.map(|pack| *pack.id.as_bytes()).collect();
        pinned.extend(found.as_ref().map(|(base, _)| *base.id.as_bytes()));
        Ok::<_, PushError>(((position, found, siblings), pinned))
    };
    let ((position, found, siblings), pin) = catalog.pinned(choose)?;
    if found.is_none() {
        log_forced_base(&catalog.cached_state(), &service, &position.parents);
    }
    let parent = found.as_ref().map(|(_, snapshot)| snapshot.id);
    let recent = parent.and_then(|parent| writer.push_cache.take(&service, parent, &catalog.state()));
    // A generation always uses the key of its base.
    let key = match &found {
        Some((base, _)) => catalog.keys.find(base.manifest.key)?,
        None => key_to_write(&catalog, &service)?,
    };
    let (mut parent, mut chunk_index) = (None, ChunkIndex::default());
    // The store's cache pays off only for repeated pushes.
    let cache = recent.is_none().then(|| BlockCache::of_push(workers_max()));
    if let Some((base, snapshot)) = found {
        let recent = match recent.filter(|recent| recent.parent.base == base.id) {
            Some(recent) => recent,
            None => load(&catalog, &base, &snapshot)?,
        };
        chunk_index = recent.chunk_index;
        for sibling in siblings {
            let is_visible = |pack: &PackId| catalog.state().packs.contains_key(pack);
            chunk_index.add_related(&catalog.pack_store, &sibling.manifest.packs, is_visible);
        }
        parent = Some(recent.parent);
    }
    let sink = catalog.pack_store.sink(key.clone());
    Ok(Push {
        catalog,
        writer: writer.clone(),
        _gate: gate,
        _pin: pin,
        key,
        service,
        position,
        follows_newest: match lineage {
            PushLineage::ContinueNewest { node, nonce } => Some(Author { node, nonce }),
            PushLineage::Explicit { .. } => None,
        },
        relies_on_parent: false,
        time_ms,
        parent,
        chunk_index,
        cache,
        workers: Vec::new(),
        sink,
        new: HashSet::new(),
        regions: Vec::new(),
        index: SnapshotIndex::default(),
        broken: false,
    })
}

/// Loads the parent of a push.
fn load(catalog: &Catalog, base: &Arc<Snapshot>, snapshot: &Arc<Snapshot>) -> Result<PushState, PushError> {
    let loaded = LoadedSnapshot::load(&catalog.pack_store, base, snapshot)?;
    let LoadedSnapshot { base: base_located, located, parts, chunk_index, .. } = loaded;
    let base_packs = base.manifest.packs.iter().map(|pack| pack.id).collect();
    let regions = snapshot.manifest.regions.clone();
    let parent = Parent { base: base.id, base_packs, base_located, located, parts, regions };
    Ok(PushState { snapshot: snapshot.id, parent, chunk_index })
}

impl Push {
    /// Makes the snapshot durable and visible.
    ///
    /// # Errors
    /// If the disk is full or fails, or a limit is exceeded. If the journal write itself fails, the snapshot may
    /// appear when the store is next opened. In all other cases nothing of it remains.
    pub fn commit(mut self) -> Result<PushReport, PushError> {
        if self.broken {
            return Err(PushError::Broken);
        }
        let stored = match &self.parent {
            Some(parent) => self.difference(&parent.base_located),
            None => self.index.clone(),
        };
        let chunks_new = self.sink.records();
        let (mut parts, new) = self.index_parts(&stored);
        if let Some(index) = new {
            let (root, encoded) = index.encode().map_err(PushError::Index)?;
            if self.chunk_index.index(&root).is_none() {
                append_index(&self.catalog.pack_store, &mut self.sink, root, &encoded)?;
            }
            parts.push(IndexPart { root, index: Arc::new(index) });
        }
        let roots: Vec<IndexRoot> = parts.iter().map(|part| part.root).collect();
        let sink = std::mem::replace(&mut self.sink, self.catalog.pack_store.sink(self.key.clone()));
        let packs = sink.finish()?;
        // Sync while the manifest is being built.
        packs.iter().for_each(FinishedPack::begin_sync);
        let base_packs = self.parent.as_ref().map(|parent| &parent.base_packs);
        let new: Vec<PackRef> = packs.iter().map(|pack| pack.reference).collect();
        let owners = packs.iter().flat_map(|pack| pack.directory.owners()).collect();
        let listed = manifest_packs(&self.chunk_index, base_packs, &stored, &roots, &new, &owners);
        let manifest = self.describe(roots, listed)?;
        packs.iter().try_for_each(FinishedPack::sync)?;
        let report = self.publish(manifest, packs, chunks_new)?;
        self.cache_for_next_push(report.snapshot, parts, &new);
        Ok(report)
    }

    /// The index entries in which this snapshot differs from another.
    fn difference(&self, other: &Located) -> SnapshotIndex {
        let chunks = |region: &Region| other.named(&region.name, &self.chunk_index);
        difference(self.regions.iter().map(|region| (region, chunks(region))), &self.index)
    }

    /// The parts of the parent's index that the new snapshot shares, and the new part to store.
    fn index_parts(&self, stored: &SnapshotIndex) -> (Vec<IndexPart>, Option<SnapshotIndex>) {
        let Some(parent) = &self.parent else { return (Vec::new(), Some(stored.clone())) };
        // If a region's size changed, the parent's parts may mention positions that no longer exist.
        if parent.regions != self.regions {
            return extend(Vec::new(), stored.clone());
        }
        let change = self.difference(&parent.located);
        match extend(parent.parts.clone(), change) {
            // If no part is shared, store the difference from the base, which omits reverted positions.
            (kept, Some(_)) if kept.is_empty() => extend(kept, stored.clone()),
            extended => extended,
        }
    }

    /// Caches the state that the next push would otherwise have to read.
    fn cache_for_next_push(self, snapshot: SnapshotId, parts: Vec<IndexPart>, new: &[PackRef]) {
        let Self { catalog, writer, service, parent, mut chunk_index, index, regions, .. } = self;
        // After a base, the next push reads the index once.
        let Some(parent) = parent else { return };
        if chunk_index.add(&catalog.pack_store, new).is_err() {
            return;
        }
        if let Ok(located) = Located::new(&index, |_, _, chunk| chunk_index.number(chunk).ok_or(())) {
            let parent = Parent { located: Arc::new(located), parts, regions, ..parent };
            writer.push_cache.put(service, PushState { snapshot, parent, chunk_index });
        }
    }

    fn describe(&self, indexes: Vec<IndexRoot>, packs: Vec<PackRef>) -> Result<Manifest, PushError> {
        if packs.len() > MANIFEST_PACKS_MAX {
            return Err(PushError::TooManyPacks { service: self.service.clone() });
        }
        let kind = match &self.parent {
            Some(parent) => SnapshotKind::Delta { base: parent.base },
            None => SnapshotKind::Base { came_from: Vec::new(), held: Vec::new() },
        };
        Ok(Manifest {
            service: self.service.clone(),
            key: self.key.id(),
            term: self.position.term,
            origin: self.position.origin,
            seq: self.position.seq,
            time_ms: self.time_ms,
            kind,
            parents: self.position.parents.clone(),
            regions: self.regions.clone(),
            indexes,
            content: self.index.content_hash(&self.regions),
            first_content: None,
            packs,
        })
    }

    /// The number of positions that differ from the parent or, without a parent, that are not zero.
    fn chunks_changed(&self) -> u64 {
        let changed = |region: &Region| {
            let before =
                self.parent.iter().flat_map(|parent| parent.located.named(&region.name, &self.chunk_index));
            let now = self.index.regions.get(&region.name).into_iter().flat_map(RegionIndex::chunks);
            let count = chunk_count(region.bytes);
            differing(before.take_while(|(position, _)| *position < count), now).count() as u64
        };
        self.regions.iter().map(changed).sum()
    }

    fn publish(
        &self,
        mut manifest: Manifest,
        packs: Vec<FinishedPack>,
        chunks_new: u64,
    ) -> Result<PushReport, PushError> {
        let bytes_new = packs.iter().map(|pack| pack.reference.bytes).sum();
        let chunks_changed = self.chunks_changed();
        let mut commit = self.catalog.begin_commit()?;
        self.rebase_position(&mut manifest)?;
        let mut listed = self.revived_packs(&manifest, &packs)?;
        let (id, encoded) = manifest.encode()?;
        let report = PushReport {
            snapshot: id,
            base: manifest.base(),
            term: manifest.term,
            seq: manifest.seq,
            bytes_in: manifest.bytes(),
            bytes_new,
            chunks_changed,
            chunks_new,
            packs: manifest.packs.clone(),
        };
        let mut undo = Unpublished::new(&self.catalog);
        listed.extend(rename_packs(&self.catalog, packs, &mut undo)?);
        write_manifests(&self.catalog, std::iter::once((id, encoded.as_slice())), &mut undo)?;
        undo.keep();
        let level = self.catalog.state().snapshots.get(&id).and_then(|snapshot| snapshot.level);
        let snapshot = Arc::new(Snapshot { id, manifest: manifest.into(), encoded, level });
        add_snapshots(&mut commit, vec![snapshot], &listed)?;
        Ok(report)
    }

    /// Whether the parent is in this store, so that [`Push::ingest_changes`] can be used for its regions.
    #[must_use]
    pub fn continues(&self) -> bool {
        self.parent.is_some()
    }

    /// The parent's id at the time of [`Store::begin_push`](crate::Store::begin_push); `None` for a service's first
    /// snapshot.
    #[must_use]
    pub fn continued(&self) -> Option<SnapshotId> {
        self.position.parents.first().copied()
    }

    /// Reads, hashes, compresses and writes a region. Full packs are synced in the background, and the call waits for
    /// them only if the disk falls behind.
    ///
    /// # Errors
    /// If the source cannot be read, or the disk is full or fails. The push cannot be committed after that.
    pub fn ingest(&mut self, name: &RegionName, source: &dyn RegionSource) -> Result<(), PushError> {
        let region = self.check(name, source)?;
        if self.index.regions.contains_key(name) {
            return Err(PushError::DuplicateRegion { region: name.clone() });
        }
        let ranges = source.data_ranges();
        let ranges = ranges.map_err(|source| PushError::Source { region: name.clone(), source })?;
        let chunks = self.store_chunks(&region, source, &Spans::of(&ranges, region.bytes))?;
        self.index.regions.insert(name.clone(), chunks);
        self.regions.push(region);
        Ok(())
    }

    /// Like [`Push::ingest`], but reads only the chunks that overlap these byte ranges. All other chunks keep their
    /// contents from an earlier call or else from the parent. It can be called repeatedly for a region, and the last
    /// read wins.
    ///
    /// # Errors
    /// As for [`Push::ingest`], and if neither this push nor the parent has a region of this name and size.
    pub fn ingest_changes(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: &[Range<u64>],
    ) -> Result<(), PushError> {
        let region = self.check(name, source)?;
        if !self.index.regions.contains_key(name) {
            let chunks = self.inherited(&region)?;
            self.relies_on_parent = true;
            self.index.regions.insert(name.clone(), chunks);
            self.regions.push(region.clone());
        }
        let spans = Spans::of(changed, region.bytes);
        let found = self.store_chunks(&region, source, &spans)?;
        let chunks = self.index.regions.entry(name.clone()).or_default();
        let mut ranges = spans.ranges().peekable();
        // A position that was read but not found has become zero, and zeros are not listed.
        chunks.retain(|position, _| {
            while ranges.next_if(|range| range.end <= position).is_some() {}
            ranges.peek().is_none_or(|range| position < range.start)
        });
        *chunks = chunks.overlaid_by(&found);
        Ok(())
    }

    /// Like [`Push::ingest_changes`], for a region that is larger than the parent's. Outside of these byte ranges, it
    /// must consist of the parent's content followed by zeros.
    ///
    /// # Errors
    /// As for [`Push::ingest`], and if the parent has no region of this name, or a larger one.
    pub fn ingest_grown(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: &[Range<u64>],
    ) -> Result<(), PushError> {
        let region = self.check(name, source)?;
        if self.index.regions.contains_key(name) {
            return Err(PushError::DuplicateRegion { region: name.clone() });
        }
        let mut olds = self.parent.iter().flat_map(|parent| &parent.regions);
        let old = olds.find(|old| old.name == *name && old.bytes <= region.bytes).cloned();
        let old = old.ok_or_else(|| PushError::NothingToContinue { region: name.clone() })?;
        let chunks = self.inherited(&old)?;
        self.relies_on_parent = true;
        self.index.regions.insert(name.clone(), chunks);
        self.regions.push(region);
        // The parent's last chunk may be short, so it is read again.
        let last = old.bytes.saturating_sub(1)..old.bytes;
        self.ingest_changes(name, source, &[changed, &[last]].concat())
    }

    /// The parent's chunks of a region.
    fn inherited(&self, region: &Region) -> Result<RegionIndex, PushError> {
        let parent = self.parent.as_ref().filter(|parent| parent.regions.contains(region));
        let parent = parent.ok_or_else(|| PushError::NothingToContinue { region: region.name.clone() })?;
        let chunks = parent.located.named(&region.name, &self.chunk_index);
        Ok(chunks.map(|(position, chunk)| (position, Some(chunk))).collect())
    }

    fn check(&self, name: &RegionName, source: &dyn RegionSource) -> Result<Region, PushError> {
        if self.broken {
            return Err(PushError::Broken);
        }
        let region = Region { name: name.clone(), bytes: source.bytes() };
        if region.bytes > REGION_BYTES_MAX {
            let (region, bytes, bytes_max) = (region.name, region.bytes, REGION_BYTES_MAX);
            return Err(PushError::RegionTooLarge { region, bytes, bytes_max });
        }
        match self.regions.iter().find(|known| known.name == *name) {
            Some(known) if known.bytes != region.bytes => {
                Err(PushError::DuplicateRegion { region: name.clone() })
            }
            _ => Ok(region),
        }
    }

    fn store_chunks(
        &mut self,
        region: &Region,
        source: &dyn RegionSource,
        spans: &Spans,
    ) -> Result<RegionIndex, PushError> {
        let (pack_store, chunk_index, key) = (&self.catalog.pack_store, &self.chunk_index, &self.key);
        let none = LocatedRegion::default();
        let base = self.parent.as_ref().map(|parent| parent.base_located.region(&region.name));
        let base = base.map(|region| region.unwrap_or(&none));
        let parent = self.parent.as_ref().and_then(|parent| parent.located.region(&region.name));
        let cache = self.cache.as_ref().unwrap_or(&pack_store.blocks);
        let context =
            IngestContext { pack_store, marks: &self.writer.marks, chunk_index, cache, key, base, parent };
        let output = (&mut self.sink, &mut self.new);
        let stored = ingest(&context, region, source, spans, &mut self.workers, output);
        let stored = stored.and_then(|chunks| {
            if self.sink.finished_count() > MANIFEST_PACKS_MAX {
                return Err(PushError::TooManyPacks { service: self.service.clone() });
            }
            Ok(chunks)
        });
        self.broken |= stored.is_err();
        stored
    }

    /// Moves the snapshot after the currently newest one, if it is meant to continue the newest. The caller holds the
    /// commit lock.
    fn rebase_position(&self, manifest: &mut Manifest) -> Result<(), PushError> {
        let overtaken = || PushError::Overtaken { service: self.service.clone() };
        let state = self.catalog.state();
        if manifest.base().is_some_and(|base| !state.snapshots.contains_key(&base)) {
            return Err(overtaken());
        }
        let Some(author) = self.follows_newest else { return Ok(()) };
        let newest = state.all_of_service(&self.service).pop();
        if newest.as_ref().map(|newest| newest.id) == self.position.parents.first().copied() {
            return Ok(());
        }
        if self.relies_on_parent {
            return Err(overtaken());
        }
        // With nothing left to continue, it would reuse another snapshot's sequence number.
        let newest = newest.ok_or_else(overtaken)?;
        manifest.parents = vec![newest.id];
        (manifest.term, manifest.origin) = author.continues(&newest.manifest);
        manifest.seq = self.catalog.lost.next_number(&state, &newest.manifest);
        Ok(())
    }

    /// Returns the existing packs that the snapshot lists but that another process has dropped. They are pinned, so
    /// their files still exist and can be made visible again. The caller holds the commit lock.
    fn revived_packs(&self, manifest: &Manifest, own: &[FinishedPack]) -> Result<Vec<PackRef>, PushError> {
        let state = self.catalog.state();
        let is_own = |id: &PackId| own.iter().any(|pack| pack.reference.id == *id);
        let mut dropped: Vec<PackRef> = manifest.packs.clone();
        dropped.retain(|pack| !state.packs.contains_key(&pack.id) && !is_own(&pack.id));
        for pack in &dropped {
            let stamp = self.catalog.disk.stamp(&self.catalog.layout.pack(&pack.id));
            if !stamp.is_ok_and(|stamp| stamp.bytes == pack.bytes) {
                return Err(PushError::Overtaken { service: self.service.clone() });
            }
        }
        Ok(dropped)
    }
}

/// The node that pushes a continuation of the newest snapshot.
#[derive(Debug, Clone, Copy)]
struct Author {
    node: NodeId,
    nonce: u64,
}

impl Author {
    /// The term of the snapshot that follows `newest`, and that term's origin.
    fn continues(self, newest: &Manifest) -> (Term, Option<TermOrigin>) {
        let Self { node, nonce } = self;
        if newest.term.node == node {
            return (newest.term, newest.origin);
        }
        let origin = TermOrigin { parent: newest.term, seq: newest.seq };
        (Term { counter: newest.term.counter.saturating_add(1), node, nonce }, Some(origin))
    }
}
