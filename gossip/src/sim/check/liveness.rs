//! Logic: when faults have ended, everything comes right.

use super::{Checker, Occasion};
use crate::sim::NodeNumber;
use crate::sim::leadership::Side;
use crate::sim::world::{Node, World};

/// **Some time after the last fault every node has synced all that it is to hold and nothing else, all know the same
/// catalog, and every snapshot is durable.**
pub(super) struct Liveness;

impl Checker for Liveness {
    fn name(&self) -> &'static str {
        "liveness"
    }

    fn look(&mut self, world: &World, occasion: &Occasion) -> Result<(), String> {
        if *occasion != Occasion::Healed {
            return Ok(());
        }
        let server = world.nodes.get(&world.main.server).and_then(|node| node.keeper.as_ref());
        let Some(server) = server else { return Err("no server runs".to_owned()) };
        let catalog = server.catalog(&world.service_name);
        for (number, node) in &world.nodes {
            let Some(keeper) = node.keeper.as_ref() else {
                return Err(format!("node {number} does not run"));
            };
            if keeper.catalog(&world.service_name) != catalog {
                let [theirs, ours] = [keeper, server].map(|keeper| {
                    let lines = keeper.catalogs(&world.service_name);
                    lines.map(|it| format!("{} {}", it.version.term, it.version.number)).collect::<Vec<_>>()
                });
                return Err(format!(
                    "node {number} knows {theirs:?}, the server (node {}) {ours:?}",
                    world.main.server
                ));
            }
            let lines = keeper.catalogs(&world.service_name).count();
            if lines != 1 {
                return Err(format!("node {number} keeps {lines} lines"));
            }
            let lacking = keeper.unfinished();
            // Where a cap leaves too little, servers may go on counting on what a node held before.
            let is_capped = world.is_capped(*number);
            let is_done = is_capped && keeper.claim().moving.is_none() && keeper.load().jobs == 0;
            if !lacking.is_empty() && !is_done {
                return Err(format!("node {number} has not finished: {lacking}"));
            }
        }
        world.sides().filter(|side| *side != Side::Rival).try_for_each(|side| survives(world, side))
    }
}

/// Whether each snapshot of a server survives what it should.
fn survives(world: &World, side: Side) -> Result<(), String> {
    let published = world.reign_of(side).zip(world.published(side));
    let Some((reign, catalog)) = published else { return Err(format!("{side:?} has published nothing")) };
    let others = world.nodes.len() - 1;
    let is_short = |(number, node): &(&NodeNumber, &Node)| node.is_liar || world.is_capped(**number);
    let short = world.nodes.iter().filter(is_short).count();
    for entry in &catalog.entries {
        let needed = catalog.needed_by(entry).values().map(|pack| pack.needed()).max().unwrap_or(1);
        let level = reign.levels.get(&entry.id).copied().flatten();
        // Neighbours count on the fragment of one who lies or has a cap, too, and hold no other one in its place.
        let tolerance = if needed == 1 { reign.tolerance } else { reign.tolerance.saturating_sub(short) };
        let wanted = tolerance.min((others - short).saturating_sub(needed));
        if level < Some(wanted) {
            let number = entry.added;
            return Err(format!(
                "number {number} of {side:?} survives {level:?} losses, {wanted} are wanted"
            ));
        }
    }
    Ok(())
}
