//! Reads the index and the pack list of a format 2 base, loading nodes and pages on demand.

use std::fmt::Display;
use std::sync::Arc;

use sustain_proto::{PackRef, PlacedChunk, RegionName, former_keys};

use super::foreign::decrypt_block;
use super::supplied::Supplied;
use crate::error::{Fault, ReadError, no_memory};
use crate::format::block::{Decoder, Spot};
use crate::format::directory::PackDirectory;
use crate::format::node::{Child, Node, REGION_LEVEL, ROOT_LEVEL, WIDTH, slot_of, span};
use crate::format::service_key::ServiceKey;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::Snapshot;
use crate::sys::layout::Layout;

/// The index of a format 2 base. The user has pinned its packs.
#[derive(Debug, Clone)]
pub(crate) struct Tree {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) base: Arc<Snapshot>,
    pub(crate) key: ServiceKey,
    /// The keys of its oldest packs during a key change, each with the number of the first pack after those.
    former: Arc<[(ServiceKey, u64)]>,
    /// Set if its packs may be on other nodes. Otherwise an absent pack is damage.
    pub(crate) remote: Option<Arc<Supplied>>,
}

impl Tree {
    pub(crate) fn open(
        catalog: &Arc<Catalog>,
        base: &Arc<Snapshot>,
        remote: Option<Arc<Supplied>>,
    ) -> Result<Self, Fault> {
        let key = catalog.keys.find(base.manifest.key)?;
        let former =
            former_keys(&base.manifest).into_iter().map(|it| Ok((catalog.keys.find(it.key)?, it.end)));
        let former = former.collect::<Result<_, Fault>>()?;
        Ok(Self { catalog: catalog.clone(), base: base.clone(), key, former, remote })
    }

    pub(crate) fn has_former_keys(&self) -> bool {
        !self.former.is_empty()
    }

    /// The key that encrypts a chunk, and under which it has its id.
    pub(crate) fn key_of(&self, chunk: &PlacedChunk) -> &ServiceKey {
        self.former.iter().find(|(_, end)| chunk.pack < *end).map_or(&self.key, |(key, _)| key)
    }

    /// The error for a tree that contradicts itself or its manifest.
    pub(crate) fn inconsistent(&self, reason: impl Display) -> ReadError {
        let (id, reason) = (self.base.id, reason.to_string());
        ReadError::Inconsistent { id, path: self.catalog.layout.manifest(&id), reason }
    }

    /// The pack with this number.
    pub(crate) fn pack(&self, number: u64) -> Result<PackRef, ReadError> {
        let manifest = &self.base.manifest;
        let unlisted =
            || self.inconsistent(format_args!("its index names pack {number}, which is not listed"));
        let tree = manifest.tree().ok_or_else(unlisted)?;
        if let Ok(found) = tree.direct.binary_search_by_key(&number, |pack| pack.number) {
            return Ok(manifest.packs[found]);
        }
        let page = tree.pages.partition_point(|page| page.first <= number).checked_sub(1);
        let page = self.catalog.pack_store.page(&manifest.pages()[page.ok_or_else(unlisted)?])?;
        let found = page.packs.binary_search_by_key(&number, |listed| listed.number);
        Ok(page.packs[found.map_err(|_| unlisted())?].pack)
    }

    /// All packs, not counting the pages themselves. This reads every page.
    pub(crate) fn packs(&self) -> Result<Vec<PackRef>, Fault> {
        let mut packs = Vec::new();
        for page in self.base.manifest.pages() {
            packs.extend(self.catalog.pack_store.page(page)?.packs.iter().map(|listed| listed.pack));
        }
        packs.extend(self.base.manifest.direct_packs());
        Ok(packs)
    }

    /// The pack or page because of which a part of the tree could not be read.
    pub(crate) fn culprit(&self, error: &ReadError) -> Option<PackRef> {
        let id = match error {
            ReadError::Elsewhere { pack, .. } => return Some(*pack),
            ReadError::Fault(Fault::Damaged { path, .. } | Fault::Disk { path, .. }) => {
                Layout::pack_of(path)?
            }
            _ => return None,
        };
        let is_it = |pack: &PackRef| pack.id == id;
        self.base
            .manifest
            .packs
            .iter()
            .copied()
            .find(is_it)
            .or_else(|| self.packs().ok()?.into_iter().find(is_it))
    }

    /// The source of a pack's chunks, if the pack is on other nodes.
    pub(crate) fn elsewhere(&self, pack: &PackRef) -> Option<&Supplied> {
        self.remote.as_deref().filter(|supplied| !supplied.has_file(pack))
    }

    /// The directory of a local pack, after checking that it holds a chunk as the tree says.
    pub(crate) fn directory(
        &self,
        pack: &PackRef,
        chunk: &PlacedChunk,
    ) -> Result<Arc<PackDirectory>, ReadError> {
        let directory = self.catalog.pack_store.directory(pack)?;
        let holds = (chunk.record as usize) < directory.chunk_count()
            && directory.id(chunk.record) == chunk.id
            && directory.is_self_contained(chunk.record)
            && directory.key() == self.key_of(chunk);
        if holds {
            return Ok(directory);
        }
        let (pack, chunk) = (pack.id.short(), chunk.id.short());
        Err(self.inconsistent(format_args!("pack {pack} does not hold chunk {chunk} where its index says")))
    }

