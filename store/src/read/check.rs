//! Checks that packs hold what a manifest says, for imports and verification.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use sustain_proto::{ListedPack, PackId, PackRef, PlacedChunk, Region, chunk_bytes_at, chunk_count};

use super::chunk_reader::{ChunkReader, Chunks, Location};
use super::loaded::{Absent, LoadedSnapshot};
use super::tree::Tree;
use super::view::View;
use crate::error::{Fault, ReadError};
use crate::format::node::{Child, Node, REGION_LEVEL, ROOT_LEVEL, WIDTH, span};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex};

/// Checks a snapshot that is about to be imported. Of a format 2 snapshot, only the part is read that differs from
/// the store's most similar one. The caller has pinned the packs.
pub(crate) fn check_import(
    catalog: &Arc<Catalog>,
    base: &Arc<Snapshot>,
    snapshot: &Arc<Snapshot>,
) -> Result<(), ReadError> {
    let (is_base, service) = (base.id == snapshot.id, &base.manifest.service);
    let (pack_store, imports) = (&catalog.pack_store, &catalog.pack_store.indexes.imports);
    // A node that has stopped pushing must shrink the cache too.
    pack_store.blocks.follow_load(0, Instant::now());
    let last = imports.take(service).filter(|(of, _)| *of == base.id);
    let view = if is_base || base.manifest.v2.is_none() {
        LoadedSnapshot::load(catalog, base, snapshot, Absent::Damage)?.view
    } else {
        let index = last.map(|(_, index)| index).unwrap_or_default();
        let index = index.narrowed_to(pack_store, &snapshot.manifest.packs)?;
        LoadedSnapshot::load_with(catalog, base, snapshot, index, Absent::Damage)?.view
    };
    let Some(tree) = view.tree() else { return Ok(()) };
    let previous = |state: &State| {
        let is_similar = |other: &Arc<Snapshot>| match is_base {
            true => other.manifest.tree().is_some() && other.manifest.key == base.manifest.key,
            false => other.manifest.base() == Some(base.id),
        };
        let all = state.all_of_service(service);
        all.into_iter().rfind(|other| is_similar(other) && state.is_complete(other))
    };
    let previous = previous(&catalog.cached_state());
    if !is_base {
        let checked = previous.iter().flat_map(|previous| &previous.manifest.packs).map(|pack| pack.id);
        check_references(&view, &checked.collect())?;
        let weight = view.chunk_index.chunk_count();
        imports.put(service.clone(), (base.id, view.chunk_index), weight);
        return Ok(());
    }
    // An unrelated base, or one that is being removed, only makes the short check fail.
    let previous = previous.map(|previous| Tree::open(catalog, &previous, None)).transpose()?;
    if previous.is_some_and(|previous| check_tree(tree, Some(&previous)).is_ok()) {
        return Ok(());
    }
    check_tree(tree, None)
}

/// Checks a snapshot's entire index and pack list, in memory that grows only with the number of packs. The tree of a
/// delta's base is left to the check of that base.
pub(crate) fn check_snapshot(
    catalog: &Arc<Catalog>,
    base: &Arc<Snapshot>,
    snapshot: &Arc<Snapshot>,
) -> Result<(), ReadError> {
    let view = LoadedSnapshot::load(catalog, base, snapshot, Absent::Damage)?.view;
    match view.tree() {
        Some(tree) if base.id == snapshot.id => check_tree(tree, None),
        Some(_) => check_references(&view, &BTreeSet::new()),
        None => Ok(()),
    }
}

/// Decodes the chunks of a pack and verifies them against their ids.
///
/// Chunks that depend on others are read through `listing`, the view of a snapshot that lists the pack. They are
/// skipped if there is none, or if that snapshot needs neither them nor what they depend on.
pub(crate) fn check_pack(
    catalog: &Catalog,
    pack: PackRef,
    listing: Option<&View>,
    cache: &BlockCache,
    reader: &mut ChunkReader,
) -> Result<(), ReadError> {
    let mut alone = ChunkIndex::default();
    let listed = listing.and_then(|view| Some((view.chunks(), view.chunk_index.pack_number(&pack.id)?)));
    let (from, number) = match listed {
        Some(listed) => listed,
        None => {
            alone.add(&catalog.pack_store, &[pack])?;
            (Chunks::new(&catalog.pack_store, &alone), 0)
        }
    };
    let from = Chunks { cache, ..from };
    for block in 0..from.chunk_index.directory(number).blocks().len() as u32 {
        let block = BlockPlace { pack: number, block };
        if can_read(from, block) {
            for (place, _) in from.chunk_index.chunks_of(block) {
                reader.chunk(from, Location::Indexed(place))?;
            }
        }
    }
    Ok(())
}

