//! A push, which creates a snapshot from the bytes of its regions and stores what differs from the base.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use sustain_proto::limits::{CHUNK_BYTES, DATA_BYTES_MAX, REGION_BYTES_MAX, REGIONS_MAX};
use sustain_proto::{
    LostChunks, Manifest, ManifestError, NodeId, PackId, PackRef, Region, RegionName, ServiceName,
    SnapshotId, SnapshotKind, Term, TermOrigin, VersionedManifest,
};

use super::builder::{Builder, Built};
use super::delta::{Caches, Parent};
use super::error::PushError;
use super::ingest::{Spans, Tools};
use super::request::{PushLineage, PushReport, PushRequest};
use super::salvage::{Gaps, Salvage};
use super::source::{ChunkSource, Given, RegionSource};
use super::{Writer, v1};
use crate::error::ReadError;
use crate::limits;
use crate::read::loaded::{Absent, LoadedSnapshot, base_of, is_usable};
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::{absent, quarantine_found};
use crate::state::catalog::gate::{Gate, Work};
use crate::state::catalog::pins::Pin;
use crate::state::catalog::processes::Pinned;
use crate::state::catalog::publish::{Unpublished, add_snapshots, write_manifests};
use crate::state::catalog::view::{Snapshot, State};
use crate::state::catalog::write_key::key_to_write;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::file::read_directory;
use crate::state::packs::writer::FinishedPack;
use crate::sys::parallel::{Pace, workers_max};

/// A push in progress. Dropping it leaves nothing behind.
pub struct Push {
    /// `None` after a failure.
    builder: Option<Builder>,
    tools: Tools,
    writer: Arc<Writer>,
    _gate: Gate,
    /// Pins the generation's packs, and tells other processes that the generation is being pushed to.
    _pin: Pin,
    service: ServiceName,
    position: Position,
    /// Set if the push continues whichever snapshot is newest at commit time.
    follows_newest: Option<Author>,
    /// Set if data was inherited from the parent without being read, so that the parent cannot change.
    relies_on_parent: bool,
    time_ms: u64,
    /// The snapshot whose generation it joins.
    parent: Option<Arc<Snapshot>>,
    /// The size of the regions that were read whole, without their holes.
    data_bytes: u64,
    /// The positions that a damaged parent has lost, and that have not been read yet.
    gaps: Gaps,
    lost: Option<LostChunks>,
}

