//! Logic: checks that honest nodes pass audits, whatever they move, drop or import, and that liars fail them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checker, Observation};
use crate::replication::audit::{LOOK_AGAIN_MS_MAX, LOOK_AGAIN_MS_MIN};
use crate::replication::logic::{Part, Replicator};
use crate::sim::NodeNumber;
use crate::sim::world::World;

/// **If an honest node lacks an acknowledged part during an audit, then by the recheck it has the part or no longer
/// acknowledges it**, unless it has lost the part and not yet reported that. A node that acknowledges parts that it
/// never had fails.
#[derive(Debug, Default)]
pub(super) struct Audits {
    /// The time at which an audit would first have found each part missing.
    lacked_ms: BTreeMap<(NodeNumber, NodeNumber, Part), u64>,
    /// Liars that would have failed.
    caught: BTreeSet<NodeNumber>,
}

impl Checker for Audits {
    fn name(&self) -> &'static str {
        "audits"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Second => {}
            Observation::Healed => return self.all_caught(world),
            _ => return Ok(()),
        }
        let now_ms = world.now_ms;
        self.lacked_ms.retain(|_, since_ms| *since_ms + LOOK_AGAIN_MS_MAX >= now_ms);
        for (primary, state) in &world.nodes {
            let Some(acknowledged) = state.replicator.as_ref().map(Replicator::claimed) else { continue };
            for id in acknowledged.nodes() {
                let Some((number, node)) =
                    world.numbers.get(&id).and_then(|it| world.nodes.get_key_value(it))
                else {
                    continue;
                };
                if node.replicator.is_none() || world.net.is_blocked(*primary, *number) {
                    continue;
                }
                let lists = acknowledged.lists_of(&id);
                let in_lists = lists.iter().flat_map(|list| list.parts());
                for (part, _) in acknowledged.named(&id).into_iter().chain(in_lists) {
                    // A node with corruption fails audits until it reports the loss, as it should.
                    if world.lost_unnoticed(*primary, &part.pack) > 0 {
                        continue;
                    }
                    if world.disks.get(*number).is_some_and(|disk| disk.is_synced(&part)) {
                        continue;
                    }
                    let key = (*primary, *number, part);
                    let since_ms = self.lacked_ms.get(&key).copied();
                    let fails = since_ms.is_some_and(|since_ms| since_ms + LOOK_AGAIN_MS_MIN <= now_ms);
                    if fails && node.is_liar {
                        self.caught.insert(*number);
                    } else if fails {
                        return Err(format!(
                            "node {number} would fail an audit by node {primary} for {part:?}"
                        ));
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
        missed.map_or(Ok(()), |(number, _)| {
            Err(format!("node {number} is a liar but would never fail an audit"))
        })
    }
}
