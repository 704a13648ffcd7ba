//! Logic: checks that snapshots survive as many losses as the primary reports.

use std::collections::BTreeSet;

use sustain_proto::SnapshotId;

use super::{Checker, Observation};
use crate::sim::NodeNumber;
use crate::sim::leadership::Side;
use crate::sim::world::World;

/// **A snapshot that the primary reports to survive f losses can be rebuilt after losing the primary and any f other
/// nodes.** The check uses the synced data on the disks and the worst-case choice of nodes. Crashed nodes keep their
/// disks. Liars, and lost nodes that the primary cannot know about yet, count among the f. For a partitioned primary
/// that has been replaced, nodes maintain only the tolerance, not the higher level that it last saw.
pub(super) struct Durability;

impl Checker for Durability {
    fn name(&self) -> &'static str {
        "durability"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Level(side, id) => check(world, *side, |other| other == *id),
            Observation::Dropped(_) | Observation::Lost(_) | Observation::Healed => {
                world.sides().try_for_each(|side| check(world, side, |_| true))
            }
            _ => Ok(()),
        }
    }
}

fn check(world: &World, side: Side, concerns: impl Fn(SnapshotId) -> bool) -> Result<(), String> {
    let Some(leadership) = world.leadership_of(side) else { return Ok(()) };
    let Some(catalog) = world.published(side) else { return Ok(()) };
    // Once the partition heals, the rival's snapshots may be merged and dropped.
    if side == Side::Rival && leadership.is_over {
        return Ok(());
    }
    let liars = world.nodes.values().filter(|node| node.is_liar).count();
    // Losses that the primary has not been told about.
    let known_dead = world.nodes.get(&leadership.primary).map(|node| &node.considered_dead);
    let unknown = world
        .lost_ms
        .keys()
        .filter(|node| known_dead.is_some_and(|known_dead| !known_dead.contains(*node)))
        .count();
    let except: BTreeSet<NodeNumber> = BTreeSet::from([leadership.primary]);
    for entry in catalog.entries.iter().filter(|entry| concerns(entry.id)) {
        let Some(Some(reported)) = leadership.levels.get(&entry.id).copied() else { continue };
        let level = if side == Side::Rival { reported.min(leadership.tolerance) } else { reported };
        let Some(losses) = level.checked_sub(liars + unknown) else { continue };
        for pack in world.needed_by(catalog, entry) {
            let fatal_losses =
                world.disks.holders(&pack.id).map_or(0, |holders| holders.losses(pack.needed(), &except));
            let unnoticed = world.lost_unnoticed(leadership.primary, &pack.id);
            let Some(losses) = losses.checked_sub(unnoticed) else { continue };
            if fatal_losses <= losses {
                return Err(format!(
                    "entry {} of node {} is reported to survive {level} losses \
                     ({liars} liars, {unknown} lost unnoticed); {fatal_losses} more destroy pack {}",
                    entry.added,
                    leadership.primary,
                    pack.id.short(),
                ));
            }
        }
    }
    Ok(())
}
