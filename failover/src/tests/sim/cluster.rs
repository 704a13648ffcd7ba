//! A seeded simulation of a cluster in virtual time: delayed and lost messages, kills and restarts, partitions, and
//! VMs that take snapshots.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_proto::wire::{Ballot, BranchReport, Cursor, RunRecord, SnapshotSummary};
use sustain_proto::{NodeId, ServiceName, SnapshotId, Term, TermOrigin};

use super::clients::History;
use super::logs::{LogDelivery, Logs};
use super::merges::World;
use crate::branches::BranchSettings;
use crate::*;

pub(crate) const NODES: usize = 5;

/// The usual and the maximum time that probes take to detect a change of reachability.
const FOUND_MS: u64 = 500;
const NOTICED_MS: u64 = 2 * FOUND_MS;

pub(crate) enum Delivery {
    Log(LogDelivery),
    Poll { from: usize, round: u64, lost: Option<Term>, cursor: Cursor },
    Ballot { from: usize, round: u64, ballot: Ballot, view: Input },
    Input(Input),
    AskView { from: usize, cursor: Cursor },
    Report { from: usize, report: BranchReport },
    Renew(Term),
    Pause,
    Claim { from: usize, term: Term, origin: Option<TermOrigin> },
    Snapshot(Term),
    PowerOff(Term),
    Replicate,
    Joined { term: Term, head: Head, since_ms: u64 },
}

#[derive(Default)]
pub(crate) struct Node {
    pub(crate) machine: Option<Machine>,
    /// Survives a kill, like a disk.
    pub(crate) store: Vec<SnapshotSummary>,
    pub(crate) vm: Option<(Term, Option<TermOrigin>, u64)>,
    /// Messages for an earlier incarnation are dropped.
    incarnation: u64,
    /// The run records on its disk.
    pub(crate) runs: Vec<RunRecord>,
    frozen_until_ms: u64,
    /// It can send, but receives nothing.
    pub(crate) is_deaf: bool,
    /// It stores no snapshots of other nodes.
    pub(crate) is_full: bool,
    /// It has detected that through a failed takeover.
    pub(crate) knows_full: bool,
    pub(crate) reluctance: crate::Reluctance,
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    queue: BTreeMap<(u64, u64), (usize, u64, Delivery)>,
    sent: u64,
    pub(crate) now_ms: u64,
    pub(crate) random: StdRng,
    pub(crate) loss: f64,
    pub(crate) side: [u8; NODES],
    pub(crate) boots: usize,
    pub(crate) durable_seq: u64,
    pub(crate) restored: Vec<(Term, u64)>,
    /// Snapshots whose VM exits soon after a restore, and the nodes on which it does.
    pub(crate) doomed: BTreeMap<SnapshotId, BTreeSet<usize>>,
    /// Those snapshots cannot even be restored.
    pub(crate) is_corrupt: bool,
    pub(crate) passed_over: Vec<(SnapshotId, u64)>,
    /// The service must never have two primaries, which is checked at every event.
    quorum: bool,
    /// The setting of nodes that start from now on.
    pub(crate) minority_needs_operator: bool,
    /// The service's contents, if it has a merge helper.
    pub(crate) world: Option<World>,
    /// The number of members; the other nodes never start.
    pub(crate) size: usize,
    pub(crate) history: History,
    pub(crate) logs: Logs,
    /// A countdown of arbitration messages, and the node to kill when it ends.
    pub(crate) crash: Option<(usize, usize)>,
}

