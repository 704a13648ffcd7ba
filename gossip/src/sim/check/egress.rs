//! Logic: checks that the primary uploads new data about once.

use std::collections::BTreeMap;

use sustain_proto::PackId;

use super::{Checker, Observation};
use crate::sim::world::World;

/// A fixed allowance per pack: a small pack is uploaded in one piece, possibly twice.
const SLACK_BYTES: u64 = 64 << 10;
/// The fault-free time required before and after a pack's creation. Only uploads within this time count.
const CALM_MS: u64 = 20_000;

/// **The primary uploads at most 1.3 times the new data**, summed over the packs created in fault-free periods, for
/// any number of nodes and fragments.
#[derive(Default)]
pub(super) struct Egress {
    sent: BTreeMap<PackId, u64>,
    made_ms: BTreeMap<PackId, u64>,
    faults_ms: Vec<u64>,
    seen: usize,
}

impl Checker for Egress {
    fn name(&self) -> &'static str {
        "egress"
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Served(node, part, bytes) if *node == world.main.primary => {
                // Later uploads serve nodes that have joined or moved since.
                let made_ms = self.made_ms.get(&part.pack).copied().unwrap_or(world.now_ms);
                if world.now_ms < made_ms + CALM_MS {
                    *self.sent.entry(part.pack).or_default() += bytes;
                }
            }
            Observation::Fault | Observation::Crashed(_) => self.faults_ms.push(world.now_ms),
            Observation::Published => {
                let new = world.main.service.made.iter().skip(self.seen);
                self.made_ms.extend(new.map(|(pack, _)| (*pack, world.now_ms)));
                self.seen = world.main.service.made.len();
            }
            Observation::Ended => return self.check_total(world),
            _ => {}
        }
        Ok(())
    }
}

impl Egress {
    fn check_total(&self, world: &World) -> Result<(), String> {
        if world.net.link.loss > 0.0 || world.net.link.broken > 0.0 {
            return Ok(());
        }
        let is_calm = |made_ms: u64| {
            made_ms + CALM_MS < world.now_ms
                && !self.faults_ms.iter().any(|at_ms| at_ms.abs_diff(made_ms) < CALM_MS)
        };
        let (mut sent, mut new) = (0, 0);
        for (pack, bytes) in &world.main.service.made {
            if self.made_ms.get(pack).is_some_and(|made_ms| is_calm(*made_ms)) {
                sent += self.sent.get(pack).copied().unwrap_or(0);
                new += bytes + SLACK_BYTES;
            }
        }
        if sent * 10 > new * 13 {
            return Err(format!("the primary uploaded {sent} bytes for {new} bytes of new packs"));
        }
        Ok(())
    }
}
