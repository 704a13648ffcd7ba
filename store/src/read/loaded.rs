//! Loads a snapshot's index together with its base's, and checks the result against the manifest.

use std::collections::HashSet;
use std::sync::Arc;

use sustain_proto::limits::{DELTA_CHUNKS_MAX, INDEX_ENTRIES_MAX};
use sustain_proto::{ChunkId, IndexRoot, PackRef, RegionName, ServiceName, SnapshotId, SnapshotIndex};

use super::chunk_reader::Location;
use super::content::content;
use super::supplied::Supplied;
use super::tree::Tree;
use super::v1::Located;
use super::view::{BaseIndex, View, absent, chunks_in, clipped};
use crate::error::{Fault, ReadError};
use crate::format::index_parts::{self, IndexPart, merged};
use crate::state::catalog::Catalog;
use crate::state::catalog::lost::Lost;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::PackStore;
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex};
use crate::v1::Capabilities;

/// What an absent pack of a format 2 base means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absent {
    /// The store is damaged.
    Damage,
    /// It is on other nodes, and the reader supplies the chunks that are needed.
    Supplied,
    /// It is on other nodes, and the service's remote source fetches the chunks that are needed.
    Fetched,
}

impl Absent {
    /// This meaning if the snapshot is known to have packs on other nodes, and otherwise damage.
    pub(crate) fn if_remote(self, state: &State, snapshot: &Snapshot) -> Self {
        if state.is_remote(snapshot) { self } else { Self::Damage }
    }
}

/// A snapshot's contents, and its index as stored.
#[derive(Debug)]
pub(crate) struct LoadedSnapshot {
    pub(crate) view: View,
    /// A delta's index parts.
    pub(crate) parts: Vec<IndexPart>,
}

/// Finds a snapshot's base; for a base, that is the snapshot itself. A missing base is damage.
pub(crate) fn base_of(lost: &Lost, state: &State, snapshot: &Snapshot) -> Result<Arc<Snapshot>, ReadError> {
    let base = snapshot.generation();
    state.snapshots.get(&base).cloned().ok_or_else(|| lost.absence(state, base))
}

/// Whether a snapshot can be continued and rebased: it is complete, or only packs of its format 2 base are still on
/// other nodes.
pub(crate) fn is_usable(state: &State, snapshot: &Snapshot) -> bool {
    state.is_complete(snapshot) || state.is_remote(snapshot)
}

/// A service's [usable](is_usable) snapshots, oldest first.
pub(crate) fn usable(state: &State, service: &ServiceName) -> Vec<Arc<Snapshot>> {
    let mut all = state.all_of_service(service);
    all.retain(|snapshot| is_usable(state, snapshot));
    all
}

/// The packs of a manifest whose chunks are found by id, which are all except those of a format 2 base.
pub(crate) fn indexed_packs(snapshot: &Snapshot) -> &[PackRef] {
    if snapshot.manifest.tree().is_some() { &[] } else { &snapshot.manifest.packs }
}

impl LoadedSnapshot {
    /// Loads a snapshot that is visible in this state. The caller has pinned its packs.
    pub(crate) fn of(
        catalog: &Arc<Catalog>,
        state: &State,
        snapshot: &Arc<Snapshot>,
        absent: Absent,
    ) -> Result<Self, ReadError> {
        let base = base_of(&catalog.lost, state, snapshot)?;
        Self::load(catalog, &base, snapshot, absent.if_remote(state, snapshot))
    }

    /// Loads a snapshot. The caller has pinned its packs.
    pub(crate) fn load(
        catalog: &Arc<Catalog>,
        base: &Arc<Snapshot>,
        snapshot: &Arc<Snapshot>,
        absent: Absent,
    ) -> Result<Self, ReadError> {
        let mut chunk_index = ChunkIndex::default();
        chunk_index.add(&catalog.pack_store, indexed_packs(base))?;
        chunk_index.add(&catalog.pack_store, indexed_packs(snapshot))?;
        Self::load_with(catalog, base, snapshot, chunk_index, absent)
    }

