//! Loads a snapshot's index together with its base's, and checks the result against the manifest.

use std::collections::HashSet;
use std::sync::Arc;

use sustain_proto::limits::INDEX_ENTRIES_MAX;
use sustain_proto::{ChunkId, IndexRoot, Manifest, RegionName, SnapshotId, SnapshotIndex, chunk_bytes_at};

use super::located::Located;
use crate::error::{Fault, ReadError};
use crate::format::index_diff::{complete_base, overlay};
use crate::format::index_parts::{self, IndexPart, merged};
use crate::state::catalog::lost::Lost;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::PackStore;
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex};

/// A snapshot with its complete index and the chunk index of all packs it needs.
#[derive(Debug)]
pub(crate) struct LoadedSnapshot {
    pub(crate) snapshot: Arc<Snapshot>,
    /// The chunks of its base, or its own if it is a base.
    pub(crate) base: Arc<Located>,
    /// The chunks of the snapshot.
    pub(crate) located: Arc<Located>,
    /// A delta's index parts, as stored.
    pub(crate) parts: Vec<IndexPart>,
    /// The base's packs come first, so that a chunk present in both resolves to the base's copy.
    pub(crate) chunk_index: ChunkIndex,
}

/// Finds a snapshot's base; for a base, that is the snapshot itself. A missing base is damage.
pub(crate) fn base_of(lost: &Lost, state: &State, snapshot: &Snapshot) -> Result<Arc<Snapshot>, ReadError> {
    let base = snapshot.generation();
    state.snapshots.get(&base).cloned().ok_or_else(|| lost.absence(state, base))
}

impl LoadedSnapshot {
    /// Loads a visible snapshot. The caller has pinned its packs.
    pub(crate) fn load(
        pack_store: &PackStore,
        base: &Arc<Snapshot>,
        snapshot: &Arc<Snapshot>,
    ) -> Result<Self, ReadError> {
        let mut chunk_index = ChunkIndex::default();
        chunk_index.add(pack_store, &base.manifest.packs)?;
        chunk_index.add(pack_store, &snapshot.manifest.packs)?;
        Self::load_with(pack_store, base, snapshot, chunk_index)
    }

    /// Loads a snapshot using an existing chunk index. The packs that hold its indexes must be present.
    pub(crate) fn load_with(
        pack_store: &PackStore,
        base: &Arc<Snapshot>,
        snapshot: &Arc<Snapshot>,
        chunk_index: ChunkIndex,
    ) -> Result<Self, ReadError> {
        let inconsistent = |reason: String| ReadError::Inconsistent {
            id: snapshot.id,
            path: pack_store.layout.manifest(&snapshot.id),
            reason,
        };
        let read = |of: &Snapshot| {
            read_parts(pack_store, &chunk_index, &of.manifest).map_err(|error| match error {
                IndexFault::Invalid(reason) => inconsistent(reason),
                IndexFault::Fault(fault) => fault.into(),
            })
        };
        let base_index = complete_base(&merge_parts(&read(base)?), &base.manifest.regions);
        if base.id == snapshot.id {
            let located = check_index(&snapshot.manifest, &base_index, &chunk_index).map_err(inconsistent)?;
            let (located, parts) = (Arc::new(located), Vec::new());
            return Ok(Self {
                snapshot: snapshot.clone(),
                base: located.clone(),
                located,
                parts,
                chunk_index,
            });
        }
        let parts = read(snapshot)?;
        let index = overlay(&base_index, &merge_parts(&parts), &snapshot.manifest.regions);
        let located = check_index(&snapshot.manifest, &index, &chunk_index).map_err(inconsistent)?;
        let find = |name: &RegionName, _, chunk: &ChunkId| {
            chunk_index.number(chunk).ok_or_else(|| inconsistent(absent(name, chunk)))
        };
        let (base, located) = (Arc::new(Located::new(&base_index, find)?), Arc::new(located));
        Ok(Self { snapshot: snapshot.clone(), base, located, parts, chunk_index })
    }

    /// The complete index.
    pub(crate) fn index(&self) -> SnapshotIndex {
        self.located.index(&self.chunk_index)
    }
}

fn absent(region: &RegionName, chunk: &ChunkId) -> String {
    format!("no listed pack holds chunk {} of region {region}", chunk.short())
}

/// The reason why an index cannot be read.
#[derive(Debug)]
pub(crate) enum IndexFault {
    /// The index is absent from the listed packs, undecodable or too large.
    Invalid(String),
    /// The pack that holds it cannot be read.
    Fault(Fault),
}

/// Reads the parts of a snapshot's index.
pub(crate) fn read_parts(
    pack_store: &PackStore,
    chunk_index: &ChunkIndex,
    manifest: &Manifest,
) -> Result<Vec<IndexPart>, IndexFault> {
    let mut entries = 0;
    let read = |root: &IndexRoot| {
        let index = read_index(pack_store, chunk_index, root)?;
        entries += index_parts::entries(&index);
        if entries > INDEX_ENTRIES_MAX {
            return Err(IndexFault::Invalid(format!("its index has more than {INDEX_ENTRIES_MAX} entries")));
        }
        Ok(IndexPart { root: *root, index: Arc::new(index) })
    };
    manifest.indexes.iter().map(read).collect()
}

/// Merges the parts of an index.
pub(crate) fn merge_parts(parts: &[IndexPart]) -> SnapshotIndex {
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

/// Locates every chunk of an index. Checks that the index matches the manifest, and that each chunk is in a listed
/// pack and has the length that its position requires.
pub(crate) fn check_index(
    manifest: &Manifest,
    index: &SnapshotIndex,
    chunk_index: &ChunkIndex,
) -> Result<Located, String> {
    if index.content_hash(&manifest.regions) != manifest.content {
        return Err("its index does not match its content hash".to_owned());
    }
    let mut blocks = HashSet::new();
    let region_of = |name: &RegionName| manifest.regions.iter().find(|region| region.name == *name);
    Located::new(index, |name, position, chunk| {
        let number = chunk_index.number(chunk).ok_or_else(|| absent(name, chunk))?;
        let place = chunk_index.place(number);
        let expected = region_of(name).map_or(0, |region| chunk_bytes_at(region.bytes, position));
        if chunk_index.plain_bytes(place) as usize != expected {
            return Err(format!("chunk {position} of region {name} does not have {expected} bytes"));
        }
        // A self-contained chunk has no dependencies to check.
        if !chunk_index.is_self_contained(place) {
            check_references(chunk_index, chunk_index.block_of(place), &mut blocks)?;
        }
        Ok(number)
    })
}

/// Checks a block's dependencies transitively: references must be self-contained chunks in listed packs, and shared
/// pages must be stored in listed packs.
fn check_references(
    chunk_index: &ChunkIndex,
    block: BlockPlace,
    blocks: &mut HashSet<BlockPlace>,
) -> Result<(), String> {
    let absent = |id: &ChunkId| format!("no listed pack holds chunk {}, which is needed", id.short());
    let mut waiting = vec![block];
    while let Some(block) = waiting.pop() {
        if !blocks.insert(block) {
            continue;
        }
        for (_, chunk) in chunk_index.chunks_of(block) {
            if let Some(reference) = chunk.reference {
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
