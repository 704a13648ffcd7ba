//! Random faults for the simulated cluster.

use rand::Rng;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{SnapshotId, Term};

use super::cluster::{Cluster, NODES};
use crate::logic::*;

impl Cluster {
    /// So many faults, each with a pause of up to that many milliseconds after it. Nodes are killed
    /// and start again, the network is cut into so many parts and healed. In the end everything is up.
    pub(crate) fn suffer(&mut self, faults: usize, parts: u8, pause_ms_max: u64) {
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
            self.handle(node, Event::Exited { term });
        }
    }

    /// Has the newest snapshot end its VM on these nodes, and the VM of now too.
    pub(crate) fn doom(&mut self, nodes: impl IntoIterator<Item = usize>) -> SnapshotSummary {
        let server = self.only_server();
        let newest = *self.nodes[server].store.last().unwrap();
        self.doomed.insert(newest.id, nodes.into_iter().collect());
        let term = self.nodes[server].vm.as_ref().unwrap().0;
        self.power_off(server, term);
        newest
    }

    /// The service has not worked since so many snapshots. Returns the newest one's number.
    pub(crate) fn sicken(&mut self, snapshots: u64) -> u64 {
        let server = self.only_server();
        let newest = self.nodes[server].store.last().unwrap().seq;
        let sick = self.nodes[server].store.iter().filter(|summary| summary.seq + snapshots > newest);
        self.doomed.extend(sick.map(|summary| (summary.id, (0..NODES).collect())));
        let term = self.nodes[server].vm.as_ref().unwrap().0;
        self.handle(server, Event::Silent { term });
        newest
    }
}
