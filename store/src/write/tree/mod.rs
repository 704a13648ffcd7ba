//! Writes a format 2 base. It starts from an older base's tree, if there is one, and copies only the paths to the
//! leaves that change. Nodes are written last, so that they lie together in few packs.

pub(crate) mod compact;
mod leaves;
pub(crate) mod list;

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use sustain_proto::{
    ChunkId, FormerKey, ManifestV2, PackRef, PlacedChunk, Region, RegionName, chunk_count, former_keys,
    set_former_keys,
};

use super::builder::Built;
use super::error::PushError;
use super::ingest::{ChunkSink, Coder, Tools, Window};
use crate::error::{Fault, ReadError};
use crate::format::block::{Encoder, NewBlock};
use crate::format::directory::PackDirectory;
use crate::format::node::{Child, LeafIds, Node, REGION_LEVEL, ROOT_LEVEL, WIDTH, content_hash, slot_of};
use crate::limits;
use crate::read::tree::Tree;
use crate::read::view::chunks_in;
use crate::state::packs::writer::{PackSink, is_full};
use leaves::Leaves;
use list::ListEditor;

/// The chunks that a base has stored recently. `None` marks one that a worker has claimed.
type Written = HashMap<ChunkId, Option<PlacedChunk>>;

/// A format 2 base under construction.
pub(crate) struct TreeWriter {
    old: Option<Tree>,
    leaves: Leaves,
    /// The keys of the packs that it has taken over, unless they are its own.
    former: Vec<FormerKey>,
    list: ListEditor,
    /// For each region, a position from which on it is all zeros.
    ends: BTreeMap<RegionName, u64>,
    sink: PackSink,
    /// The number of the sink's first pack. The others follow.
    first_own: u64,
    /// The number of the sink's packs that have been named in the list.
    named: u64,
    records_max: usize,
    written: Written,
    last_region: Option<RegionName>,
    sweep: (u8, u64),
    /// The positions whose contents changed, and the chunks stored.
    counts: (u64, u64),
}

impl TreeWriter {
    /// Starts from an older tree, or from zeros. The base also takes over the `adopted` packs, which have the key of
    /// that tree, and whose numbers are returned.
    pub(crate) fn new(
        tools: &Tools,
        old: Option<Tree>,
        adopted: &[(PackRef, &PackDirectory)],
    ) -> Result<(Self, Vec<u64>), Fault> {
        let manifest = old.as_ref().map(|tree| &tree.base.manifest);
        let mut list = ListEditor::new(&tools.catalog, manifest);
        old.as_ref().and_then(Tree::root).map_or(Ok(()), |root| list.release(&root))?;
        let records_max = limits::BASE_PACK_RECORDS;
        let adopt = |(pack, directory): &(PackRef, &PackDirectory)| {
            list.add(*pack, is_full(pack.bytes, directory, records_max))
        };
        let numbers = adopted.iter().map(adopt).collect();
        let regions = manifest.into_iter().flat_map(|manifest| &manifest.regions);
        let mut sink = tools.catalog.pack_store.sink(tools.key.clone());
        sink.limit_records(records_max);
        let mut former = manifest.map_or_else(Vec::new, former_keys);
        if let Some(manifest) = manifest.filter(|manifest| manifest.key != tools.key.id()) {
            former.push(FormerKey { key: manifest.key, end: list.next_number() });
        }
        let writer = Self {
            former,
            leaves: Leaves::new(&tools.catalog),
            ends: regions.map(|region| (region.name.clone(), chunk_count(region.bytes))).collect(),
            sink,
            first_own: list.next_number(),
            named: 0,
            records_max,
            written: Written::new(),
            last_region: None,
            sweep: manifest.and_then(|manifest| manifest.tree()).map_or((0, 0), |tree| tree.sweep),
            counts: (0, 0),
            list,
            old,
        };
        Ok((writer, numbers))
    }

