//! Finds the positions at which two snapshots differ, without loading the subtrees that their bases share.

use std::collections::BTreeSet;
use std::ops::Range;

use sustain_proto::RegionName;

use super::tree::Tree;
use super::view::{View, positions_of};
use crate::error::ReadError;
use crate::format::index_diff::differing_entries;
use crate::format::node::{Child, REGION_LEVEL, WIDTH};

/// The positions of a region whose chunk ids differ, as ascending ranges. Under different keys, all data differs.
///
/// The search may stop once it has more than `limit` positions.
pub(crate) fn differing(
    [one, other]: [&View; 2],
    region: &RegionName,
    limit: u64,
) -> Result<Vec<Range<u64>>, ReadError> {
    let (mut ranges, mut count) = (Vec::<Range<u64>>::new(), 0);
    let mut compare = |leaf: u64| {
        let ids = one.leaf(region, leaf)?.into_iter().zip(other.leaf(region, leaf)?);
        for (position, _) in positions_of(leaf).zip(ids).filter(|(_, (one, other))| one != other) {
            count += 1;
            match ranges.last_mut() {
                Some(last) if last.end == position => last.end += 1,
                _ => ranges.push(position..position + 1),
            }
        }
        Ok::<_, ReadError>(count <= limit)
    };
    let views = [one, other];
    let changed = changed_leaves(views, region);
    let mut from = 0;
    loop {
        let next =
            changed.range(from..).next().copied().into_iter().chain(next_candidate(views, region, from)?);
        match next.min() {
            Some(leaf) if compare(leaf)? => from = leaf + 1,
            _ => return Ok(ranges),
        }
    }
}

/// The leaves in which the overlays may make a difference.
fn changed_leaves(views: [&View; 2], region: &RegionName) -> BTreeSet<u64> {
    let [one, other] = views.map(|view| view.changed(region, 0..u64::MAX));
    differing_entries(one, other).map(|position| position / WIDTH).collect()
}

/// The first leaf from `from` on in which the bases differ, or which only one of the views covers entirely.
fn next_candidate(
    [one, other]: [&View; 2],
    region: &RegionName,
    from: u64,
) -> Result<Option<u64>, ReadError> {
    let with_data = |from| {
        let next = [one.next_leaf(region, from)?, other.next_leaf(region, from)?];
        Ok::<_, ReadError>(next.into_iter().flatten().min())
    };
    let (counts, end) =
        ([one.count(region), other.count(region)], one.count(region).min(other.count(region)));
    let beyond = if counts[0] == counts[1] { None } else { with_data(from.max(end / WIDTH))? };
    let within = match (one.tree(), other.tree()) {
        _ if one.base.id == other.base.id => None,
        (Some(one), Some(other)) => {
            let roots = [one.child(region, REGION_LEVEL, 0)?, other.child(region, REGION_LEVEL, 0)?];
            next_differing([one, other], roots, (REGION_LEVEL, 0), from)?
        }
        _ => with_data(from)?,
    };
    Ok(within.filter(|leaf| leaf * WIDTH < end).into_iter().chain(beyond).min())
}

/// The first leaf from `from` on, below two nodes of the same level and number, in which two trees differ.
fn next_differing(
    trees: [&Tree; 2],
    children: [Option<Child>; 2],
    (level, number): (u8, u64),
    from: u64,
) -> Result<Option<u64>, ReadError> {
    let [one, other] = children.map(|child| child.map(|child| child.summary));
    if one == other || (number + 1) * WIDTH.pow(level.into()) <= from {
        return Ok(None);
    }
    if level == 0 {
        return Ok(Some(number));
    }
    let node = |side: usize| children[side].map(|child| trees[side].node(&child.node, level)).transpose();
    let nodes = [node(0)?, node(1)?];
    for slot in 0..WIDTH as u8 {
        let below = nodes.each_ref().map(|node| node.as_ref().and_then(|node| node.child(slot)));
        let found = next_differing(trees, below, (level - 1, number * WIDTH + u64::from(slot)), from)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}
