//! Logic: checks that every neighbourhood can rebuild the data again soon after a loss.

use std::collections::BTreeSet;

use sustain_mesh::placement::overlay::{Members, Overlay};

use super::{Checker, Observation};
use crate::replication::logic::{Catalog, Pack, Which};
use crate::sim::NodeNumber;
use crate::sim::scenario::Scenario;
use crate::sim::world::{Node, World};

/// The time allowed for deciding and completing several successive moves, including their delays.
const MOVES_MS: u64 = 25_000;
/// Entries newer than this may still be replicating.
const NEW_MS: u64 = 25_000;

/// **Some time after the last fault, every closed neighbourhood has synced at least k + f distinct fragments.** The
/// time allowed covers failure detection, the hold-off, moves and transfers.
pub(super) struct Coverage {
    within_ms: u64,
    since_ms: u64,
    published: Vec<(u64, u64)>,
    ticks: u64,
}

impl Coverage {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let within_ms = scenario.detection_ms.1 + scenario.hold_off_ms + MOVES_MS;
        Self { within_ms, since_ms: 0, published: Vec::new(), ticks: 0 }
    }

    /// The highest catalog number published at least [`NEW_MS`] ago.
    fn old_number(&self, now_ms: u64) -> u64 {
        let old = self.published.iter().rev().find(|(_, at_ms)| at_ms + NEW_MS <= now_ms);
        old.map_or(0, |(number, _)| *number)
    }
}

impl Checker for Coverage {
    fn name(&self) -> &'static str {
        "coverage"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Fault | Observation::Crashed(_) | Observation::Lost(_) => {
                self.since_ms = world.now_ms
            }
            Observation::Published => {
                let replicator =
                    world.nodes.get(&world.main.primary).and_then(|node| node.replicator.as_ref());
                let number = replicator.and_then(|replicator| replicator.catalog(&world.service_name));
                self.published.extend(number.map(|catalog| (catalog.version.number, world.now_ms)));
            }
            Observation::Second => {
                self.ticks += 1;
                let is_due = self.since_ms + self.within_ms <= world.now_ms && world.net.is_connected();
                let is_turn = self.ticks.is_multiple_of(1 + world.nodes.len() as u64 / 50);
                if is_due && is_turn && world.nodes.values().all(|node| node.replicator.is_some()) {
                    return check_coverage(world, self.old_number(world.now_ms));
                }
            }
            Observation::Healed => return check_coverage(world, u64::MAX),
            _ => {}
        }
        Ok(())
    }
}

/// Checks every neighbourhood for all packs added up to `number`.
fn check_coverage(world: &World, number: u64) -> Result<(), String> {
    let primary = world.nodes.get(&world.main.primary).and_then(|node| node.replicator.as_ref());
    let Some(catalog) = primary.and_then(|replicator| replicator.catalog(&world.service_name)) else {
        return Ok(());
    };
    let packs: Vec<_> =
        world.expand(catalog.packs()).into_iter().filter(|pack| pack.added <= number).collect();
    let needed = packs.iter().map(|pack| pack.needed()).max().unwrap_or(1);
    if needed <= 1 {
        return Ok(());
    }
    let members: Members = world.nodes.values().map(|node| (node.id, node.label.clone())).collect();
    let overlay = Overlay::new(&members, world.scenario.degree);
    let held: std::collections::BTreeMap<_, _> = world
        .nodes
        .iter()
        .map(|(number, node)| (node.id, fragment_of(world, catalog, &packs, *number, node)))
        .collect();
    // Liars and capped nodes do not hold the fragments that others count on.
    let is_short = |(number, node): &(&NodeNumber, &Node)| node.is_liar || world.is_capped(**number);
    let short: BTreeSet<_> = world.nodes.iter().filter(is_short).map(|(_, node)| node.id).collect();
    for (number, node) in &world.nodes {
        let closed: Vec<_> = overlay.closed(node.id).collect();
        let distinct: BTreeSet<u8> =
            closed.iter().filter_map(|node| held.get(node).copied().flatten()).collect();
        let lacking = closed.iter().filter(|node| short.contains(*node)).count();
        let wanted = (needed + world.scenario.tolerance).min(closed.len());
        if distinct.len() + lacking < wanted {
            let neighbours: Vec<_> = closed.iter().filter_map(|id| world.numbers.get(id)).collect();
            return Err(format!(
                "the neighbourhood of node {number} has {} of {wanted} fragments; its nodes are {neighbours:?}",
                distinct.len()
            ));
        }
    }
    Ok(())
}

/// The index of the fragment that a node can supply for all `packs` from synced data.
fn fragment_of(
    world: &World,
    catalog: &Catalog,
    packs: &[Pack],
    number: NodeNumber,
    node: &Node,
) -> Option<u8> {
    let index = node.replicator.as_ref()?.claim().index?;
    if number == world.main.primary || catalog.warm.contains(&node.id) && node.replicator.is_none() {
        return Some(index);
    }
    let disk = world.disks.get(number)?;
    let has = |pack: &Pack| {
        let share = pack.share(index);
        disk.is_synced(&share) || (share.which != Which::Whole && disk.is_synced(&pack.whole()))
    };
    packs.iter().all(has).then_some(index)
}