pub(crate) fn id(node: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(node).unwrap() + 1; 32])
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        Self::of_size(seed, NODES)
    }

    pub(crate) fn of_size(seed: u64, size: usize) -> Self {
        Self::with(seed, None, false, size)
    }

    /// A cluster whose service has a merge helper.
    pub(crate) fn merging(seed: u64) -> Self {
        Self::with(seed, Some(World::default()), false, NODES)
    }

    /// Like [`Self::merging`], with a real store on each node.
    pub(crate) fn storing(seed: u64) -> Self {
        Self::with(seed, Some(World::storing()), false, NODES)
    }

    /// A cluster whose service must never have two primaries.
    pub(crate) fn with_quorum(seed: u64) -> Self {
        Self::with(seed, None, true, NODES)
    }

    fn with(seed: u64, world: Option<World>, quorum: bool, size: usize) -> Self {
        let mut cluster = Self {
            nodes: (0..NODES).map(|_| Node::default()).collect(),
            queue: BTreeMap::new(),
            sent: 0,
            now_ms: 0,
            random: StdRng::seed_from_u64(seed),
            loss: 0.0,
            side: [0; NODES],
            boots: 0,
            durable_seq: 0,
            restored: Vec::new(),
            doomed: BTreeMap::new(),
            is_corrupt: false,
            passed_over: Vec::new(),
            quorum,
            minority_needs_operator: false,
            world,
            size,
            history: History::default(),
            logs: Logs::default(),
            crash: None,
        };
        for node in 0..size {
            cluster.start(node);
        }
        cluster
    }

    pub(crate) fn start(&mut self, node: usize) {
        let timing = Timing::default();
        let config = MachineConfig {
            service: ServiceName::new("counter").unwrap(),
            node: id(node),
            peers: (0..self.size).filter(|other| *other != node).map(id).collect(),
            priority: 100 - u32::try_from(node).unwrap(),
            eligible: true,
            first: node == 0,
            changes: !self.logs.nodes[node].is_sync,
            quorum: self.quorum || self.logs.nodes[node].is_sync,
            timing: if self.quorum { timing.for_one_server(NOTICED_MS) } else { timing },
        };
        if let Some(stores) = self.world.as_mut().and_then(|world| world.stores.as_mut()) {
            stores.open(node);
        }
        let mut machine = Machine::new(config, Box::new(StaticPriority), self.now_ms);
        let settings = BranchSettings {
            has_helper: self.world.is_some(),
            sees_all_output: true,
            minority_needs_operator: self.minority_needs_operator,
            incarnation: self.nodes[node].incarnation,
        };
        machine.track_branches(settings, self.nodes[node].runs.clone());
        if self.logs.nodes[node].is_sync {
            machine.sync_mode().enter();
        }
        let known = Input::Known(self.nodes[node].store.clone());
        machine.input(self.now_ms, known, &mut self.random);
        assert!(machine.take_effects().is_empty());
        self.nodes[node].machine = Some(machine);
        self.nodes[node].incarnation += 1;
        self.send(node, 1, Delivery::Input(Input::Tick));
        if self.world.is_some() {
            self.send(node, 100, Delivery::Replicate);
        }
        self.report_reachability();
    }

    pub(crate) fn kill(&mut self, node: usize) {
        if let Some(machine) = self.nodes[node].machine.take() {
            self.nodes[node].runs = machine.runs();
        }
        self.nodes[node].vm = None;
        self.logs.nodes[node].kill();
        self.nodes[node].incarnation += 1;
        if let Some(world) = &mut self.world {
            world.kill(node);
        }
        self.report_reachability();
    }

    pub(crate) fn partition(&mut self, side: [u8; NODES]) {
        self.side = side;
        self.report_reachability();
    }

    /// Stops a node's service, while its peers still find the node reachable.
    pub(crate) fn stall(&mut self, node: usize, duration_ms: u64) {
        self.nodes[node].frozen_until_ms = self.now_ms + duration_ms;
    }

    pub(crate) fn freeze(&mut self, node: usize, duration_ms: u64) {
        self.stall(node, duration_ms);
        self.report_reachability();
    }

    /// Whether two nodes run and can exchange messages.
    pub(crate) fn reaches(&self, node: usize, other: usize) -> bool {
        let works = |one: &Node| {
            one.machine.is_some() && self.now_ms >= one.frozen_until_ms && (node == other || !one.is_deaf)
        };
        works(&self.nodes[node]) && works(&self.nodes[other]) && self.side[node] == self.side[other]
    }

    /// Schedules the probes' results.
    fn report_reachability(&mut self) {
        for node in 0..NODES {
            for other in (0..NODES).filter(|other| *other != node) {
                let reachable = self.reaches(node, other);
                self.send(node, FOUND_MS, Delivery::Input(Input::Peer { node: id(other), reachable }));
            }
        }
    }

    pub(crate) fn send(&mut self, to: usize, after_ms: u64, delivery: Delivery) {
        self.sent += 1;
        self.queue.insert((self.now_ms + after_ms, self.sent), (to, self.nodes[to].incarnation, delivery));
    }

    /// Sends over the network, with a delay and possible loss.
    pub(crate) fn transmit(&mut self, from: usize, to: usize, delivery: Delivery) {
        let delay_ms = self.random.random_range(1..20);
        if self.side[from] == self.side[to] && !self.nodes[to].is_deaf && !self.random.random_bool(self.loss)
        {
            self.send(to, delay_ms, delivery);
        }
    }

    pub(crate) fn run(&mut self, duration_ms: u64) {
        let until_ms = self.now_ms + duration_ms;
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > until_ms {
                break;
            }
            self.now_ms = entry.key().0;
            let (node, incarnation, delivery) = entry.remove();
            self.count_down_to_crash(&delivery);
            let frozen_ms = self.nodes[node].frozen_until_ms.saturating_sub(self.now_ms);
            if self.nodes[node].incarnation == incarnation && frozen_ms > 0 {
                self.send(node, frozen_ms, delivery);
            } else if self.nodes[node].incarnation == incarnation && self.nodes[node].machine.is_some() {
                self.deliver(node, delivery);
                assert!(!self.quorum || self.serving().len() < 2, "two serve at {} ms", self.now_ms);
            }
        }
        self.now_ms = until_ms;
    }

    fn count_down_to_crash(&mut self, delivery: &Delivery) {
        let counts = matches!(
            delivery,
            Delivery::Report { .. }
                | Delivery::Input(Input::Verdict { .. })
                | Delivery::Renew(_)
                | Delivery::Input(Input::Kept { .. })
        );
        match self.crash.take_if(|_| counts) {
            Some((0, node)) => self.kill(node),
            Some((left, node)) => self.crash = Some((left - 1, node)),
            None => {}
        }
    }

    fn deliver(&mut self, node: usize, delivery: Delivery) {
        match delivery {
            Delivery::Input(Input::Tick) => {
                self.send(node, 50, Delivery::Input(Input::Tick));
                self.input(node, Input::Tick);
                self.tick_log(node);
            }
            Delivery::Log(delivery) => self.deliver_log(node, delivery),
            Delivery::Input(input) => self.input(node, input),
            Delivery::AskView { from, cursor } => {
                self.transmit(node, from, Delivery::Input(self.answer(node, cursor)))
            }
            Delivery::Report { from, report } => self.decide(node, from, report),
            Delivery::Renew(term) => self.renew(node, term),
            Delivery::Pause => self.pause(node),
            Delivery::Ballot { from, round, ballot, view } => {
                self.input(node, view);
                self.input(node, Input::Ballot { from: id(from), round, ballot: Some(ballot) });
            }
            Delivery::Poll { from, round, lost, cursor } => {
                let (ballot, view) = (self.machine(node).ballot(self.now_ms), self.answer(node, cursor));
                self.transmit(node, from, Delivery::Ballot { from: node, round, ballot, view });
                self.input(node, Input::Polled { from: id(from), lost });
            }
            Delivery::Claim { from, term, origin } => {
                self.input(node, Input::Claimed { term, origin });
                let answer = match self.machine(node).greatest() {
                    Some(greatest) if greatest > term => Input::Claimed { term: greatest, origin: None },
                    _ => Input::Acknowledged { from: id(node), term },
                };
                self.transmit(node, from, Delivery::Input(answer));
            }
            Delivery::Snapshot(term) => {
                if self.nodes[node].vm.is_some_and(|vm| vm.0 == term) {
                    self.take_snapshot(node, term);
                    self.send(node, 1_000, Delivery::Snapshot(term));
                }
            }
            Delivery::PowerOff(term) => self.power_off(node, term),
            Delivery::Replicate => self.replicate(node),
            Delivery::Joined { term, head, since_ms } => self.join(node, term, head, since_ms),
        }
    }

    pub(crate) fn machine(&self, node: usize) -> &Machine {
        self.nodes[node].machine.as_ref().unwrap()
    }

    pub(crate) fn machine_mut(&mut self, node: usize) -> &mut Machine {
        self.nodes[node].machine.as_mut().unwrap()
    }

    pub(crate) fn input(&mut self, node: usize, input: Input) {
        let conditions = self.conditions(node);
        let machine = self.nodes[node].machine.as_mut().unwrap();
        machine.set_conditions(conditions);
        machine.input(self.now_ms, input, &mut self.random);
        self.end_step(node);
    }

    pub(crate) fn end_step(&mut self, node: usize) {
        let leading = self.machine(node).state().leading_term();
        self.logs.nodes[node].follow(leading);
        for effect in self.machine_mut(node).take_effects() {
            self.act(node, effect);
        }
    }

    pub(crate) fn primaries(&self) -> BTreeSet<usize> {
        (0..NODES).filter(|node| self.nodes[*node].vm.is_some()).collect()
    }

    /// The primaries that serve clients.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let serves = |node: &usize| self.nodes[*node].machine.as_ref().is_some_and(Machine::serves);
        (0..NODES).filter(serves).collect()
    }

    pub(crate) fn only_primary(&self) -> usize {
        let primaries = self.primaries();
        assert_eq!(primaries.len(), 1, "primaries at {} ms: {primaries:?}", self.now_ms);
        let primary = *primaries.first().unwrap();
        assert_eq!(self.machine(primary).role(), Role::Server);
        primary
    }
}
