//! Opens a snapshot before all its packs are present, so that a restore can start early.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{PackId, PackRef, PlacedChunk, RegionName};

use super::import::{ImportBatch, ImportError};
use crate::error::ReadError;
use crate::format::node::{REGION_LEVEL, ROOT_LEVEL};
use crate::read::chunk_reader::Location;
use crate::read::foreign::ForeignDirectory;
use crate::read::loaded::{Absent, LoadedSnapshot, indexed_packs};
use crate::read::reader::SnapshotReader;
use crate::read::tree::Tree;
use crate::read::view::{View, chunks_in};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex};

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
        let listed = base.manifest.packs.iter().chain(&snapshot.manifest.packs);
        let pinned = listed.map(|pack| *pack.id.as_bytes()).collect();
        let is_present = |pack: &PackRef| state.packs.has(pack);
        let pages: Vec<PackRef> =
            base.manifest.pages().iter().copied().filter(|page| !is_present(page)).collect();
        let indexed = indexed_packs(&base).iter().chain(indexed_packs(&snapshot)).copied();
        let (here, elsewhere): (Vec<_>, Vec<_>) = indexed.partition(is_present);
        Ok::<_, ImportError>(((base, pages, here, elsewhere), pinned))
    };
    let ((base, pages, here, elsewhere), pin) = catalog.pinned(choose)?;
    if !pages.is_empty() {
        return Ok(Partial::Lacking(pages));
    }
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
    let contradiction = |error| match error {
        ReadError::Inconsistent { id, reason, .. } => ImportError::Contradiction { snapshot: id, reason },
        error => error.into(),
    };
    let loaded = LoadedSnapshot::load_with(catalog, &base, &snapshot, chunk_index, Absent::Supplied);
    let view = loaded.map_err(contradiction)?.view;
    let lacking = Lacking::of(&view, later).map_err(contradiction)?;
    if !lacking.is_empty() {
        return Ok(Partial::Lacking(lacking));
    }
    Ok(Partial::Open(Box::new(SnapshotReader::new(view, pin))))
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

/// Collects the absent packs that cannot arrive later. The trees of deferred regions are not visited.
struct Lacking<'a> {
    view: &'a View,
    packs: BTreeMap<PackId, PackRef>,
    /// Whether each pack of the base that has been seen is present, by number.
    seen: BTreeMap<u64, bool>,
}

impl Lacking<'_> {
    fn of(view: &View, later: Later<'_>) -> Result<Vec<PackRef>, ReadError> {
        let mut lacking = Lacking { view, packs: BTreeMap::new(), seen: BTreeMap::new() };
        let (lazy, lowest) = match later {
            Later::Regions(lazy) => (lazy, None),
            // A restore lists the leaves in advance, and waits for everything else.
            Later::Packs => (&[][..], Some(1)),
        };
        if let Some((tree, root)) = view.tree().and_then(|tree| Some((tree, tree.root()?)))
            && lacking.require(tree, &root)?
        {
            for (slot, child) in tree.node(&root, ROOT_LEVEL)?.children() {
                let name = tree.base.manifest.regions.get(usize::from(slot)).map(|region| &region.name);
                if name.is_some_and(|name| view.count(name) > 0 && !lazy.contains(name)) {
                    lacking.below(tree, (&child.node, REGION_LEVEL), lowest)?;
                }
            }
        }
        if lowest.is_none() {
            lacking.of_chunk_index(lazy)?;
        }
        Ok(lacking.packs.into_values().collect())
    }

    /// Requires the pack of a tree's chunk, and returns whether it is present.
    fn require(&mut self, tree: &Tree, chunk: &PlacedChunk) -> Result<bool, ReadError> {
        if let Some(is_present) = self.seen.get(&chunk.pack) {
            return Ok(*is_present);
        }
        let is_present = self.require_pack(tree.pack(chunk.pack)?);
        self.seen.insert(chunk.pack, is_present);
        Ok(is_present)
    }

    fn require_pack(&mut self, pack: PackRef) -> bool {
        let is_present = self.view.supplied.has_file(&pack);
        if !is_present {
            self.packs.insert(pack.id, pack);
        }
        is_present
    }

    /// Requires a node and the nodes below it down to the `lowest` level or, without one, down to the data.
    fn below(
        &mut self,
        tree: &Tree,
        (node, level): (&PlacedChunk, u8),
        lowest: Option<u8>,
    ) -> Result<(), ReadError> {
        if !self.require(tree, node)? || lowest == Some(level) {
            return Ok(());
        }
        for (_, chunk) in &tree.node(node, level)?.slots {
            match level.checked_sub(1) {
                Some(level) => self.below(tree, (chunk, level), lowest)?,
                None => drop(self.require(tree, chunk)?),
            }
        }
        Ok(())
    }

    /// Requires what the chunks in the chunk index need.
    fn of_chunk_index(&mut self, lazy: &[RegionName]) -> Result<(), ReadError> {
        let (view, index) = (self.view, &self.view.chunk_index);
        let (mut eager, mut deferred) = (BTreeSet::new(), BTreeSet::new());
        for name in view.regions.iter().map(|region| &region.name) {
            if lazy.contains(name) { &mut deferred } else { &mut eager }.extend(indexed_blocks(view, name)?);
        }
        let mut blocks = index.blocks_needed(eager);
        for (block, (_, chunk)) in
            blocks.iter().flat_map(|block| std::iter::repeat(block).zip(index.chunks_of(*block)))
        {
            match view.chunks().reference_of(block.pack, &chunk) {
                Ok(Some(Location::Placed(pack, _))) | Err(ReadError::Elsewhere { pack, .. }) => {
                    _ = self.require_pack(pack)
                }
                Err(error @ ReadError::Inconsistent { .. }) => return Err(error),
                // Reading the chunk reports any other error.
                _ => {}
            }
        }
        // Self-contained chunks can be fetched individually, whether they are wanted directly or as references.
        let is_dependent = |block: &BlockPlace| !index.is_block_self_contained(*block);
        blocks.extend(
            index.blocks_needed(deferred.into_iter().filter(is_dependent)).into_iter().filter(is_dependent),
        );
        let foreign = blocks.into_iter().map(|block| block.pack).filter(|pack| index.is_foreign(*pack));
        self.packs.extend(foreign.map(|pack| index.pack(pack)).map(|pack| (pack.id, pack)));
        Ok(())
    }
}

/// The blocks of those chunks of a region that are in the chunk index.
fn indexed_blocks(view: &View, region: &RegionName) -> Result<BTreeSet<BlockPlace>, ReadError> {
    let block = |id| view.chunk_index.chunk(&id).map(|place| view.chunk_index.block_of(place));
    if view.tree().is_some() {
        return Ok(view.changed(region, 0..u64::MAX).iter().filter_map(|(_, id)| block((*id)?)).collect());
    }
    let mut blocks = BTreeSet::new();
    for leaf in view.leaves(region, 0) {
        let leaf = leaf?;
        blocks.extend(chunks_in(leaf, view.leaf(region, leaf)?).filter_map(|(_, id)| block(id)));
    }
    Ok(blocks)
}
