//! Logic: checks for false failure detections.

use std::collections::BTreeMap;

use super::{Checker, Observation};
use crate::sim::NodeNumber;
use crate::sim::world::World;

/// The highest message loss rate for which the invariant holds.
const LOSS_MAX: f64 = 0.05;
/// How long both nodes must have been undisturbed, since earlier suspicions may still be propagating.
const CALM_MS: u64 = 20_000;

/// **With at most 5 % message loss, no node declares a running node dead that others can reach**, even if the direct
/// link fails. A grace period follows a partition, and a pause or restart of either node.
#[derive(Default)]
pub(super) struct Alarms {
    disturbed_ms: BTreeMap<NodeNumber, u64>,
}

impl Checker for Alarms {
    fn name(&self) -> &'static str {
        "alarms"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        let now_ms = world.now_ms;
        match observation {
            Observation::Crashed(node) | Observation::Started(node) | Observation::Lost(node) => {
                self.disturbed_ms.insert(*node, now_ms);
            }
            Observation::Stalled(node, until_ms) => {
                self.disturbed_ms.insert(*node, *until_ms);
            }
            Observation::Liveness(observer, subject, false) => {
                let is_calm = |node| {
                    let up = world.nodes.get(node).is_some_and(|node| node.replicator.is_some());
                    up && self.disturbed_ms.get(node).is_none_or(|at_ms| at_ms + CALM_MS < now_ms)
                };
                let is_partitioned = !world.net.island.is_empty()
                    || world.partition_ms.is_some_and(|at_ms| at_ms + 60_000 > now_ms);
                if is_calm(observer) && is_calm(subject) && !is_partitioned && world.net.link.loss <= LOSS_MAX
                {
                    return Err(format!("node {observer} wrongly considers node {subject} dead"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
