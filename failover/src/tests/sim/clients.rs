//! Clients of the simulated cluster, their history, and the I/O of the branch logic.

use std::collections::{BTreeMap, BTreeSet};

use rand::seq::IndexedRandom;
use sustain_proto::wire::{BranchReport, Cursor, Lifecycle};
use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};

use super::cluster::{Cluster, Delivery, NODES, id};
use crate::Input;
use crate::branches::{Conditions, PeerAnswer};

/// Interval between writes.
const WRITE_MS: u64 = 150;

/// The clients' observations and the service's contents, independent of the machine's records.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The nodes that clients connect to.
    pub(crate) entries: Vec<usize>,
    /// For each acknowledged write, the node through which it went. Its index is its value.
    pub(crate) acknowledged: Vec<usize>,
    pub(crate) durable: BTreeSet<usize>,
    pub(crate) in_vm: [BTreeSet<usize>; NODES],
    pub(crate) in_snapshot: BTreeMap<SnapshotId, BTreeSet<usize>>,
}

pub(crate) fn index(node: NodeId) -> usize {
    (0..NODES).find(|index| id(*index) == node).unwrap()
}

impl Cluster {
    /// Runs for `duration_ms`, with clients that write through the nodes in `entries`.
    pub(crate) fn serve(&mut self, entries: &[usize], duration_ms: u64) {
        self.history.entries = entries.to_vec();
        for _ in 0..duration_ms.div_ceil(WRITE_MS) {
            if let Some(entry) = entries.choose(&mut self.random) {
                self.write(*entry);
            }
            self.run(WRITE_MS);
        }
    }

    fn write(&mut self, entry: usize) -> Option<()> {
        let machine = self.nodes[entry]
            .machine
            .as_ref()
            .filter(|machine| !machine.awaits_better_branch(self.now_ms))?;
        let primary =
            Some(index(machine.following()?.node)).filter(|primary| self.reaches(entry, *primary))?;
        let (_, _, seq) = self.nodes[primary].vm?;
        let machine = self.nodes[primary].machine.as_mut()?;
        if machine.serves() && machine.releases_output(self.now_ms) {
            machine.note_traffic(seq + 1);
            self.history.in_vm[primary].insert(self.history.acknowledged.len());
            self.history.acknowledged.push(entry);
        }
        Some(())
    }

    pub(crate) fn conditions(&self, node: usize) -> Conditions {
        let has_waiting_client = self.history.entries.contains(&node);
        Conditions {
            has_waiting_client,
            is_disqualified: self.nodes[node].knows_full,
            reluctance: self.nodes[node].reluctance,
            ..Conditions::default()
        }
    }

    pub(crate) fn answer(&self, node: usize, cursor: Cursor) -> Input {
        let view = self.machine(node).view(self.now_ms, cursor, self.readiness(node), Lifecycle::default());
        let answer = PeerAnswer::View(view.into());
        Input::Answer { from: id(node), answer }
    }

    pub(crate) fn decide(&mut self, node: usize, from: usize, report: BranchReport) {
        let attempt = report.attempt;
        let winner = self.nodes[node].machine.as_mut().unwrap().decide(self.now_ms, report);
        self.end_step(node);
        self.transmit(node, from, Delivery::Input(Input::Verdict { attempt, winner }));
    }

    pub(crate) fn renew(&mut self, node: usize, term: Term) {
        let Some((old, origin, seq)) = self.nodes[node].vm.filter(|vm| vm.0.run() == term.run()) else {
            return;
        };
        // A VM that is about to exit would otherwise survive in its new term.
        let parent = self.machine(node).state().reign().and_then(|leadership| leadership.parent);
        if parent.is_some_and(|parent| self.is_doomed(node, parent)) {
            return;
        }
        let has_snapshot = seq > origin.map_or(0, |origin| origin.seq);
        let origin = if has_snapshot { Some(TermOrigin { parent: old, seq }) } else { origin };
        self.nodes[node].vm = Some((term, origin, seq));
        self.input(node, Input::Renewed { term, origin });
        self.send(node, 1, Delivery::Snapshot(term));
    }

    pub(crate) fn pause(&mut self, node: usize) {
        let Some((term, _, seq)) = self.nodes[node].vm else { return };
        self.take_snapshot(node, term);
        self.input(node, Input::Paused(Some(seq + 1)));
    }
}