/// Whether everything that a block's chunks depend on is within reach.
fn can_read(from: Chunks<'_>, block: BlockPlace) -> bool {
    let index = from.chunk_index;
    let has_references = |block: BlockPlace| {
        index.chunks_of(block).all(|(_, chunk)| match chunk.spot {
            Some(_) => from.tree.is_some(),
            None => chunk
                .reference
                .is_none_or(|id| index.chunk(&id).is_some_and(|at| index.is_self_contained(at))),
        })
    };
    let owners = index.owners_of(block);
    has_references(block) && !owners.has_gap && owners.blocks.iter().copied().all(has_references)
}

/// Checks that the base has the references of a delta's chunks, except in the packs that have been checked.
fn check_references(view: &View, checked: &BTreeSet<PackId>) -> Result<(), ReadError> {
    for (number, (pack, directory)) in (0..).zip(view.chunk_index.packs()) {
        if checked.contains(&pack.id) || view.chunk_index.is_hidden(number) {
            continue;
        }
        for chunk in (0..directory.chunk_count() as u32).map(|record| directory.chunk(record)) {
            let found = view.tree().zip(chunk.spot).map(|(tree, spot)| tree.at(spot)).transpose()?;
            if found.is_some_and(|found| found.map(|found| found.id) != chunk.reference) {
                let pack = pack.id.short();
                return Err(view.inconsistent(format!("pack {pack} refers to a chunk that the base lacks")));
            }
        }
    }
    Ok(())
}

/// Checks the nodes and the pack list of a tree. What it shares with a sound tree `old` is skipped.
fn check_tree(new: &Tree, old: Option<&Tree>) -> Result<(), ReadError> {
    let mut check = TreeCheck { new, old, weights: BTreeMap::new() };
    let regions = &new.base.manifest.regions;
    let old_root = old.and_then(Tree::root);
    check.weigh(new.root(), old_root)?;
    if let Some(root) = new.root() {
        new.directory(&new.pack(root.pack)?, &root)?;
        if new.node(&root, ROOT_LEVEL)?.slots.iter().any(|(slot, _)| usize::from(*slot) >= regions.len()) {
            return Err(new.inconsistent("its index has more regions than its manifest"));
        }
    }
    let old_regions = old.map_or(&[][..], |old| &old.base.manifest.regions);
    let is_dropped = |old: &&Region| regions.iter().all(|region| region.name != old.name);
    let mut chunks = 0;
    for region in regions.iter().chain(old_regions.iter().filter(is_dropped)) {
        let child = |tree: &Tree| tree.child(&region.name, REGION_LEVEL, 0);
        let children = [child(new)?, old.map(child).transpose()?.flatten()];
        chunks += children[0].map_or(0, |child| child.summary.chunks);
        let old_bytes = old_regions.iter().find(|old| old.name == region.name).map(|old| old.bytes);
        // Around the shorter end of a resized region, even unchanged chunks may have the wrong length.
        let resized_at =
            old_bytes.filter(|bytes| *bytes != region.bytes).map(|bytes| bytes.min(region.bytes));
        let resized_at = resized_at.map_or(u64::MAX, |bytes| chunk_count(bytes).saturating_sub(1));
        check.node((region, resized_at), children, (REGION_LEVEL, 0))?;
    }
    if new.base.manifest.v2.as_ref().is_none_or(|v2| v2.chunks != chunks) {
        return Err(new.inconsistent("its index does not have as many chunks as its manifest says"));
    }
    check.pack_list()
}

struct TreeCheck<'a> {
    new: &'a Tree,
    old: Option<&'a Tree>,
    /// By how much the live bytes of each listed pack must have changed. Two branches may have given one number to
    /// different packs.
    weights: BTreeMap<(u64, PackId), i128>,
}