    /// Loads a node, which must be of this level.
    pub(crate) fn node(&self, chunk: &PlacedChunk, level: u8) -> Result<Arc<Node>, ReadError> {
        let nodes = &self.catalog.pack_store.indexes.nodes;
        let node = match nodes.get(&chunk.id) {
            Some(node) => node,
            None => {
                let node = Node::decode(&self.read(chunk)?).map_err(|reason| self.inconsistent(reason))?;
                let node = Arc::new(node);
                nodes.insert(chunk.id, node.clone());
                node
            }
        };
        if node.level == level {
            Ok(node)
        } else {
            Err(self.inconsistent("an index node has the wrong level"))
        }
    }

    fn read(&self, chunk: &PlacedChunk) -> Result<Arc<Vec<u8>>, ReadError> {
        let pack = self.pack(chunk.pack)?;
        if let Some(supplied) = self.elsewhere(&pack) {
            return supplied.obtain(pack, chunk.id, Some(self.key_of(chunk)));
        }
        let directory = self.directory(&pack, chunk)?;
        let number = directory.block_of(chunk.record);
        let block = directory.blocks()[number as usize];
        let file = self.catalog.pack_store.open(&pack.id)?;
        let mut stored = vec![0; block.stored_bytes as usize];
        file.read_at(block.offset.into(), &mut stored)?;
        let chunks = decrypt_block(&mut Decoder::new().map_err(no_memory)?, &directory, number, &stored);
        let chunks = chunks.map_err(|reason| Fault::damaged(file.path(), reason))?;
        let found =
            chunks.into_iter().find(|(id, plain)| *id == chunk.id && directory.key().chunk_id(plain) == *id);
        let (_, plain) = found.ok_or_else(|| Fault::damaged(file.path(), "a chunk does not match its id"))?;
        Ok(Arc::new(plain))
    }

    /// The location of the root; `None` if the base is all zeros.
    pub(crate) fn root(&self) -> Option<PlacedChunk> {
        self.base.manifest.tree()?.root
    }

    /// A region's slot in the root.
    pub(crate) fn slot(&self, region: &RegionName) -> Option<u8> {
        self.base.manifest.regions.iter().position(|known| known.name == *region).map(|slot| slot as u8)
    }

    /// The node of a region with this level and number; `None` if all its positions are zero.
    pub(crate) fn child(
        &self,
        region: &RegionName,
        level: u8,
        number: u64,
    ) -> Result<Option<Child>, ReadError> {
        match self.slot(region) {
            Some(slot) => self.descend(slot, level, number),
            None => Ok(None),
        }
    }

    fn descend(&self, region: u8, level: u8, number: u64) -> Result<Option<Child>, ReadError> {
        let first = number.saturating_mul(span(level));
        let Some(root) = self.root().filter(|_| first < span(REGION_LEVEL)) else { return Ok(None) };
        let mut child = self.node(&root, ROOT_LEVEL)?.child(region);
        for below in (level..REGION_LEVEL).rev() {
            let Some(parent) = child else { break };
            child = self.node(&parent.node, below + 1)?.child(slot_of(first / span(below)));
        }
        Ok(child)
    }

    /// A leaf of a region; `None` if all its positions are zero.
    pub(crate) fn leaf(&self, region: &RegionName, number: u64) -> Result<Option<Arc<Node>>, ReadError> {
        self.child(region, 0, number)?.map(|child| self.node(&child.node, 0)).transpose()
    }

    /// The chunk at a position.
    pub(crate) fn get(&self, region: &RegionName, position: u64) -> Result<Option<PlacedChunk>, ReadError> {
        Ok(self.leaf(region, position / WIDTH)?.and_then(|leaf| leaf.get(slot_of(position))))
    }

    /// The chunk that a delta's chunk refers to.
    pub(crate) fn at(&self, spot: Spot) -> Result<Option<PlacedChunk>, ReadError> {
        let position = u64::from(spot.position);
        let Some(leaf) = self.descend(spot.region, 0, position / WIDTH)? else { return Ok(None) };
        Ok(self.node(&leaf.node, 0)?.get(slot_of(position)))
    }

    /// The number of the first leaf of a region from `from` on. No leaf is loaded.
    pub(crate) fn next_leaf(&self, region: &RegionName, from: u64) -> Result<Option<u64>, ReadError> {
        match self.child(region, REGION_LEVEL, 0)? {
            Some(child) => self.next_below(&child, (REGION_LEVEL, 0), from),
            None => Ok(None),
        }
    }

    fn next_below(
        &self,
        of: &Child,
        (level, number): (u8, u64),
        from: u64,
    ) -> Result<Option<u64>, ReadError> {
        if level == 0 {
            return Ok(Some(number));
        }
        let leaves = span(level - 1) / WIDTH;
        for (slot, child) in self.node(&of.node, level)?.children() {
            let below = number * WIDTH + u64::from(slot);
            if (below + 1) * leaves > from
                && let Some(found) = self.next_below(&child, (level - 1, below), from)?
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}