    /// Loads a snapshot using an existing chunk index. The packs that hold its flat indexes must be present.
    pub(crate) fn load_with(
        catalog: &Arc<Catalog>,
        base: &Arc<Snapshot>,
        snapshot: &Arc<Snapshot>,
        chunk_index: ChunkIndex,
        absent: Absent,
    ) -> Result<Self, ReadError> {
        let inconsistent = |reason: String| ReadError::Inconsistent {
            id: snapshot.id,
            path: catalog.layout.manifest(&snapshot.id),
            reason,
        };
        if base.manifest.format() != snapshot.manifest.format() || base.manifest.base().is_some() {
            return Err(inconsistent("its base is not a base of the same format".to_owned()));
        }
        let read = |of: &Snapshot| {
            read_parts(&catalog.pack_store, &chunk_index, of).map_err(|error| match error {
                IndexFault::Invalid(reason) => inconsistent(reason),
                IndexFault::Fault(fault) => fault.into(),
            })
        };
        let supplied =
            Supplied::new(catalog, (absent == Absent::Fetched).then(|| base.manifest.service.clone()));
        let index = if base.manifest.format().has_trees() {
            BaseIndex::Tree(Tree::open(catalog, base, (absent != Absent::Damage).then(|| supplied.clone()))?)
        } else {
            let find = |name: &RegionName, _, chunk: &ChunkId| {
                chunk_index.number(chunk).ok_or_else(|| inconsistent(self::absent(name, chunk)))
            };
            BaseIndex::Flat(Located::new(&clipped(merge_parts(&read(base)?), &base.manifest.regions), find)?)
        };
        let parts = if base.id == snapshot.id { Vec::new() } else { read(snapshot)? };
        let regions = snapshot.manifest.regions.clone();
        let overlay = Arc::new(clipped(merge_parts(&parts), &regions));
        let (catalog, snapshot, base) = (catalog.clone(), snapshot.clone(), base.clone());
        let view = View { catalog, snapshot, base, index, regions, overlay, chunk_index, supplied };
        check_view(&view)?;
        Ok(Self { view, parts })
    }
}

/// The reason why an index cannot be read.
#[derive(Debug)]
enum IndexFault {
    /// The index is absent from the listed packs, undecodable or too large.
    Invalid(String),
    /// The pack that holds it cannot be read.
    Fault(Fault),
}

/// Reads the parts of a snapshot's flat index.
fn read_parts(
    pack_store: &PackStore,
    chunk_index: &ChunkIndex,
    snapshot: &Snapshot,
) -> Result<Vec<IndexPart>, IndexFault> {
    let manifest = &snapshot.manifest;
    // Each part is at least twice as large as the next, so together they have less than twice the entries.
    let entries_max = if manifest.v2.is_some() { 2 * DELTA_CHUNKS_MAX as usize } else { INDEX_ENTRIES_MAX };
    let mut entries = 0;
    let read = |root: &IndexRoot| {
        let index = read_index(pack_store, chunk_index, root)?;
        entries += index_parts::entries(&index);
        if entries > entries_max {
            return Err(IndexFault::Invalid(format!("its index has more than {entries_max} entries")));
        }
        let is_known = |name: &&RegionName| manifest.regions.iter().any(|region| region.name == **name);
        if let Some(name) = index.regions.keys().find(|name| !is_known(name)) {
            return Err(IndexFault::Invalid(format!(
                "region {name} is in its index but not in its manifest"
            )));
        }
        Ok(IndexPart { root: *root, index: Arc::new(index) })
    };
    manifest.indexes.iter().map(read).collect()
}

/// Merges the parts of an index.
fn merge_parts(parts: &[IndexPart]) -> SnapshotIndex {
    merged(parts.iter().map(|part| part.index.as_ref()))
}

/// Reads one index part from its pack.
fn read_index(
    pack_store: &PackStore,
    chunk_index: &ChunkIndex,
    root: &IndexRoot,
) -> Result<SnapshotIndex, IndexFault> {
    let absent = || IndexFault::Invalid(format!("no listed pack holds the index {}", root.short()));
    let place = chunk_index.index(root).ok_or_else(absent)?;
    let pack = chunk_index.pack(place.pack);
    let read = || {
        let file = pack_store.open(&pack.id)?;
        file.index(chunk_index.directory(place.pack), place.block, root)
    };
    let bytes = read().map_err(IndexFault::Fault)?;
    SnapshotIndex::decode(&bytes).map_err(|error| IndexFault::Invalid(error.to_string()))
}