impl TreeCheck<'_> {
    fn weigh(&mut self, new: Option<PlacedChunk>, old: Option<PlacedChunk>) -> Result<(), ReadError> {
        for (found, sign) in [(Some(self.new).zip(new), 1), (self.old.zip(old), -1)] {
            if let Some((tree, chunk)) = found {
                let pack = (chunk.pack, tree.pack(chunk.pack)?.id);
                *self.weights.entry(pack).or_default() += sign * i128::from(chunk.weight);
            }
        }
        Ok(())
    }

    fn node(
        &mut self,
        (region, resized_at): (&Region, u64),
        [new, old]: [Option<Child>; 2],
        (level, number): (u8, u64),
    ) -> Result<(), ReadError> {
        let end = (number + 1) * span(level);
        if new == old && (new.is_none() || end <= resized_at) {
            return Ok(());
        }
        self.weigh(new.map(|child| child.node), old.map(|child| child.node))?;
        let old = self.old.zip(old).map(|(tree, child)| tree.node(&child.node, level)).transpose()?;
        let new = new.map(|child| self.load(&child, level)).transpose()?;
        for slot in 0..WIDTH as u8 {
            let (both, below) = ([&new, &old].map(Option::as_deref), number * WIDTH + u64::from(slot));
            if level > 0 {
                let children = both.map(|node| node.and_then(|node| node.child(slot)));
                self.node((region, resized_at), children, (level - 1, below))?;
                continue;
            }
            let [new, old] = both.map(|node| node.and_then(|node| node.get(slot)));
            if new != old || below >= resized_at {
                self.weigh(new, old)?;
                new.map_or(Ok(()), |chunk| self.chunk(region, below, &chunk))?;
            }
        }
        Ok(())
    }

    fn load(&self, child: &Child, level: u8) -> Result<Arc<Node>, ReadError> {
        self.new.directory(&self.new.pack(child.node.pack)?, &child.node)?;
        let node = self.new.node(&child.node, level)?;
        if node.summary() == Some(child.summary) {
            return Ok(node);
        }
        Err(self.new.inconsistent("an index node does not match its summary"))
    }

    fn chunk(&self, region: &Region, position: u64, chunk: &PlacedChunk) -> Result<(), ReadError> {
        let directory = self.new.directory(&self.new.pack(chunk.pack)?, chunk)?;
        match chunk_bytes_at(region.bytes, position) {
            bytes if bytes == directory.plain_bytes(chunk.record) as usize => Ok(()),
            bytes => {
                let name = &region.name;
                Err(self
                    .new
                    .inconsistent(format!("chunk {position} of region {name} does not have {bytes} bytes")))
            }
        }
    }

    /// Checks that the pack list has changed exactly as the tree has.
    fn pack_list(mut self) -> Result<(), ReadError> {
        let before = self.old.map(|old| entries(old, Some(self.new))).transpose()?.unwrap_or_default();
        let after = entries(self.new, self.old)?;
        for (entries, sign) in [(after, -1), (before, 1)] {
            for ListedPack { number, pack, live_bytes, .. } in entries {
                *self.weights.entry((number, pack.id)).or_default() += sign * i128::from(live_bytes);
            }
        }
        match self.weights.iter().find(|(_, weight)| **weight != 0) {
            None => Ok(()),
            Some(((number, _), _)) => {
                Err(self.new.inconsistent(format!("it lists the wrong live bytes for pack {number}")))
            }
        }
    }
}

/// The entries of a tree's pack list, without the pages that it shares with another.
fn entries(tree: &Tree, other: Option<&Tree>) -> Result<Vec<ListedPack>, ReadError> {
    let manifest = &tree.base.manifest;
    let described = |tree: &Tree| {
        let manifest = &tree.base.manifest;
        let summaries = manifest.tree().map_or(&[][..], |tree| &tree.pages);
        // A page must end before whatever follows it begins.
        let ends =
            summaries.iter().map(|page| page.first).chain(manifest.direct_entries().map(|it| it.number));
        let ends = ends.chain(manifest.tree().map(|tree| tree.next_number)).skip(1);
        manifest.pages().iter().copied().zip(summaries.iter().copied()).zip(ends).collect::<Vec<_>>()
    };
    let shared: BTreeMap<PackId, _> = other
        .map(described)
        .into_iter()
        .flatten()
        .map(|((page, summary), end)| (page.id, (summary, end)))
        .collect();
    let mut entries: Vec<_> = manifest.direct_entries().collect();
    for ((page, summary), end) in described(tree) {
        if shared.get(&page.id) == Some(&(summary, end)) {
            continue;
        }
        let read = tree.catalog.pack_store.page(&page)?;
        if read.summary() != summary || read.packs.last().is_some_and(|last| last.number >= end) {
            return Err(tree.inconsistent(format!("page {} does not match its summary", page.id.short())));
        }
        entries.extend(&read.packs);
    }
    Ok(entries)
}

/// Converts the error of a check into the fault of a file.
pub(crate) fn fault_of(error: ReadError, path: &std::path::Path) -> Fault {
    match error {
        ReadError::Fault(fault) => fault,
        error => Fault::damaged(path, error),
    }
}
