//! Writes a new generation: chooses the packs to keep, copies the other chunks, and rewrites the kept snapshots
//! against the new base.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{
    ChunkId, IndexRoot, PackId, PackRef, Region, RegionIndex, RegionName, SnapshotId, SnapshotIndex,
    SnapshotKind,
};

use super::draft::Draft;
use super::policy::RebasePolicy;
use super::rebase::error::RebaseError;
use super::rekey::{ChunkIdMap, absent, change_key};
use crate::error::ReadError;
use crate::format::block::Encoder;
use crate::format::index_diff::difference;
use crate::limits;
use crate::read::chunk_reader::{ChunkReader, Chunks};
use crate::read::loaded::LoadedSnapshot;
use crate::state::catalog::view::Snapshot;
use crate::state::packs::PackStore;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::{ChunkIndex, Place};
use crate::state::packs::writer::{FinishedPack, PackSink};
use crate::sys::parallel::{Pace, for_each_batch};
use crate::sys::progress::Progress;
use crate::write::listing::append_index;

/// The policy, priority and progress reporting for writing a new base.
pub(crate) struct BaseOptions<'a> {
    pub(crate) policy: &'a RebasePolicy,
    pub(crate) pace: Pace,
    pub(crate) progress: &'a dyn Progress,
}

/// A chunk of the snapshot that becomes the base.
#[derive(Debug, Clone, Copy)]
struct Job {
    place: Place,
    /// Whether the chunk is copied. Otherwise its pack is kept.
    moves: bool,
}

/// The packs and index of a new base.
pub(crate) struct BasePacks {
    /// The packs that are kept unchanged.
    pub(crate) listed: Vec<PackRef>,
    /// The newly written packs.
    pub(crate) packs: Vec<FinishedPack>,
    /// The index, with chunk ids under the base's key.
    pub(crate) index: SnapshotIndex,
}

/// Chooses the packs with enough live data to keep, if `may_keep`, and lists each chunk once in position order. In
/// that order each block is decoded about once.
fn sort(loaded: &LoadedSnapshot, policy: &RebasePolicy, may_keep: bool) -> (Vec<PackRef>, Vec<Job>) {
    let chunk_index = &loaded.chunk_index;
    let mut seen = HashSet::new();
    let places: Vec<Place> = loaded.located.places(chunk_index).filter(|place| seen.insert(*place)).collect();
    let mut alive = vec![0; chunk_index.packs().len()];
    for place in places.iter().filter(|place| chunk_index.is_self_contained(**place)) {
        alive[place.pack as usize] += share_of_block(chunk_index, *place);
    }
    let keeps: Vec<bool> = chunk_index
        .packs()
        .iter()
        .zip(&alive)
        .zip(0..)
        .map(|(((pack, directory), alive), number)| {
            // Even a dead chunk with a reference rules a pack out: it could be found by id after its reference is
            // gone.
            let mut chunks = (0..directory.chunk_count() as u32).map(|chunk| Place { pack: number, chunk });
            may_keep
                && policy.keeps(*alive, pack.bytes)
                && chunks.all(|place| chunk_index.is_self_contained(place))
        })
        .collect();
    // A base's chunks must be self-contained, so any others are always copied.
    let moves = |place: &Place| !keeps[place.pack as usize] || !chunk_index.is_self_contained(*place);
    let jobs = places.iter().map(|place| Job { place: *place, moves: moves(place) }).collect();
    let packs = chunk_index.packs().iter().zip(&keeps);
    (packs.filter(|(_, keeps)| **keeps).map(|((pack, _), _)| *pack).collect(), jobs)
}