/// Checks that a view matches its manifest, and that each chunk of a flat index is in a listed pack and has the length
/// that its position requires. A tree's nodes are checked as they are loaded.
fn check_view(view: &View) -> Result<(), ReadError> {
    // The manifest already authenticates the index, so this check of its writer is not worth a download.
    let is_remote = view.tree().is_some_and(|tree| tree.remote.is_some());
    if !is_remote && content(view)? != view.snapshot.manifest.content {
        return Err(view.inconsistent("its index does not match its content hash".to_owned()));
    }
    let (index, mut blocks) = (&view.chunk_index, HashSet::new());
    let are_located = view.tree().is_some() && index.packs().iter().all(|(_, it)| it.locates_references());
    let mut check = |name: &RegionName, position: u64| {
        let place = match view.locate(name, position) {
            Ok(Some(Location::Indexed(place))) => place,
            Ok(_) | Err(ReadError::Elsewhere { .. }) => return Ok(()),
            Err(error) => return Err(error),
        };
        view.check_length(name, position, view.chunk_index.plain_bytes(place) as usize)?;
        // A self-contained chunk has no dependencies to check.
        if view.chunk_index.is_self_contained(place) {
            return Ok(());
        }
        // If all references are in the tree, any block can be decoded. Following the dead chunks of each block would
        // cost as much as the entire generation.
        if are_located {
            let shared = index.directory(place.pack).shared_by(place.chunk..place.chunk + 1);
            if index.owners(shared).all(|owner| owner.is_some()) {
                return Ok(());
            }
        }
        check_dependencies(view, view.chunk_index.block_of(place), &mut blocks)
            .map_err(|reason| view.inconsistent(reason))
    };
    for name in view.regions.iter().map(|region| &region.name) {
        if view.tree().is_some() {
            view.changed(name, 0..u64::MAX).iter().try_for_each(|(position, _)| check(name, *position))?;
            continue;
        }
        for leaf in view.leaves(name, 0) {
            let leaf = leaf?;
            chunks_in(leaf, view.leaf(name, leaf)?).try_for_each(|(position, _)| check(name, position))?;
        }
    }
    Ok(())
}

/// Checks a block's dependencies transitively: references must be self-contained chunks in listed packs or name a
/// position of the tree, and shared pages must be stored in listed packs.
fn check_dependencies(
    view: &View,
    block: BlockPlace,
    blocks: &mut HashSet<BlockPlace>,
) -> Result<(), String> {
    let chunk_index = &view.chunk_index;
    let absent = |id: &ChunkId| format!("no listed pack holds chunk {}, which is needed", id.short());
    let mut waiting = vec![block];
    while let Some(block) = waiting.pop() {
        if !blocks.insert(block) {
            continue;
        }
        for (_, chunk) in chunk_index.chunks_of(block) {
            if let Some(reference) = chunk.reference.filter(|_| view.tree().zip(chunk.spot).is_none()) {
                let place = chunk_index.chunk(&reference).ok_or_else(|| absent(&reference))?;
                if !chunk_index.is_self_contained(place) {
                    return Err(format!("chunk {} is referenced but not self-contained", reference.short()));
                }
            }
            for page in chunk.shared {
                let place = chunk_index.chunk(&page.chunk).ok_or_else(|| absent(&page.chunk))?;
                let owner = chunk_index.entry(place);
                if owner.pages.data_range(owner.plain_bytes as usize, page.page.into()).is_none() {
                    return Err(format!("chunk {} does not store a shared page", page.chunk.short()));
                }
                waiting.push(chunk_index.block_of(place));
            }
        }
    }
    Ok(())
}

/// Looks up a visible snapshot.
pub(crate) fn visible(state: &State, id: SnapshotId) -> Result<Arc<Snapshot>, ReadError> {
    state.snapshots.get(&id).cloned().ok_or_else(|| ReadError::NotFound { selector: id.to_string() })
}