    /// Closes packs at this many records.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn limit_records(&mut self, records_max: usize) {
        self.records_max = records_max;
        self.sink.limit_records(records_max);
    }

    /// The positions whose contents changed, and the chunks stored.
    pub(crate) fn counts(&self) -> (u64, u64) {
        self.counts
    }

    /// Replaces the counts, which then continue from there.
    pub(crate) fn set_counts(&mut self, counts: (u64, u64)) {
        self.counts = counts;
    }

    /// The current contents of a leaf.
    fn leaf(&self, region: &RegionName, number: u64) -> Result<Node, ReadError> {
        if let Some(node) = self.leaves.get(region, number)? {
            return Ok(node);
        }
        let old = self.old.as_ref().map(|old| old.leaf(region, number)).transpose()?.flatten();
        Ok(old.map_or_else(|| Node::leaf(Vec::new()), |node| Node::clone(&node)))
    }

    fn next_number(&self, region: &RegionName, from: u64) -> Result<Option<u64>, ReadError> {
        let old = self.old.as_ref().map(|old| old.next_leaf(region, from)).transpose()?.flatten();
        Ok(old.into_iter().chain(self.leaves.first_in(region, from..u64::MAX)).min())
    }

    /// The first leaf from `from` on that may have data.
    pub(crate) fn next_leaf(
        &self,
        region: &RegionName,
        from: u64,
    ) -> Result<Option<(u64, LeafIds)>, ReadError> {
        self.next_number(region, from)?.map(|leaf| Ok((leaf, self.leaf(region, leaf)?.ids()))).transpose()
    }

    /// The old nodes from a leaf up to its region's node that the new tree still uses.
    fn old_path(&self, region: &RegionName, leaf: u64) -> Result<Vec<PlacedChunk>, ReadError> {
        let (mut path, Some(old)) = (Vec::new(), &self.old) else { return Ok(Vec::new()) };
        for level in 0..=REGION_LEVEL {
            let leaves = WIDTH.pow(level.into());
            let number = leaf / leaves;
            if self.leaves.first_in(region, number * leaves..(number + 1) * leaves).is_some() {
                break;
            }
            path.extend(old.child(region, level, number)?.map(|child| child.node));
        }
        Ok(path)
    }

    /// Replaces a leaf, and with it the nodes above.
    fn replace_leaf(&mut self, region: &RegionName, number: u64, leaf: Node) -> Result<(), ReadError> {
        self.old_path(region, number)?.iter().try_for_each(|node| self.list.release(node))?;
        Ok(self.leaves.put(region, number, leaf)?)
    }

    /// Puts chunks or zeros at ascending positions.
    pub(crate) fn set(
        &mut self,
        region: &RegionName,
        chunks: &[(u64, Option<PlacedChunk>)],
    ) -> Result<(), ReadError> {
        for chunks in chunks.chunk_by(|one, next| one.0 / WIDTH == next.0 / WIDTH) {
            let number = chunks[0].0 / WIDTH;
            let (mut leaf, mut is_changed) = (self.leaf(region, number)?, false);
            for &(position, new) in chunks {
                let old = leaf.set(slot_of(position), new);
                if old != new {
                    new.map_or(Ok(()), |new| self.list.acquire(&new))?;
                    old.map_or(Ok(()), |old| self.list.release(&old))?;
                    self.counts.0 += u64::from(old.map(|old| old.id) != new.map(|new| new.id));
                    is_changed = true;
                }
            }
            if is_changed {
                self.replace_leaf(region, number, leaf)?;
            }
        }
        if let Some((last, _)) = chunks.last() {
            let end = self.ends.entry(region.clone()).or_default();
            *end = (last + 1).max(*end);
        }
        Ok(())
    }

    /// Zeroes whatever lies outside these regions.
    pub(crate) fn clip(&mut self, regions: &[Region]) -> Result<(), ReadError> {
        for (name, end) in self.ends.clone() {
            let count = regions
                .iter()
                .find(|region| region.name == name)
                .map_or(0, |region| chunk_count(region.bytes));
            let mut from = count / WIDTH;
            while let Some((leaf, ids)) = if end > count { self.next_leaf(&name, from)? } else { None } {
                let beyond = chunks_in(leaf, ids).filter(|(position, _)| *position >= count);
                self.set(&name, &beyond.map(|(position, _)| (position, None)).collect::<Vec<_>>())?;
                from = leaf + 1;
            }
            self.ends.insert(name, end.min(count));
        }
        Ok(())
    }

    /// Reads a window, and stores the chunks that differ from what their positions hold.
    pub(crate) fn store(&mut self, tools: &mut Tools, window: Window<'_>) -> Result<(), PushError> {
        let mut current = Vec::with_capacity(window.positions.len());
        for positions in window.positions.chunk_by(|one, next| one / WIDTH == next / WIDTH) {
            let leaf = self.leaf(&window.region.name, positions[0] / WIDTH)?;
            current.extend(positions.iter().filter_map(|at| Some((*at, leaf.get(slot_of(*at))?.id))));
        }
        self.store_unless(tools, window, &current)
    }

    /// Reads a window, and stores its chunks except for those that are in `kept`, which is ordered by position.
    fn store_unless(
        &mut self,
        tools: &mut Tools,
        window: Window<'_>,
        kept: &[(u64, ChunkId)],
    ) -> Result<(), PushError> {
        let name = &window.region.name;
        if self.last_region.replace(name.clone()).is_none_or(|last| last != *name) {
            self.close_if_large()?;
        }
        if self.written.len() + window.positions.len() > limits::WRITTEN_CHUNKS_MAX {
            self.written.clear();
        }
        let known = self.written.len();
        let (sink, written) = (Mutex::new(&mut self.sink), Mutex::new(&mut self.written));
        let found = tools.ingest(window, &TreeSink { kept, first_own: self.first_own, sink, written })?;
        self.counts.1 += (self.written.len() - known) as u64;
        let mut placed = Vec::with_capacity(found.len());
        for (position, id) in found {
            let Some(id) = id else {
                placed.push((position, None));
                continue;
            };
            if kept.binary_search(&(position, id)).is_err() {
                let chunk = self.written.get(&id).copied().flatten().ok_or(PushError::Broken)?;
                self.list.reserve(chunk.pack);
                placed.push((position, Some(chunk)));
            }
        }
        self.set(name, &placed)?;
        Ok(self.collect_packs(tools)?)
    }

    /// Ends the current pack unless it would be small, so that a restore of one region fetches little of the others.
    fn close_if_large(&mut self) -> Result<(), Fault> {
        let is_large = limits::SMALL_PACK_BYTES.iter().all(|small| self.sink.current_bytes() >= *small);
        if is_large { self.sink.close() } else { Ok(()) }
    }

    fn collect_packs(&mut self, tools: &mut Tools) -> Result<(), Fault> {
        let packs = self.sink.take_finished();
        for pack in &packs {
            let is_full = is_full(pack.reference.bytes, &pack.directory, self.records_max);
            self.list.name(self.first_own + self.named, pack.reference, is_full)?;
            self.named += 1;
        }
        tools.files.add(packs)
    }

    /// Writes the changed nodes and the pack list, and describes the base.
    pub(crate) fn finish(mut self, tools: &mut Tools, regions: &[Region]) -> Result<Built, PushError> {
        self.clip(regions)?;
        let mut children = Vec::new();
        for region in regions {
            let old = self.old.as_ref().map(|old| old.child(&region.name, REGION_LEVEL, 0)).transpose()?;
            children.push(self.build(tools, &region.name, (REGION_LEVEL, 0), old.flatten())?);
        }
        let slots = (0..).zip(&children).filter_map(|(slot, child)| Some((slot, (*child)?))).collect();
        let root = self.write_node(tools, &Node::branch(ROOT_LEVEL, slots))?;
        self.sink.close()?;
        self.collect_packs(tools)?;
        let (packs, mut tree) = self.list.finish(&mut tools.files)?;
        (tree.root, tree.sweep) = (root.map(|root| root.node), self.sweep);
        let summaries: Vec<_> = children.iter().map(|child| child.map(|child| child.summary)).collect();
        let chunks = root.map_or(0, |root| root.summary.chunks);
        let numbers =
            tree.pages.iter().map(|page| page.first).chain(tree.direct.iter().map(|pack| pack.number));
        let oldest = numbers.min().unwrap_or(u64::MAX);
        self.former.retain(|former| oldest < former.end);
        let mut v2 = ManifestV2 { tree: Some(tree), chunks, ..ManifestV2::default() };
        set_former_keys(&mut v2, &self.former);
        Ok(Built {
            base: None,
            indexes: Vec::new(),
            content: content_hash(regions, &summaries),
            packs,
            v2: Some(v2),
            next: None,
        })
    }

    /// Returns the node with this level and number, and writes it unless it is the old one.
    fn build(
        &mut self,
        tools: &mut Tools,
        region: &RegionName,
        (level, number): (u8, u64),
        old: Option<Child>,
    ) -> Result<Option<Child>, PushError> {
        let leaves = WIDTH.pow(level.into());
        if self.leaves.first_in(region, number * leaves..(number + 1) * leaves).is_none() {
            return Ok(old);
        }
        if level == 0 {
            return self.write_node(tools, &self.leaf(region, number)?);
        }
        let old = self.old.as_ref().zip(old).map(|(tree, old)| tree.node(&old.node, level)).transpose()?;
        let mut children = Vec::new();
        for slot in 0..WIDTH as u8 {
            let below = (level - 1, number * WIDTH + u64::from(slot));
            let child = self.build(tools, region, below, old.as_ref().and_then(|old| old.child(slot)))?;
            children.extend(child.map(|child| (slot, child)));
        }
        self.collect_packs(tools)?;
        self.write_node(tools, &Node::branch(level, children))
    }

    /// Stores a node in a block of its own, unless it is empty.
    fn write_node(&mut self, tools: &mut Tools, node: &Node) -> Result<Option<Child>, PushError> {
        let Some(summary) = node.summary() else { return Ok(None) };
        let encoded =
            node.encode().map_err(|reason| Fault::damaged(&tools.catalog.layout.temporaries(), reason))?;
        let (id, mut placed) = (tools.key.chunk_id(&encoded), Vec::new());
        let encoder = tools.encoder()?;
        encoder.add(id, &encoded, None, |_, _| None);
        encoder.flush(|block| append(&mut self.sink, self.first_own, block).map(|chunks| placed = chunks))?;
        let node = placed.pop().ok_or(PushError::Broken)?;
        self.list.reserve(node.pack);
        self.list.acquire(&node)?;
        Ok(Some(Child { node, summary }))
    }
}