/// Keeps the packs with enough live data and copies the live chunks of the others. No pack is kept across a key
/// change. Every chunk is read once, so the entire new base is verified before the old one is dropped.
pub(crate) fn write_base_packs(
    pack_store: &PackStore,
    loaded: &LoadedSnapshot,
    names: &ChunkIdMap,
    options: &BaseOptions<'_>,
) -> Result<BasePacks, RebaseError> {
    let chunk_index = &loaded.chunk_index;
    let may_keep = !names.differ_from(&loaded.snapshot.manifest);
    let (listed, jobs) = sort(loaded, options.policy, may_keep);
    options.progress.total(jobs.iter().map(|job| u64::from(chunk_index.plain_bytes(job.place))).sum());
    let key = names.key().clone();
    let mut sink = pack_store.sink(key);
    // Use an empty cache, so that the data on disk is verified rather than an earlier read.
    let cache = BlockCache::default();
    let from = Chunks { cache: &cache, ..Chunks::new(pack_store, chunk_index) };
    check_and_move(from, &jobs, &mut sink, (!may_keep).then_some(names), options)?;
    let index = names.index(pack_store, loaded, options.progress)?;
    let (root, encoded) = index.encode().map_err(RebaseError::Index)?;
    // If a kept pack already holds this index, listing that pack is enough.
    let stored = chunk_index.index(&root).map(|place| chunk_index.pack(place.pack));
    if !stored.is_some_and(|pack| listed.contains(&pack)) {
        append_index(pack_store, &mut sink, root, &encoded)?;
    }
    Ok(BasePacks { listed, packs: sink.finish()?, index })
}

/// A chunk's share of its block's stored size, in proportion to its plaintext.
fn share_of_block(chunk_index: &ChunkIndex, place: Place) -> u64 {
    let block = chunk_index.block(chunk_index.block_of(place));
    let (data, all) = (chunk_index.entry(place).data_bytes() as u64, u64::from(block.plain_bytes).max(1));
    u64::from(block.stored_bytes) * data / all
}

/// Verifies every chunk against its id, and copies those that move into self-contained blocks, under their new ids if
/// the key changes.
fn check_and_move(
    from: Chunks<'_>,
    jobs: &[Job],
    sink: &mut PackSink,
    names: Option<&ChunkIdMap>,
    options: &BaseOptions<'_>,
) -> Result<(), RebaseError> {
    let key = sink.key().clone();
    let sink = Mutex::new(sink);
    let append = |encoder: &mut Encoder| encoder.flush(|block| sink.lock().append(block));
    let make = || Ok::<_, RebaseError>((ChunkReader::new()?, from.pack_store.encoder(&key)?));
    let work = |(reader, encoder): &mut (ChunkReader, Encoder), batch: Range<u64>| {
        for job in &jobs[batch.start as usize..batch.end as usize] {
            check_cancelled(options.progress)?;
            let plain = reader.chunk(from, job.place)?;
            options.progress.advance(plain.len() as u64);
            if job.moves {
                let id = from.chunk_index.id_at(job.place);
                encoder.add(names.map_or(id, |names| names.name(id, plain)), plain, None, |_, _| None);
                if encoder.chunk_count() == limits::BASE_BLOCK_CHUNKS {
                    append(encoder)?;
                }
            }
        }
        Ok(append(encoder)?)
    };
    for_each_batch(options.pace, jobs.len() as u64, limits::BATCH_JOBS as u64, make, work)?;
    Ok(())
}

impl Draft {
    /// Rewrites a snapshot against the new base. It keeps its contents but gets a new index, and its chunks refer to
    /// the new base's, because the old base's are about to be removed.
    pub(crate) fn rewrite(
        &mut self,
        pack_store: &PackStore,
        old: &LoadedSnapshot,
        progress: &dyn Progress,
    ) -> Result<Arc<Snapshot>, RebaseError> {
        let index = self.names.index(pack_store, old, progress)?;
        let (located, chunk_index, names) = (&self.loaded.located, &self.loaded.chunk_index, &self.names);
        let base = |region: &Region| {
            let chunks = located.named(&region.name, chunk_index);
            chunks.map(|(position, chunk)| (position, names.now(chunk)))
        };
        let base = old.snapshot.manifest.regions.iter().map(|region| (region, base(region)));
        let mut delta = difference(base, &index);
        let (index_root, encoded) = delta.encode().map_err(RebaseError::Index)?;
        for chunks in delta.regions.values_mut() {
            chunks.retain(|_, chunk| chunk.is_some_and(|chunk| !self.in_base.contains(&chunk)));
        }
        self.write(pack_store, old, (&delta, index_root, &encoded), progress)?;
        let chunks = delta.regions.values().flat_map(RegionIndex::chunks);
        let packs =
            chunks.filter_map(|(_, chunk)| self.written.get(&chunk)).chain(self.indexes.get(&index_root));
        let packs: BTreeMap<PackId, PackRef> = packs.map(|pack| (pack.id, *pack)).collect();
        let mut manifest = old.snapshot.manifest.common.clone();
        change_key(&mut manifest, self.names.key().id(), &index);
        manifest.kind = SnapshotKind::Delta { base: self.base.id };
        let renamed = |id: &SnapshotId| self.described.get(id).map_or(*id, |new| new.id);
        manifest.parents = manifest.parents.iter().map(renamed).collect();
        manifest.indexes = vec![index_root];
        manifest.packs = packs.into_values().collect();
        let (id, encoded) = manifest.encode()?;
        Ok(Arc::new(Snapshot { id, manifest: manifest.into(), encoded, level: old.snapshot.level }))
    }

