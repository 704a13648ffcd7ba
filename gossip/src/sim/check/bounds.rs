//! Logic: checks that nothing grows without bound.

use super::{Checker, Observation};
use crate::limits;
use crate::sim::world::World;

/// **Every table of a replicator stays within its limit**, and a node's disk holds no more than its share plus the
/// parts that it is about to drop.
pub(super) struct Bounds;

impl Checker for Bounds {
    fn name(&self) -> &'static str {
        "bounds"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        let Observation::Handled(number) = observation else { return Ok(()) };
        let node = world.nodes.get(number);
        let Some(replicator) = node.and_then(|node| node.replicator.as_ref()) else { return Ok(()) };
        let load = replicator.load();
        let on_disk = world.disks.get(*number).map_or(0, |disk| disk.len());
        let rival = world.rival.as_ref().map_or(0, |rival| rival.service.made.len());
        let others: usize = world.others.iter().map(|other| other.service.made.len()).sum();
        let made = world.main.service.made.len() + rival + others;
        let bounds = [
            ("requests", load.requests, limits::REQUESTS_MAX),
            ("uploads", load.serving, limits::SERVED_MAX),
            ("waiters", load.waiting, limits::WAITED_PARTS_MAX * limits::WAITERS_MAX),
            ("claims", load.claims, limits::CLAIMS_MAX),
            ("claims to relay", load.pending, limits::CLAIMS_PASSED_MAX),
            ("reports", load.reports, world.numbers.len() * limits::LINES_MAX),
            // Per pack: two fragments during a move, the complete pack, and rebuild inputs. Late data for an
            // abandoned request may leave a few more files.
            ("files", on_disk, load.parts + load.parts / 4 + 16),
            ("parts", load.parts, 8 + 5 * made),
            ("branches", load.lines, limits::LINES_MAX),
            ("offers", load.offers, limits::LINES_TOLD_MAX),
            ("drafts", load.drafts, limits::DRAFTS_MAX),
        ];
        match bounds.iter().find(|(_, count, limit)| count > limit) {
            Some((what, count, limit)) => Err(format!("node {number} has {count} {what} (limit {limit})")),
            None => Ok(()),
        }
    }
}
