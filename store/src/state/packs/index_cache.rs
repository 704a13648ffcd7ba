//! Caches of what format 2 indexes need repeatedly: decoded nodes, and the summaries of the nodes that a delta changes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use sustain_proto::{ChunkId, Region, RegionName, ServiceName, SnapshotId, SnapshotIndex};

use super::chunk_index::ChunkIndex;
use super::shelf::Shelf;
use crate::format::node::{Node, Summary};
use crate::limits;

/// Weighs a node by its memory.
#[derive(Debug, Clone)]
pub(crate) struct NodeBytes;

impl Weighter<ChunkId, Arc<Node>> for NodeBytes {
    fn weight(&self, _: &ChunkId, node: &Arc<Node>) -> u64 {
        node.memory_bytes() as u64
    }
}

/// The summaries of nodes of one region, by level and number.
pub(crate) type Summaries = HashMap<(u8, u64), Option<Summary>>;

/// The summaries that were computed for the last delta of a generation. The next delta shares most of them.
#[derive(Debug, Default)]
pub(crate) struct LastDelta {
    pub(crate) regions: Vec<Region>,
    pub(crate) overlay: Arc<SnapshotIndex>,
    pub(crate) summaries: BTreeMap<RegionName, Summaries>,
}

/// The caches, which all services share.
#[derive(Debug)]
pub(crate) struct IndexCache {
    pub(crate) nodes: Cache<ChunkId, Arc<Node>, NodeBytes>,
    /// By base.
    pub(crate) deltas: Shelf<SnapshotId, LastDelta>,
    /// The chunk index of the last delta that each service imported, and that delta's base.
    pub(crate) imports: Shelf<ServiceName, (SnapshotId, ChunkIndex)>,
}

impl Default for IndexCache {
    fn default() -> Self {
        Self {
            nodes: Cache::with_weighter(limits::NODE_CACHE_ITEMS, limits::NODE_CACHE_BYTES, NodeBytes),
            deltas: Shelf::new(1..=limits::CACHED_SERVICES_MAX, limits::SUMMARISED_CHUNKS_MAX),
            imports: Shelf::new(1..=limits::CACHED_SERVICES_MAX, limits::RECENT_CHUNKS_MAX),
        }
    }
}
