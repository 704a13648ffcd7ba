//! Logic: checks that the cluster converges after the faults end.

use super::{Checker, Observation};
use crate::sim::NodeNumber;
use crate::sim::leadership::Side;
use crate::sim::world::{Node, World};

/// **Some time after the last fault, every node has synced exactly its share, all nodes know the same catalog, and
/// every snapshot is durable.**
pub(super) struct Liveness;

impl Checker for Liveness {
    fn name(&self) -> &'static str {
        "liveness"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        if *observation != Observation::Healed {
            return Ok(());
        }
        let primary = world.nodes.get(&world.main.primary).and_then(|node| node.replicator.as_ref());
        let Some(primary) = primary else { return Err("no primary is running".to_owned()) };
        let catalog = primary.catalog(&world.service_name);
        for (number, node) in &world.nodes {
            let Some(replicator) = node.replicator.as_ref() else {
                return Err(format!("node {number} is not running"));
            };
            if replicator.catalog(&world.service_name) != catalog {
                let [theirs, ours] = [replicator, primary].map(|replicator| {
                    let branches = replicator.catalogs(&world.service_name);
                    branches
                        .map(|it| format!("{} {}", it.version.term, it.version.number))
                        .collect::<Vec<_>>()
                });
                return Err(format!(
                    "node {number} knows {theirs:?}, the primary (node {}) {ours:?}",
                    world.main.primary
                ));
            }
            let branches = replicator.catalogs(&world.service_name).count();
            if branches != 1 {
                return Err(format!("node {number} keeps {branches} branches"));
            }
            let lacking = replicator.unfinished();
            // If a storage limit excludes too much, primaries may keep relying on the node's old parts.
            let is_capped = world.is_capped(*number);
            let is_done = is_capped && replicator.claim().moving.is_none() && replicator.load().jobs == 0;
            if !lacking.is_empty() && !is_done {
                return Err(format!("node {number} has not finished: {lacking}"));
            }
        }
        world.sides().filter(|side| *side != Side::Rival).try_for_each(|side| check_levels(world, side))
    }
}

/// Checks that each snapshot of a primary survives the required losses.
fn check_levels(world: &World, side: Side) -> Result<(), String> {
    let published = world.leadership_of(side).zip(world.published(side));
    let Some((leadership, catalog)) = published else {
        return Err(format!("{side:?} has published nothing"));
    };
    let others = world.nodes.len() - 1;
    let is_short = |(number, node): &(&NodeNumber, &Node)| node.is_liar || world.is_capped(**number);
    let short = world.nodes.iter().filter(is_short).count();
    for entry in &catalog.entries {
        let needed = world.needed_by(catalog, entry).iter().map(|pack| pack.needed()).max().unwrap_or(1);
        let level = leadership.levels.get(&entry.id).copied().flatten();
        // Neighbours count the fragments of liars and capped nodes, and hold no others in their place.
        let tolerance =
            if needed == 1 { leadership.tolerance } else { leadership.tolerance.saturating_sub(short) };
        let wanted = tolerance.min((others - short).saturating_sub(needed));
        if level < Some(wanted) {
            let number = entry.added;
            return Err(format!("entry {number} of {side:?} survives {level:?} losses instead of {wanted}"));
        }
    }
    Ok(())
}
