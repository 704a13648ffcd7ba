//! Logic: checks that catalogs reach every node quickly.

use super::{Checker, Observation};
use crate::replication::logic::Version;
use crate::sim::leadership::Side;
use crate::sim::world::World;

/// **Every reachable node knows a catalog within O(log n) rounds**: one hop of three messages per doubling of the
/// cluster, plus a margin, plus a few anti-entropy rounds if messages are lost.
#[derive(Default)]
pub(super) struct Convergence {
    /// For each published catalog: the deadline, its version and its publication time.
    due: Vec<(u64, Version, u64)>,
}

impl Convergence {
    fn within_ms(world: &World) -> u64 {
        let link = &world.net.link;
        let hops = u64::from(world.nodes.len().max(2).ilog2()) + 4;
        let compare_ms = if link.loss > 0.0 { 5 * 3_000 } else { 0 };
        hops * 3 * (link.delay_ms + link.jitter_ms + 2) + compare_ms
    }
}

impl Checker for Convergence {
    fn name(&self) -> &'static str {
        "convergence"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Published => {
                if let Some(catalog) = world.published(Side::Main) {
                    let until_ms = world.now_ms + Self::within_ms(world);
                    self.due.push((until_ms, catalog.version, world.now_ms));
                }
            }
            Observation::Handled(_) | Observation::Second => {
                while self.due.first().is_some_and(|(until_ms, ..)| *until_ms <= world.now_ms) {
                    let (_, version, since_ms) = self.due.remove(0);
                    // The bound does not apply shortly after a fault or during a partition.
                    if world.last_fault_ms + 30_000 < since_ms && world.net.is_connected() {
                        check_known(world, version, since_ms)?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

fn check_known(world: &World, version: Version, since_ms: u64) -> Result<(), String> {
    for (node, replicator) in
        world.nodes.iter().filter_map(|(node, state)| Some((node, state.replicator.as_ref()?)))
    {
        let known = replicator.catalog(&world.service_name).map(|catalog| catalog.version);
        if known < Some(version) {
            return Err(format!(
                "node {node} knows catalog {known:?}; {version:?} was published at {since_ms} ms"
            ));
        }
    }
    Ok(())
}
