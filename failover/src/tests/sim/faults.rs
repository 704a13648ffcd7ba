//! Random faults for the simulated cluster.

use rand::RngExt;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{SnapshotId, Term};

use super::cluster::{Cluster, NODES};
use crate::*;

impl Cluster {
    /// Injects `faults` faults, each followed by a pause of up to `pause_ms_max`: kills, restarts, partitions into up
    /// to `parts` sides, and healing. Afterwards all nodes are up and connected.
    pub(crate) fn inject_faults(&mut self, faults: usize, parts: u8, pause_ms_max: u64) {
        // With a client waiting at every node, minorities take over too.
        self.history.entries = (0..NODES).collect();
        for _ in 0..faults {
            let node = self.random.random_range(0..NODES);
            match self.random.random_range(0..4) {
                0 => self.kill(node),
                1 if self.nodes[node].machine.is_none() => self.start(node),
                2 => {
                    let mut side = [0; NODES];
                    side.fill_with(|| self.random.random_range(0..parts));
                    self.partition(side);
                }
                _ => self.partition([0; NODES]),
            }
            let pause_ms = self.random.random_range(100..pause_ms_max);
            self.run(pause_ms);
        }
        self.loss = 0.0;
        self.partition([0; NODES]);
        for node in 0..NODES {
            if self.nodes[node].machine.is_none() {
                self.start(node);
            }
        }
    }

    pub(crate) fn is_doomed(&self, node: usize, snapshot: SnapshotId) -> bool {
        self.doomed.get(&snapshot).is_some_and(|nodes| nodes.contains(&node))
    }

    pub(crate) fn power_off(&mut self, node: usize, term: Term) {
        if self.nodes[node].vm.take_if(|vm| vm.0 == term).is_some() {
            self.input(node, Input::Exited { term });
        }
    }

    /// Makes the newest snapshot's VM exit on these nodes, and stops the running VM.
    pub(crate) fn doom(&mut self, nodes: impl IntoIterator<Item = usize>) -> SnapshotSummary {
        let primary = self.only_primary();
        let newest = *self.nodes[primary].store.last().unwrap();
        self.doomed.insert(newest.id, nodes.into_iter().collect());
        let term = self.nodes[primary].vm.as_ref().unwrap().0;
        self.power_off(primary, term);
        newest
    }

    /// Makes the service unhealthy in its last `snapshots` snapshots. Returns the number of the newest.
    pub(crate) fn make_unhealthy(&mut self, snapshots: u64) -> u64 {
        let primary = self.only_primary();
        let newest = self.nodes[primary].store.last().unwrap().seq;
        let unhealthy = self.nodes[primary].store.iter().filter(|summary| summary.seq + snapshots > newest);
        self.doomed.extend(unhealthy.map(|summary| (summary.id, (0..NODES).collect())));
        let term = self.nodes[primary].vm.as_ref().unwrap().0;
        self.input(primary, Input::Silent { term });
        newest
    }
}