/// The location of a pack's chunk, given the pack's number.
pub(crate) fn placed(pack: u64, directory: &PackDirectory, record: u32) -> PlacedChunk {
    PlacedChunk { id: directory.id(record), pack, record, weight: directory.weight(record) }
}

/// Appends a block, and returns the locations of its chunks.
fn append(sink: &mut PackSink, first_own: u64, block: &NewBlock<'_>) -> Result<Vec<PlacedChunk>, Fault> {
    sink.append_then(block, |earlier, directory| {
        let records = directory.chunks_of(directory.blocks().len() as u32 - 1);
        records.map(|record| placed(first_own + earlier, directory, record)).collect()
    })
}

/// Stores the chunks of a window whole.
struct TreeSink<'a> {
    kept: &'a [(u64, ChunkId)],
    first_own: u64,
    sink: Mutex<&'a mut PackSink>,
    written: Mutex<&'a mut Written>,
}

impl ChunkSink for TreeSink<'_> {
    fn is_base(&self) -> bool {
        true
    }

    fn block_chunks(&self) -> usize {
        limits::TREE_BLOCK_CHUNKS
    }

    fn add(&self, coder: &mut Coder, position: u64, id: ChunkId, plain: &[u8]) -> Result<(), PushError> {
        let claim = || {
            let mut written = self.written.lock();
            !written.contains_key(&id) && written.insert(id, None).is_none()
        };
        if self.kept.binary_search(&(position, id)).is_err() && claim() {
            coder.encoder.add(id, plain, None, |_, _| None);
        }
        Ok(())
    }

    fn flush(&self, encoder: &mut Encoder) -> Result<(), Fault> {
        encoder.flush_for_reading(|block| {
            let placed = append(&mut self.sink.lock(), self.first_own, block)?;
            self.written.lock().extend(placed.into_iter().map(|chunk| (chunk.id, Some(chunk))));
            Ok(())
        })
    }
}