    /// Writes the chunks and the index, unless an earlier snapshot of the new generation has them.
    fn write(
        &mut self,
        pack_store: &PackStore,
        old: &LoadedSnapshot,
        (delta, root, encoded): (&SnapshotIndex, IndexRoot, &[u8]),
        progress: &dyn Progress,
    ) -> Result<(), RebaseError> {
        let key = self.names.key().clone();
        let mut sink = pack_store.sink(key);
        let mut encoder = pack_store.encoder(sink.key())?;
        let base = Chunks::new(pack_store, &self.loaded.chunk_index);
        let from = Chunks::new(pack_store, &old.chunk_index);
        let (mut reader, mut references) = (ChunkReader::new()?, ChunkReader::new()?);
        let mut new = BTreeSet::new();
        for (name, chunks) in &delta.regions {
            for (position, chunk) in chunks.chunks() {
                if self.written.contains_key(&chunk) || !new.insert(chunk) {
                    continue;
                }
                check_cancelled(progress)?;
                let reference = self.reference(base, &mut references, name, position)?;
                let place = place_at(old, name, position).ok_or_else(|| absent(old, chunk))?;
                let plain = reader.chunk(from, place)?;
                encoder.add(chunk, plain, reference, |_, _| None);
                if encoder.chunk_count() == limits::BLOCK_CHUNKS_MAX {
                    encoder.flush(|block| sink.append(block))?;
                }
            }
            encoder.flush(|block| sink.append(block))?;
        }
        if !self.indexes.contains_key(&root) {
            append_index(pack_store, &mut sink, root, encoded)?;
        }
        for pack in sink.finish()? {
            self.written.extend(pack.directory.chunk_ids().map(|chunk| (chunk, pack.reference)));
            self.indexes.extend(pack.directory.indexes().iter().map(|(root, _)| (*root, pack.reference)));
            self.packs.push(pack);
        }
        Ok(())
    }

    /// The new base's chunk at a position.
    fn reference<'r>(
        &self,
        base: Chunks<'_>,
        reader: &'r mut ChunkReader,
        name: &RegionName,
        position: u64,
    ) -> Result<Option<(ChunkId, &'r [u8])>, ReadError> {
        let chunk = self.loaded.located.region(name).and_then(|chunks| chunks.get(position));
        let Some(chunk) = chunk else { return Ok(None) };
        let chunk_index = &self.loaded.chunk_index;
        let id = self.names.now(chunk_index.id(chunk));
        Ok(Some((id, reader.chunk(base, chunk_index.place(chunk))?)))
    }
}

/// The location of the chunk at a position, regardless of its id.
fn place_at(loaded: &LoadedSnapshot, name: &RegionName, position: u64) -> Option<Place> {
    Some(loaded.chunk_index.place(loaded.located.region(name)?.get(position)?))
}

/// The new ids of all chunks of a snapshot.
pub(crate) fn chunks_of(loaded: &LoadedSnapshot, names: &ChunkIdMap) -> HashSet<ChunkId> {
    loaded
        .located
        .places(&loaded.chunk_index)
        .map(|place| names.now(loaded.chunk_index.id_at(place)))
        .collect()
}

pub(crate) fn check_cancelled(progress: &dyn Progress) -> Result<(), RebaseError> {
    if progress.cancelled() { Err(RebaseError::Cancelled) } else { Ok(()) }
}
