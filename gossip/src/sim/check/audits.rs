//! Logic: honest nodes pass audits, whatever they move, drop and import meanwhile, and liars don't.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checker, Occasion};
use crate::replication::audit::{LOOK_AGAIN_MS_MAX, LOOK_AGAIN_MS_MIN};
use crate::replication::logic::{Part, Replicator};
use crate::sim::NodeNumber;
use crate::sim::world::World;

/// **Whatever a server asks an honest node for, at any moment: if that is not there, it is there when it is looked at
/// again, or the node does not say any more that it has it, unless it has lost it and has not said so yet. Who claims
/// what it never had does.**
#[derive(Debug, Default)]
pub(super) struct Audits {
    /// When a server would have found that a node lacks a part.
    lacked_ms: BTreeMap<(NodeNumber, NodeNumber, Part), u64>,
    /// Liars that would have failed.
    caught: BTreeSet<NodeNumber>,
}

impl Checker for Audits {
    fn name(&self) -> &'static str {
        "audits"
    }

    fn look(&mut self, world: &World, occasion: &Occasion) -> Result<(), String> {
        match occasion {
            Occasion::Second => {}
            Occasion::Healed => return self.all_caught(world),
            _ => return Ok(()),
        }
        let now_ms = world.now_ms;
        self.lacked_ms.retain(|_, since_ms| *since_ms + LOOK_AGAIN_MS_MAX >= now_ms);
        for (server, keeper) in &world.nodes {
            let Some(said) = keeper.keeper.as_ref().map(Replicator::said) else { continue };
            for id in said.nodes() {
                let Some((number, node)) =
                    world.numbers.get(&id).and_then(|it| world.nodes.get_key_value(it))
                else {
                    continue;
                };
                if node.keeper.is_none() || world.net.is_cut(*server, *number) {
                    continue;
                }
                for part in said.parts(&id).into_keys() {
                    // Whose disk rots fails until it has found that and said so: that is what audits are for.
                    if world.lost_unnoticed(*server, &part.pack) > 0 {
                        continue;
                    }
                    if world.disks.get(*number).is_some_and(|disk| disk.is_synced(&part)) {
                        continue;
                    }
                    let key = (*server, *number, part);
                    let since_ms = self.lacked_ms.get(&key).copied();
                    let fails = since_ms.is_some_and(|since_ms| since_ms + LOOK_AGAIN_MS_MIN <= now_ms);
                    if fails && node.is_liar {
                        self.caught.insert(*number);
                    } else if fails {
                        return Err(format!("node {number} would fail at node {server} with {part:?}"));
                    }
                    self.lacked_ms.entry(key).or_insert(now_ms);
                }
            }
        }
        Ok(())
    }
}

impl Audits {
    fn all_caught(&self, world: &World) -> Result<(), String> {
        let missed = world.nodes.iter().find(|(number, node)| node.is_liar && !self.caught.contains(*number));
        missed.map_or(Ok(()), |(number, _)| Err(format!("node {number} has nothing and would never fail")))
    }
}