/// What a push does if its parent has damaged packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfDamaged {
    /// It stores all regions anew.
    Replace,
    /// It continues what is readable of a format 2 parent.
    Salvage,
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
    if_damaged: IfDamaged,
) -> (Position, Option<Arc<Snapshot>>) {
    let is_fit = |parent: &Snapshot| {
        is_usable(state, parent) || (if_damaged == IfDamaged::Salvage && parent.manifest.v2.is_some())
    };
    match *lineage {
        PushLineage::ContinueNewest { node, nonce } => match state.all_of_service(service).pop() {
            Some(newest) => {
                let (term, origin) = Author { node, nonce }.continues(&newest.manifest);
                let seq = catalog.lost.next_number(state, &newest.manifest);
                (
                    Position { term, origin, parents: vec![newest.id], seq },
                    // A damaged snapshot is still continued, by a base. Otherwise it would become the newest again
                    // once repaired.
                    Some(newest).filter(|newest| is_fit(newest)),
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
            let is_good = |first: &Arc<Snapshot>| first.manifest.service == *service && is_fit(first);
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

/// How a push gets to know its parent.
struct Continuation {
    base: Arc<Snapshot>,
    snapshot: Arc<Snapshot>,
    absent: Absent,
    /// Whether the state that the last push left is still valid.
    is_recent: bool,
    /// Otherwise, the snapshots of the generation whose chunks can be reused.
    siblings: Vec<Arc<Snapshot>>,
    damaged: BTreeSet<PackId>,
}

impl Continuation {
    fn of(
        catalog: &Catalog,
        state: &State,
        snapshot: Arc<Snapshot>,
        recent: Option<&Parent>,
    ) -> Result<(Self, Vec<Pinned>), ReadError> {
        let base = base_of(&catalog.lost, state, &snapshot)?;
        let mut damaged = BTreeSet::new();
        if !is_usable(state, &snapshot) {
            damaged.extend(absent(state, &snapshot).chain(absent(state, &base)).map(|pack| pack.id));
        }
        let absent = Absent::Fetched.if_remote(state, &snapshot);
        let recent = recent.map(|recent| &recent.view).filter(|view| {
            view.snapshot.id == snapshot.id
                && view.tree().is_some_and(|tree| tree.remote.is_some()) == (absent == Absent::Fetched)
                && view.chunk_index.packs().iter().all(|(pack, _)| state.packs.has(pack))
        });
        let mut siblings = if recent.is_some() { Vec::new() } else { state.of_generation(base.id) };
        if base.manifest.v2.is_some() && siblings.len() > limits::DELTA_PACKS_MERGED_ABOVE {
            siblings.clear();
        }
        let listed = siblings.iter().chain([&base, &snapshot]).flat_map(|snapshot| &snapshot.manifest.packs);
        let cached = recent.into_iter().flat_map(|view| view.chunk_index.packs()).map(|(pack, _)| pack);
        let pinned =
            listed.chain(cached).map(|pack| *pack.id.as_bytes()).chain([*base.id.as_bytes()]).collect();
        Ok((Self { is_recent: recent.is_some(), base, snapshot, absent, siblings, damaged }, pinned))
    }

    fn load(&self, catalog: &Arc<Catalog>) -> Result<Parent, ReadError> {
        let load =
            || LoadedSnapshot::load(catalog, &self.base, &self.snapshot, self.absent).map(Parent::from);
        let mut parent = load()?;
        if parent.add_siblings(&self.siblings) { Ok(parent) } else { load() }
    }
}

/// Implements [`Store::begin_push`](crate::Store::begin_push).
pub(crate) fn begin_push(
    writer: &Arc<Writer>,
    request: PushRequest,
    if_damaged: IfDamaged,
) -> Result<Push, PushError> {
    let catalog = &writer.catalog;
    let PushRequest { service, lineage, time_ms } = request;
    let gate = catalog.gates.take(Work::Change, &service);
    let gate = gate.ok_or_else(|| PushError::Busy { service: service.clone() })?;
    let recent = writer.recent.take(&service);
    let choose = |state: &State| {
        let (position, snapshot) = place(catalog, state, &service, &lineage, if_damaged);
        let parent = position.parents.first().and_then(|id| state.snapshots.get(id));
        let lost = parent.and_then(|parent| LostChunks::of(&parent.manifest));
        let found = snapshot.map(|snapshot| Continuation::of(catalog, state, snapshot, recent.as_ref()));
        let (found, pinned) = found.transpose()?.unzip();
        Ok::<_, PushError>(((position, found, lost), pinned.unwrap_or_default()))
    };
    let ((position, found, lost), pin) = catalog.pinned(choose)?;
    let mut gaps = Gaps::new();
    let (tools, builder) = match &found {
        Some(found) => {
            // A generation always uses the key of its base.
            let mut tools = Tools::new(catalog, catalog.keys.find(found.base.manifest.key)?, Pace::Full);
            // The store's cache pays off only for repeated pushes.
            let blocks = recent.is_none().then(|| BlockCache::of_push(workers_max()));
            let parent = recent.filter(|_| found.is_recent).map_or_else(|| found.load(catalog), Ok);
            let parent = parent.map_err(|error| quarantining(catalog, error.into()))?;
            let builder = if found.damaged.is_empty() {
                Builder::delta(&tools, parent, Caches { marks: writer.marks.clone(), blocks })
            } else {
                let salvaged = Salvage::of(found.damaged.clone()).into_tree(parent.view, &mut tools);
                let (tree, unreadable) = salvaged.map_err(|error| quarantining(catalog, error))?;
                gaps = unreadable;
                Builder::of_tree(tree)
            };
            (tools, builder)
        }
        None => {
            log_forced_base(&catalog.cached_state(), &service, &position.parents);
            let tools = Tools::new(catalog, key_to_write(catalog, &service)?, Pace::Full);
            let builder = Builder::base(&tools, &service)?;
            (tools, builder)
        }
    };
    Ok(Push {
        builder: Some(builder),
        tools,
        writer: writer.clone(),
        _gate: gate,
        _pin: pin,
        service,
        position,
        follows_newest: match lineage {
            PushLineage::ContinueNewest { node, nonce } => Some(Author { node, nonce }),
            PushLineage::Explicit { .. } => None,
        },
        relies_on_parent: false,
        time_ms,
        parent: found.map(|found| found.snapshot),
        data_bytes: 0,
        gaps,
        lost,
    })
}

/// Quarantines the pack in which a push found the index damaged, so that the next push does not fail likewise.
fn quarantining(catalog: &Catalog, error: PushError) -> PushError {
    if let PushError::Fault(fault) | PushError::Parent(ReadError::Fault(fault)) = &error {
        quarantine_found(catalog, fault);
    }
    error
}

/// The positions of a region that are not holes, and their size.
fn data_of(name: &RegionName, source: &dyn RegionSource) -> Result<(Spans, u64), PushError> {
    let ranges = source.data_ranges().map_err(|source| PushError::Source { region: name.clone(), source })?;
    let spans = Spans::of(&ranges, source.bytes());
    let bytes = source.bytes().min(spans.total() * CHUNK_BYTES as u64);
    Ok((spans, bytes))
}

impl Push {
    /// Makes the snapshot durable and visible.
    ///
    /// # Errors
    /// If the disk is full or fails, or a limit is exceeded. If the journal write itself fails, the snapshot may
    /// appear when the store is next opened. In all other cases nothing of it remains.
    pub fn commit(mut self) -> Result<PushReport, PushError> {
        let builder = self.builder.take().ok_or(PushError::Broken)?;
        let (regions, counts) = (builder.regions().to_vec(), builder.counts());
        if let Some(region) = regions.iter().find(|region| !self.gaps(&region.name).is_empty()) {
            return Err(PushError::Gaps { region: region.name.clone() });
        }
        let built = builder.finish(&mut self.tools);
        let mut built = built.map_err(|error| quarantining(&self.writer.catalog, error))?;
        let next = built.next.take();
        let manifest = self.describe(regions, built);
        self.tools.files.sync()?;
        let (snapshot, report) = self.publish(manifest, counts)?;
        if let Some(mut next) = next {
            self.writer.catalog.pack_store.blocks.follow_load(report.chunks_new, Instant::now());
            let weight = next.view.chunk_index.chunk_count();
            next.view.snapshot = snapshot;
            self.writer.recent.put(self.service.clone(), next, weight);
        }
        Ok(report)
    }

    fn describe(&self, regions: Vec<Region>, mut built: Built) -> VersionedManifest {
        if let Some((lost, v2)) = self.lost.as_ref().zip(built.v2.as_mut()) {
            lost.record(v2);
        }
        let kind = match built.base {
            Some(base) => SnapshotKind::Delta { base },
            None => SnapshotKind::Base { came_from: Vec::new(), held: Vec::new() },
        };
        let common = Manifest {
            service: self.service.clone(),
            key: self.tools.key.id(),
            term: self.position.term,
            origin: self.position.origin,
            seq: self.position.seq,
            time_ms: self.time_ms,
            kind,
            parents: self.position.parents.clone(),
            regions,
            indexes: built.indexes,
            content: built.content,
            first_content: None,
            packs: built.packs,
        };
        VersionedManifest::new(common, built.v2)
    }

    fn publish(
        &mut self,
        mut manifest: VersionedManifest,
        (chunks_changed, chunks_new): (u64, u64),
    ) -> Result<(Arc<Snapshot>, PushReport), PushError> {
        let catalog = self.writer.catalog.clone();
        let mut files = self.tools.files.listed_by([&manifest])?;
        let bytes_new = files.iter().map(|pack| pack.bytes).sum();
        let mut commit = catalog.begin_commit()?;
        self.rebase_position(&mut manifest.common)?;
        let revived = self.revived_packs(&manifest, &files)?;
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
        let mut undo = Unpublished::new(&catalog);
        self.tools.files.publish(&commit, &files, &mut undo)?;
        write_manifests(&catalog, std::iter::once((id, encoded.as_slice())), &mut undo)?;
        undo.keep();
        let level = catalog.state().snapshots.get(&id).and_then(|snapshot| snapshot.level);
        let snapshot = Arc::new(Snapshot { id, manifest, encoded, level });
        files.extend(revived);
        add_snapshots(&mut commit, vec![snapshot.clone()], &files)?;
        Ok((snapshot, report))
    }

    /// Lets the push find its chunks in files that [`Store::adopt_pack`](crate::Store::adopt_pack) could receive. The
    /// snapshot lists those of the packs that it needs.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn offer_packs(&mut self, packs: &[(PackRef, PathBuf)]) -> Result<(), PushError> {
        let catalog = self.writer.catalog.clone();
        let mut usable = Vec::new();
        for (pack, source) in packs {
            let linked = catalog
                .pack_store
                .link(*pack, source)
                .and_then(|file| Ok((read_directory(file.path(), file.file(), &catalog.keys)?, file)));
            match linked {
                Ok((directory, file))
                    if *directory.key() == self.tools.key && directory.is_all_self_contained() =>
                {
                    usable.push(FinishedPack::of(*pack, Arc::new(directory), file));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot use a sealed pack; its chunks will be stored again")
                }
            }
        }
        self.build(|builder, tools| {
            let Some(delta) = builder.as_delta() else { return Ok(()) };
            usable.iter().for_each(|pack| delta.adopt(pack.reference, pack.directory.clone()));
            tools.files.add(usable)?;
            Ok(tools.files.stage()?)
        })
    }

    /// Makes ingestion use only half of the cores, at normal priority, so that a running guest keeps the others. Call
    /// it at most once.
    pub fn leave_half_the_cores(&mut self) {
        self.tools.cores = (self.tools.cores / 2).max(1);
    }

    /// Whether the parent is in this store, so that [`Push::ingest_changes`] can be used for its regions.
    #[must_use]
    pub fn continues(&self) -> bool {
        self.parent.is_some()
    }

    /// The bytes of a region that a salvaged parent has lost. They must be read before the commit.
    #[must_use]
    pub fn gaps(&self, region: &RegionName) -> Vec<Range<u64>> {
        let chunk = CHUNK_BYTES as u64;
        self.gaps.get(region).into_iter().flatten().map(|at| at * chunk..(at + 1) * chunk).collect()
    }

    /// Records that markers in these chunks stand for lost data. A service can have lost data in only one region.
    pub fn record_lost(&mut self, region: &RegionName, positions: impl IntoIterator<Item = Range<u64>>) {
        self.lost.get_or_insert_with(|| LostChunks::new(region.clone())).add(positions);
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
        self.ingest_whole(name, source, &Given { region: name, source })
    }

    /// Checks that these regions, if they are read whole, fit into one snapshot. [`Push::ingest`] would find out only
    /// when it comes to the region that exceeds a limit.
    ///
    /// # Errors
    /// If they do not, or their holes cannot be determined.
    pub fn check_sizes(&self, regions: &[(&RegionName, &dyn RegionSource)]) -> Result<(), PushError> {
        let sizes = regions.iter().map(|(name, source)| Ok(self.check(name, *source)?.0.bytes));
        if sizes.sum::<Result<u64, PushError>>()? <= DATA_BYTES_MAX {
            return Ok(());
        }
        let data = regions.iter().map(|(name, source)| Ok(data_of(name, *source)?.1));
        self.within_limit(data.sum::<Result<u64, PushError>>()?).map(drop)
    }

    fn within_limit(&self, bytes: u64) -> Result<u64, PushError> {
        if bytes <= DATA_BYTES_MAX {
            return Ok(bytes);
        }
        Err(PushError::TooMuchData { service: self.service.clone(), bytes, bytes_max: DATA_BYTES_MAX })
    }

    /// Like [`Push::ingest`], and much faster. If the snapshot is a format 2 base, `pack_chunks` limits the size of its
    /// packs, so that a small state has many.
    ///
    /// # Errors
    /// As for [`Push::ingest`].
    #[cfg(any(test, feature = "testing"))]
    pub fn ingest_generated(
        &mut self,
        name: &RegionName,
        source: super::generated::Generated,
        pack_chunks: Option<usize>,
    ) -> Result<(), PushError> {
        if let Some((builder, chunks)) = self.builder.as_mut().zip(pack_chunks) {
            builder.limit_records(chunks.min(limits::BASE_PACK_RECORDS) + limits::BLOCK_CHUNKS_MAX - 1);
        }
        self.ingest_whole(name, &source, &super::generated::chunks(source, &self.tools.key))
    }

    fn ingest_whole(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        chunks: &dyn ChunkSource,
    ) -> Result<(), PushError> {
        let (region, is_begun) = self.check(name, source)?;
        if is_begun {
            return Err(PushError::DuplicateRegion { region: name.clone() });
        }
        let (spans, bytes) = data_of(name, source)?;
        self.gaps.remove(name);
        let before = self.data_bytes;
        self.data_bytes = self.within_limit(before + bytes)?;
        v1::warn_at_size_limit(&self.writer.catalog, &self.service, before..self.data_bytes);
        self.build(|builder, tools| {
            builder.begin_region(tools, &region)?;
            builder.clear_except(tools, &region, &spans)?;
            builder.store(tools, &region, chunks, &spans)
        })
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
        let (region, is_begun) = self.check(name, source)?;
        if !is_begun {
            self.inherit(&region, |bytes| bytes == region.bytes)?;
        }
        let spans = Spans::of(changed, region.bytes);
        if let Some(gaps) = self.gaps.get_mut(name) {
            gaps.retain(|position| !spans.contains(*position));
        }
        self.build(|builder, tools| builder.store(tools, &region, &Given { region: name, source }, &spans))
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
        let (region, is_begun) = self.check(name, source)?;
        if is_begun {
            return Err(PushError::DuplicateRegion { region: name.clone() });
        }
        let old_bytes = self.inherit(&region, |bytes| bytes <= region.bytes)?;
        // The parent's last chunk may be short, so it is read again.
        let last = old_bytes.saturating_sub(1)..old_bytes;
        self.ingest_changes(name, source, &[changed, &[last]].concat())
    }

    /// Begins a region with the parent's contents, and returns the parent's size, which must be one that `fits`.
    fn inherit(&mut self, region: &Region, fits: impl Fn(u64) -> bool) -> Result<u64, PushError> {
        let mut olds = self.parent.iter().flat_map(|parent| &parent.manifest.regions);
        let old = olds.find(|old| old.name == region.name && fits(old.bytes)).map(|old| old.bytes);
        let old = old.ok_or_else(|| PushError::NothingToContinue { region: region.name.clone() })?;
        self.relies_on_parent = true;
        self.build(|builder, tools| builder.begin_region(tools, region))?;
        Ok(old)
    }

    /// Describes a region, and returns whether the push already has it.
    fn check(&self, name: &RegionName, source: &dyn RegionSource) -> Result<(Region, bool), PushError> {
        let known = self.builder.as_ref().ok_or(PushError::Broken)?.regions();
        let region = Region { name: name.clone(), bytes: source.bytes() };
        if region.bytes > REGION_BYTES_MAX {
            let (region, bytes, bytes_max) = (region.name, region.bytes, REGION_BYTES_MAX);
            return Err(PushError::RegionTooLarge { region, bytes, bytes_max });
        }
        match known.iter().find(|known| known.name == *name) {
            Some(known) if known.bytes != region.bytes => {
                Err(PushError::DuplicateRegion { region: name.clone() })
            }
            None if known.len() == REGIONS_MAX => {
                Err(ManifestError::TooMany { what: "regions", max: REGIONS_MAX, found: REGIONS_MAX + 1 }
                    .into())
            }
            found => Ok((region, found.is_some())),
        }
    }

    /// Takes a step of the builder. If it fails, the push is broken.
    fn build(
        &mut self,
        step: impl FnOnce(&mut Builder, &mut Tools) -> Result<(), PushError>,
    ) -> Result<(), PushError> {
        let mut builder = self.builder.take().ok_or(PushError::Broken)?;
        step(&mut builder, &mut self.tools).map_err(|error| quarantining(&self.writer.catalog, error))?;
        self.builder = Some(builder);
        Ok(())
    }

    /// Moves the snapshot after the currently newest one, if it is meant to continue the newest. The caller holds the
    /// commit lock.
    fn rebase_position(&self, manifest: &mut Manifest) -> Result<(), PushError> {
        let overtaken = || PushError::Overtaken { service: self.service.clone() };
        let catalog = &self.writer.catalog;
        let state = catalog.state();
        // A base that has a parent has outgrown a delta, and lists packs of the parent and of its base.
        let needed = manifest.base().or(self.parent.as_ref().map(|parent| parent.id));
        if needed.is_some_and(|needed| !state.snapshots.contains_key(&needed)) {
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
        manifest.seq = catalog.lost.next_number(&state, &newest.manifest);
        Ok(())
    }

    /// Returns the existing packs that the snapshot lists but that another process has dropped. They are pinned, so
    /// their files still exist and can be made visible again. The caller holds the commit lock.
    fn revived_packs(&self, manifest: &Manifest, own: &[PackRef]) -> Result<Vec<PackRef>, PushError> {
        let catalog = &self.writer.catalog;
        let state = catalog.state();
        let mut dropped: Vec<PackRef> = manifest.packs.clone();
        // A new base inherits the absent packs of a remote one.
        let is_inherited = |pack: &PackRef| manifest.base().is_none() && state.lacks(&pack.id);
        dropped
            .retain(|pack| !own.contains(pack) && !is_inherited(pack) && !state.packs.contains_key(&pack.id));
        for pack in &dropped {
            let stamp = catalog.disk.stamp(&catalog.layout.pack(&pack.id));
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
