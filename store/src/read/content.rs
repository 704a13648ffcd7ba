//! Computes content hashes. In format 2, only the nodes above the positions that differ from the base are hashed, and
//! of those only the ones that changed since the generation's previous delta.

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ContentHash, Region, RegionName, chunk_bytes_at, chunk_count};

use super::tree::Tree;
use super::view::View;
use crate::error::ReadError;
use crate::format::index_diff::differing_entries;
use crate::format::index_parts::entries;
use crate::format::node::{Child, REGION_LEVEL, Summary, WIDTH, content_hash, span};
use crate::state::packs::index_cache::{LastDelta, Summaries};

/// The content hash, in the format of the base.
pub(crate) fn content(view: &View) -> Result<ContentHash, ReadError> {
    let Some(tree) = view.tree() else { return Ok(view.flat_index()?.content_hash(&view.regions)) };
    Ok(content_hash(&view.regions, &summaries(view, tree, &view.regions)?))
}

/// The size of a region's non-zero chunks.
pub(crate) fn data_bytes(view: &View, region: &Region) -> Result<u64, ReadError> {
    let last = chunk_count(region.bytes).saturating_sub(1);
    let short = view.id(&region.name, last)?.map_or(0, |_| CHUNK_BYTES - chunk_bytes_at(region.bytes, last));
    Ok((chunks(view, region)? * CHUNK_BYTES as u64).saturating_sub(short as u64))
}

/// The number of non-zero positions of a region.
fn chunks(view: &View, region: &Region) -> Result<u64, ReadError> {
    let Some(tree) = view.tree() else {
        let count =
            |leaf: Result<u64, _>| Ok(view.leaf(&region.name, leaf?)?.iter().flatten().count() as u64);
        return view.leaves(&region.name, 0).map(count).sum();
    };
    let summaries = summaries(view, tree, std::slice::from_ref(region))?;
    Ok(summaries.into_iter().flatten().map(|summary| summary.chunks).sum())
}

/// The summaries of some of a view's regions.
fn summaries(view: &View, tree: &Tree, regions: &[Region]) -> Result<Vec<Option<Summary>>, ReadError> {
    let shelf = &view.catalog.pack_store.indexes.deltas;
    // Reading a base must not displace what the next delta of its generation needs.
    let is_cached = !view.overlay.regions.is_empty();
    let last = is_cached.then(|| shelf.take(&view.base.id)).flatten();
    let mut known = last.map_or_else(LastDelta::default, |last| still_valid(last, view));
    let summarise = |region: &Region| {
        let of_base = view.base.manifest.regions.iter().find(|other| other.name == region.name);
        let count = chunk_count(region.bytes);
        let cut_at =
            if of_base.is_some_and(|base| chunk_count(base.bytes) > count) { count } else { u64::MAX };
        let known = known.summaries.entry(region.name.clone()).or_default();
        let mut walk = Walk { view, tree, region: &region.name, cut_at, known };
        walk.summary(REGION_LEVEL, 0, tree.child(&region.name, REGION_LEVEL, 0)?)
    };
    let summaries = regions.iter().map(summarise).collect();
    if is_cached {
        (known.regions, known.overlay) = (view.regions.clone(), view.overlay.clone());
        shelf.put(view.base.id, known, entries(&view.overlay));
    }
    summaries
}

/// Forgets the summaries of the nodes in which a view differs from the delta for which they were computed.
fn still_valid(mut last: LastDelta, view: &View) -> LastDelta {
    let LastDelta { regions, overlay, summaries } = &mut last;
    summaries.retain(|name, _| regions.iter().any(|old| old.name == *name && view.regions.contains(old)));
    for (name, known) in summaries {
        let old = overlay.regions.get(name).map_or(&[][..], |chunks| chunks.within(0..u64::MAX));
        for position in differing_entries(old, view.changed(name, 0..u64::MAX)) {
            (0..=REGION_LEVEL).for_each(|level| _ = known.remove(&(level, position / span(level))));
        }
    }
    last
}

struct Walk<'a> {
    view: &'a View,
    tree: &'a Tree,
    region: &'a RegionName,
    /// The position from which the base's chunks are cut off.
    cut_at: u64,
    known: &'a mut Summaries,
}

impl Walk<'_> {
    /// The summary of the node with this level and number, given the base's node there.
    fn summary(&mut self, level: u8, number: u64, base: Option<Child>) -> Result<Option<Summary>, ReadError> {
        let positions = number * span(level)..(number + 1) * span(level);
        if positions.start >= self.cut_at {
            return Ok(None);
        }
        let is_whole = base.is_none() || positions.end <= self.cut_at;
        if is_whole && self.view.changed(self.region, positions).is_empty() {
            return Ok(base.map(|child| child.summary));
        }
        if let Some(known) = self.known.get(&(level, number)) {
            return Ok(*known);
        }
        let summary = if level == 0 {
            let ids = (0..).zip(self.view.leaf(self.region, number)?);
            Summary::of_leaf(ids.filter_map(|(slot, id)| Some((slot, id?))))
        } else {
            let node = base.map(|child| self.tree.node(&child.node, level)).transpose()?;
            let mut slots = Vec::new();
            for slot in 0..WIDTH as u8 {
                let child = node.as_ref().and_then(|node| node.child(slot));
                let summary = self.summary(level - 1, number * WIDTH + u64::from(slot), child)?;
                slots.extend(summary.map(|summary| (slot, summary)));
            }
            Summary::of(level, slots.into_iter())
        };
        self.known.insert((level, number), summary);
        Ok(summary)
    }
}
