//! Opens a snapshot before all its packs are present, so that a restore can start early.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_proto::{PackRef, RegionName};

use super::import::{ImportBatch, ImportError};
use crate::error::ReadError;
use crate::read::foreign::ForeignDirectory;
use crate::read::loaded::LoadedSnapshot;
use crate::read::reader::SnapshotReader;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::chunk_index::ChunkIndex;

/// The result of opening a snapshot with absent packs.
#[derive(Debug)]
pub enum Partial {
    /// These packs must be received first. A retry may then reveal that more are needed.
    Lacking(Vec<PackRef>),
    /// All regions can be restored except the deferred ones, whose chunks are local or in known remote packs.
    Open(Box<SnapshotReader>),
}

/// The parts of a snapshot that may arrive after it is opened.
#[derive(Debug, Clone, Copy)]
pub enum Later<'a> {
    /// These regions. Any of their chunks that cannot be fetched individually must already be present.
    Regions(&'a [RegionName]),
    /// Everything except the indexes, as complete packs; see [`SnapshotReader::restore_as_it_comes`].
    Packs,
}

/// Implements [`Store::open_partial`](crate::Store::open_partial).
pub(crate) fn open_partial(
    catalog: &Arc<Catalog>,
    manifests: &[Vec<u8>],
    directories: &[ForeignDirectory],
    later: Later<'_>,
) -> Result<Partial, ImportError> {
    let given = ImportBatch::decode(&catalog.keys, manifests)?;
    let snapshot = given.in_order().last().cloned();
    let snapshot = snapshot.ok_or_else(|| ReadError::NotFound { selector: "no manifest".to_owned() })?;
    let choose = |state: &State| {
        let base = given.base(state, &snapshot)?;
        let packs: Vec<PackRef> =
            base.manifest.packs.iter().chain(&snapshot.manifest.packs).copied().collect();
        let pinned = packs.iter().map(|pack| *pack.id.as_bytes()).collect();
        let is_present = |pack: &PackRef| state.packs.has(pack);
        let (here, elsewhere): (Vec<_>, Vec<_>) = packs.into_iter().partition(is_present);
        Ok::<_, ImportError>(((base, here, elsewhere), pinned))
    };
    let ((base, here, elsewhere), pin) = catalog.pinned(choose)?;
    let mut chunk_index = ChunkIndex::default();
    // Add local packs first, so that they take precedence for records that are also remote.
    chunk_index.add(&catalog.pack_store, &here)?;
    for pack in elsewhere {
        let found = directories.iter().find(|given| given.pack() == pack);
        let found = found.ok_or(ImportError::PackMissing { id: pack.id })?;
        chunk_index.add_foreign(pack, found.directory().clone());
    }
    let lacking = lacking_for_indexes(&chunk_index, &base, &snapshot)?;
    if !lacking.is_empty() {
        return Ok(Partial::Lacking(lacking));
    }
    let loaded =
        LoadedSnapshot::load_with(&catalog.pack_store, &base, &snapshot, chunk_index).map_err(|error| {
            match error {
                ReadError::Inconsistent { id, reason, .. } => {
                    ImportError::Contradiction { snapshot: id, reason }
                }
                error => error.into(),
            }
        })?;
    let lacking = match later {
        Later::Regions(lazy) => lacking_for_regions(&loaded, lazy),
        Later::Packs => Vec::new(),
    };
    if !lacking.is_empty() {
        return Ok(Partial::Lacking(lacking));
    }
    Ok(Partial::Open(Box::new(SnapshotReader::new(catalog, loaded, pin))))
}

fn lacking_for_indexes(
    chunk_index: &ChunkIndex,
    base: &Arc<Snapshot>,
    snapshot: &Arc<Snapshot>,
) -> Result<Vec<PackRef>, ImportError> {
    let mut lacking = Vec::new();
    let roots = |of: &Arc<Snapshot>| {
        let id = of.id;
        of.manifest.indexes.clone().into_iter().map(move |root| (id, root))
    };
    for (id, root) in roots(base).chain(roots(snapshot)) {
        let place = chunk_index.index(&root).ok_or_else(|| ImportError::Contradiction {
            snapshot: id,
            reason: format!("no listed pack holds the index {}", root.short()),
        })?;
        let pack = chunk_index.pack(place.pack);
        if chunk_index.is_foreign(place.pack) && !lacking.contains(&pack) {
            lacking.push(pack);
        }
    }
    Ok(lacking)
}

fn lacking_for_regions(loaded: &LoadedSnapshot, lazy: &[RegionName]) -> Vec<PackRef> {
    let chunk_index = &loaded.chunk_index;
    let places = |may_wait: bool| {
        let regions = loaded.snapshot.manifest.regions.iter().map(|region| &region.name);
        let regions = regions.filter(move |name| lazy.contains(name) == may_wait);
        let chunks = regions.flat_map(|name| loaded.located.chunks_from(name, 0));
        chunks.map(|(_, chunk)| chunk_index.place(chunk))
    };
    let mut blocks = chunk_index.blocks_needed(places(false).map(|place| chunk_index.block_of(place)));
    // Self-contained chunks can be fetched individually, whether they are wanted directly or as references.
    let dependent = places(true).filter(|place| !chunk_index.is_self_contained(*place));
    let needed = chunk_index.blocks_needed(dependent.map(|place| chunk_index.block_of(place)));
    blocks.extend(needed.into_iter().filter(|block| !chunk_index.is_block_self_contained(*block)));
    let packs: BTreeSet<u32> = blocks.into_iter().map(|block| block.pack).collect();
    packs
        .into_iter()
        .filter(|pack| chunk_index.is_foreign(*pack))
        .map(|pack| chunk_index.pack(pack))
        .collect()
}
