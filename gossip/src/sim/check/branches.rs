//! Logic: checks that a losing branch keeps its durable snapshots until it is merged, and is dropped afterwards.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{PackId, SnapshotId, Term};

use super::{Checker, Observation};
use crate::replication::logic::{Catalog, Entry, Pack, covers};
use crate::sim::leadership::Side;
use crate::sim::world::World;

/// The time allowed for dropping a merged branch, in the absence of faults.
const WITHIN_MS: u64 = 30_000;

/// The newest durable snapshot of a losing branch.
#[derive(Debug, Clone)]
struct Head {
    id: SnapshotId,
    /// A catalog that lists only this snapshot.
    catalog: Catalog,
    packs: Vec<Pack>,
    covered_ms: Option<u64>,
}

/// **A durable snapshot of a losing branch stays recoverable until the winning branch declares it merged. Some time
/// later, no node keeps the branch or the packs that only it lists.**
#[derive(Debug, Default)]
pub(super) struct Branches {
    heads: BTreeMap<Term, Head>,
    fault_ms: u64,
}

impl Checker for Branches {
    fn name(&self) -> &'static str {
        "lines"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Fault | Observation::Crashed(_) | Observation::Lost(_) | Observation::Started(_) => {
                self.fault_ms = world.now_ms;
            }
            Observation::Level(Side::Rival, _) => self.track_head(world),
            _ => {}
        }
        if matches!(
            observation,
            Observation::Dropped(_) | Observation::Lost(_) | Observation::Second | Observation::Healed
        ) {
            self.track_head(world);
            self.mark_covered(world);
            self.check_recoverable(world)?;
        }
        if matches!(observation, Observation::Second | Observation::Healed) {
            self.check_dropped(world)
        } else {
            Ok(())
        }
    }
}

impl Branches {
    /// Tracks the newest durable snapshot of a partitioned primary. Snapshots that it rebases or prunes itself are
    /// exempt.
    fn track_head(&mut self, world: &World) {
        let rival = world.rival.as_ref().filter(|rival| !rival.is_over);
        let (Some(rival), Some(catalog)) = (rival, world.published(Side::Rival)) else { return };
        let term = catalog.version.term;
        let is_durable = |entry: &&Entry| {
            let level = rival.levels.get(&entry.id).copied().flatten();
            entry.term == term && level >= Some(world.scenario.tolerance)
        };
        let Some(entry) = catalog.snapshots().filter(is_durable).max_by_key(|entry| entry.seq) else {
            self.heads.remove(&term);
            return;
        };
        if self.heads.get(&term).is_none_or(|head| head.id != entry.id) {
            let packs = world.needed_by(catalog, entry);
            let catalog = Catalog { entries: vec![entry.clone()], ..catalog.clone() };
            self.heads.insert(term, Head { id: entry.id, catalog, packs, covered_ms: None });
        }
    }

    /// Marks the heads that the winning branch descends from or has merged.
    fn mark_covered(&mut self, world: &World) {
        let now = [world.published(Side::Main), world.main.last.as_ref()];
        for head in self.heads.values_mut().filter(|head| head.covered_ms.is_none()) {
            let is_covered = now.iter().flatten().any(|main| covers(main, &head.catalog));
            head.covered_ms = is_covered.then_some(world.now_ms);
        }
    }

    fn check_recoverable(&self, world: &World) -> Result<(), String> {
        for head in self.heads.values().filter(|head| head.covered_ms.is_none()) {
            for pack in &head.packs {
                let holders = world.disks.holders(&pack.id);
                if holders.map_or(0, |holders| holders.losses(pack.needed(), &BTreeSet::new())) == 0 {
                    let (id, pack) = (head.id.short(), pack.id.short());
                    return Err(format!(
                        "pack {pack} of {id}, which was durable and is not merged, is unrecoverable"
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_dropped(&self, world: &World) -> Result<(), String> {
        let since_ms = |head: &Head| Some(head.covered_ms?.max(self.fault_ms) + WITHIN_MS);
        let due =
            self.heads.values().filter(|head| since_ms(head).is_some_and(|at_ms| at_ms <= world.now_ms));
        let Some(catalog) = world.published(Side::Main).filter(|_| world.net.is_connected()) else {
            return Ok(());
        };
        let retained: BTreeSet<PackId> =
            world.expand(catalog.packs()).into_iter().map(|pack| pack.id).collect();
        for head in due {
            let branch = head.catalog.line();
            for (number, node) in &world.nodes {
                let Some(replicator) = &node.replicator else { continue };
                if replicator.catalog_of_line(&branch).is_some() {
                    return Err(format!("node {number} still keeps the branch of {}", branch.term));
                }
                let unlisted = head.packs.iter().filter(|pack| !retained.contains(&pack.id));
                let holds =
                    |pack: &&Pack| world.disks.holders(&pack.id).is_some_and(|holders| holders.has(*number));
                if let Some(pack) = unlisted.clone().find(holds) {
                    return Err(format!(
                        "node {number} still holds pack {} of {}",
                        pack.id.short(),
                        branch.term
                    ));
                }
            }
        }
        Ok(())
    }
}
