//! Logic: checks that membership changes move a bounded amount of data.

use std::collections::BTreeMap;

use sustain_proto::PackId;

use super::{Checker, Observation};
use crate::sim::world::World;

/// The age after which downloads of a pack count as moves rather than initial replication.
const OLD_MS: u64 = 30_000;
/// The mean fraction of the data that one membership change may move: the node's own share, and those of the nodes
/// that move because of it.
const SHARE_MAX: f64 = 0.6;

/// **Downloads of old packs are bounded by the number of membership changes**: at most 0.6 of the data for each, plus
/// half of the data once. Typical runs use a quarter of that or less.
#[derive(Default)]
pub(super) struct Cost {
    made_ms: BTreeMap<PackId, u64>,
    seen: usize,
    fetched: u64,
    allowed: f64,
    /// The sum of the retained data at each membership change.
    changed: f64,
}

impl Cost {
    /// The size of the retained data.
    fn data(world: &World) -> f64 {
        let named = world.main.service.entries().iter().flat_map(|entry| &entry.packs).copied();
        world.expand(named).iter().map(|pack| pack.bytes).sum::<u64>() as f64
    }
}

impl Checker for Cost {
    fn name(&self) -> &'static str {
        "cost"
    }

    fn moved_bytes(&self) -> Option<(u64, u64)> {
        Some((self.fetched, self.changed as u64))
    }

    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Published => {
                let new = world.main.service.made.iter().skip(self.seen);
                self.made_ms.extend(new.map(|(pack, _)| (*pack, world.now_ms)));
                self.seen = world.main.service.made.len();
            }
            Observation::Started(_) | Observation::Lost(_) => {
                self.allowed += Self::data(world) * SHARE_MAX;
                let is_back =
                    matches!(observation, Observation::Started(node) if world.disks.get(*node).is_some());
                self.changed += if is_back { 0.0 } else { Self::data(world) };
            }
            // After a partition, any node may have to catch up. Other faults cause one move or change of role.
            Observation::Fault => {
                let nodes = if world.net.island.is_empty() { 1 } else { world.nodes.len() };
                self.allowed += Self::data(world) * SHARE_MAX * nodes as f64;
            }
            Observation::Fetched(_, part, bytes) => {
                let is_old =
                    self.made_ms.get(&part.pack).is_some_and(|made_ms| made_ms + OLD_MS < world.now_ms);
                self.fetched += if is_old { *bytes } else { 0 };
                let slack = Self::data(world) / 2.0;
                if is_old && self.fetched as f64 > self.allowed + slack {
                    let (fetched, allowed) = (self.fetched, self.allowed);
                    return Err(format!("{fetched} bytes of old packs were downloaded (limit {allowed:.0})"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
