//! The I/O of a synchronous service in the simulated cluster: its clients, checkpoints, links and campaigns. The
//! product's leader, replicas, election and handover make the decisions.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use sustain_log::{Election, Entry, Leader, Member, MemoryReplica, Reply, Request};
use sustain_proto::wire::{Readiness, SnapshotSummary};
use sustain_proto::{Held, Term};

use super::clients::index;
use super::cluster::{Cluster, Delivery, NODES, id};
use crate::Input;
use crate::disk_health::DiskFault;
use crate::handover::departure::{Circumstances, Departure, Step, VmFacts, must_leave_disk};
use crate::synchronous::{Campaign, Elected, HotMemory, NotElected, Origin};

/// The time between two writes of the client.
const WRITE_MS: u64 = 100;

/// The longest time that a promise takes.
const PROMISE_MS: u64 = 80;

/// A defect that the checks must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    SkipsReplay,
    RepliesBeforeCommit,
}

/// A message of the log. It is delivered to the node that leads or campaigns, so it is lost if that node is killed.
pub(crate) enum LogDelivery {
    Request { peer: usize, link: u64, request: Request },
    Reply { peer: usize, link: u64, reply: Reply },
    Promise { peer: usize, term: Term },
    Count(Term),
}

#[derive(Default)]
pub(crate) struct LogNode {
    /// The node's own setting. Like the replica, it survives a kill.
    pub(crate) is_sync: bool,
    pub(crate) replica: MemoryReplica,
    pub(crate) is_paused: bool,
    /// The number of the snapshot whose memory the node holds.
    pub(crate) hot_seq: Option<u64>,
    pub(crate) leader: Option<Leader>,
    used_index: u64,
    /// The number of the current connection to each replica.
    links: [u64; NODES],
    campaign: Option<(Campaign, Election)>,
    tail: Option<(Term, Vec<Entry>)>,
    /// The writes that are in no checkpoint yet.
    unlogged: Vec<usize>,
    /// The writes whose replies wait for the commit of each index.
    held: BTreeMap<u64, Vec<usize>>,
    departure: Option<Departure>,
}

#[derive(Default)]
pub(crate) struct Logs {
    pub(crate) nodes: [LogNode; NODES],
    pub(crate) bug: Option<Bug>,
    /// The term in which each write was acknowledged.
    pub(crate) acknowledged: BTreeMap<usize, Term>,
    /// The acknowledged writes that a later primary lacked when it answered a client.
    pub(crate) lost: BTreeSet<usize>,
    pub(crate) last_reply_ms: u64,
    pub(crate) longest_gap_ms: u64,
    /// The number of handovers that ended with a checkpoint.
    pub(crate) committed_handovers: usize,
    writes: usize,
}

impl LogNode {
    pub(crate) fn kill(&mut self) {
        *self = Self { is_sync: self.is_sync, replica: std::mem::take(&mut self.replica), ..Self::default() };
    }

    /// Ends the leader of any other term than the one that the node leads.
    pub(crate) fn follow(&mut self, leading: Option<Term>) {
        if let Some(leader) = self.leader.take_if(|leader| Some(leader.term()) != leading) {
            self.used_index = self.used_index.max(leader.last_index());
            self.links = self.links.map(|link| link + 1);
            self.held.clear();
        }
    }

    /// Appends the new writes to the log, which begins at `snapshot` if it is empty. Returns their index.
    fn checkpoint(&mut self, snapshot: Option<Held>) -> Option<u64> {
        let leader = self.leader.as_mut()?;
        let payload = self.unlogged.iter().flat_map(|write| write.to_le_bytes()).collect();
        let index = leader.append(payload, snapshot).or_else(|| Some(leader.restart_at(snapshot?)))?;
        self.held.insert(index, std::mem::take(&mut self.unlogged));
        Some(index)
    }
}

impl Cluster {
    /// A cluster whose synchronous service has been answering a client for a few seconds.
    pub(crate) fn synchronous(seed: u64, size: usize) -> Self {
        let mut cluster = Self::of_size(seed, size);
        for node in 0..size {
            cluster.kill(node);
            cluster.logs.nodes[node].is_sync = true;
            cluster.start(node);
        }
        cluster.write_for(8_000 + seed % 10 * WRITE_MS);
        cluster.assert_answers();
        cluster.logs.longest_gap_ms = 0;
        cluster
    }

    /// Runs with a client that writes to every synchronous VM, deposed or not, so that only the log protects it.
    pub(crate) fn write_for(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms.div_ceil(WRITE_MS) {
            for node in self.primaries() {
                if self.reaches(node, node)
                    && self.machine(node).commits_output()
                    && !self.logs.nodes[node].is_paused
                {
                    self.logs.writes += 1;
                    self.history.in_vm[node].insert(self.logs.writes);
                    self.logs.nodes[node].unlogged.push(self.logs.writes);
                    self.pump(node);
                }
            }
            self.run(WRITE_MS);
        }
    }

    pub(crate) fn assert_answers(&self) {
        assert!(self.now_ms - self.logs.last_reply_ms <= 2 * WRITE_MS, "no reply at {} ms", self.now_ms);
    }

    /// Changes the mode in one node's settings.
    pub(crate) fn set_mode(&mut self, node: usize, is_sync: bool) {
        self.logs.nodes[node].is_sync = is_sync;
        self.logs.nodes[node].follow(None);
        let next_seq = self.nodes[node].vm.map(|(_, _, seq)| seq + 1);
        let machine = self.machine_mut(node);
        machine.config.quorum = is_sync;
        machine.config.changes = !is_sync;
        if is_sync {
            machine.sync_mode().enter();
        } else {
            machine.sync_mode().leave(next_seq);
        }
    }

    pub(crate) fn begin_move(&mut self, node: usize, target: usize) {
        let Some(term) = self.machine(node).primary_term() else { return };
        if node == target || !self.reaches(node, target) || self.logs.nodes[node].departure.is_some() {
            return;
        }
        self.input(target, Input::Favoured { term });
        let target = Some(id(target));
        let circumstances =
            Circumstances { target, tolerance: 1, may_stay: true, is_powered: true, is_disk_full: false };
        self.logs.nodes[node].departure =
            Some(Departure::begin(self.now_ms, self.machine(node), circumstances));
    }

    pub(crate) fn readiness(&self, node: usize) -> Readiness {
        let is_full = self.nodes[node].knows_full;
        let obstacle = is_full.then(|| "its disk has failed".to_owned());
        let loaded_seq = self.logs.nodes[node].hot_seq.unwrap_or(0);
        Readiness { is_full, obstacle, loaded_seq, ..Readiness::default() }
    }

    fn members(&self, node: usize) -> Vec<Member> {
        let is_reachable = |other| other == node || self.machine(node).reaches(&id(other));
        (0..self.size)
            .map(|other| Member { node: id(other), site: None, is_reachable: is_reachable(other) })
            .collect()
    }

    pub(crate) fn campaign(&mut self, node: usize, campaign: Campaign) {
        let election = Election::new(id(node), self.members(node), campaign.is_forced);
        self.logs.nodes[node].campaign = Some((campaign, election));
        for peer in 0..self.size {
            let delay_ms = self.random.random_range(1..PROMISE_MS);
            self.send(node, delay_ms, Delivery::Log(LogDelivery::Promise { peer, term: campaign.term }));
        }
        self.send(node, PROMISE_MS, Delivery::Log(LogDelivery::Count(campaign.term)));
    }

    fn ask(&mut self, node: usize, peer: usize, request: &Request) -> Reply {
        if !self.reaches(node, peer) || self.nodes[peer].is_full {
            return Reply::Failed("it does not answer".to_owned());
        }
        self.logs.nodes[peer].replica.handle(request, &self.nodes[peer].store)
    }

    fn promise(&mut self, node: usize, peer: usize, term: Term) {
        let reply = self.ask(node, peer, &Request::Promise { term });
        let Some((campaign, election)) = &mut self.logs.nodes[node].campaign else { return };
        match reply {
            Reply::Standing(standing) if campaign.term == term => {
                election.promised(id(peer), *standing);
                if !campaign.wants_all_promises() && campaign.decide(election).is_ok() {
                    self.count(node, term);
                }
            }
            Reply::Superseded(greater) => {
                self.input(
                    node,
                    Input::LogElection { term, outcome: Box::new(Err(NotElected::Superseded(greater))) },
                );
            }
            _ => {}
        }
    }

    fn count(&mut self, node: usize, term: Term) {
        let Some((campaign, election)) = self.logs.nodes[node].campaign.take_if(|(of, _)| of.term == term)
        else {
            return;
        };
        let outcome = campaign.decide(&election).and_then(|mut elected| {
            if let Origin::Log(recovery) = &mut elected.origin {
                while let Some(request) = recovery.next_request(term) {
                    recovery.receive(self.ask(node, index(recovery.source()), &request))?;
                }
            }
            Ok(elected)
        });
        self.send(node, 20, Delivery::Input(Input::LogElection { term, outcome: Box::new(outcome) }));
    }

    pub(crate) fn lead(&mut self, node: usize, elected: Elected) {
        let log = &mut self.logs.nodes[node];
        log.follow(None);
        log.tail = elected.tail().map(|entries| (elected.campaign.term, entries));
        if log.is_sync {
            log.leader = Some(elected.into_leader(self.now_ms, log.used_index));
        }
    }

    /// Applies the recovered entries to a VM that has just been restored.
    pub(crate) fn replay(&mut self, node: usize, term: Term) {
        let log = &mut self.logs.nodes[node];
        log.is_paused = false;
        log.unlogged.clear();
        let Some((_, entries)) = log.tail.take_if(|(of, _)| *of == term) else { return };
        if self.logs.bug != Some(Bug::SkipsReplay) {
            let writes = entries.iter().flat_map(|entry| entry.payload().chunks(size_of::<usize>()));
            self.history.in_vm[node]
                .extend(writes.map(|bytes| usize::from_le_bytes(bytes.try_into().unwrap())));
        }
    }

    pub(crate) fn log_snapshot(&mut self, node: usize, snapshot: SnapshotSummary) {
        self.logs.nodes[node].checkpoint(Some(Held { term: snapshot.term, seq: snapshot.seq }));
    }

    pub(crate) fn snapshot_replicated(&mut self, node: usize, seq: u64, copies: usize) {
        let Some(level) = u32::try_from(copies).unwrap().checked_sub(1) else { return };
        self.machine_mut(node).snapshot_replicated(seq);
        if let Some(departure) = &mut self.logs.nodes[node].departure {
            departure.rounds.spread(seq, Some(level));
        }
    }

    pub(crate) fn deliver_log(&mut self, node: usize, delivery: LogDelivery) {
        match delivery {
            LogDelivery::Promise { peer, term } => self.promise(node, peer, term),
            LogDelivery::Count(term) => self.count(node, term),
            LogDelivery::Request { peer, link, request } => {
                let reply = self.ask(node, peer, &request);
                self.send(
                    node,
                    latency_ms(node, peer),
                    Delivery::Log(LogDelivery::Reply { peer, link, reply }),
                );
            }
            LogDelivery::Reply { peer, link, reply } => {
                let log = &mut self.logs.nodes[node];
                let Some(leader) = &mut log.leader else { return };
                if link != log.links[peer] {
                    return;
                }
                if let Reply::Failed(why) = reply {
                    leader.disconnected(id(peer), why);
                    log.links[peer] += 1;
                } else {
                    leader.replied(id(peer), reply);
                    self.release(node);
                }
            }
        }
    }

    /// Answers the client's committed writes, and checks that this VM has all that earlier terms have acknowledged.
    fn release(&mut self, node: usize) {
        let Logs { nodes, bug, acknowledged, lost, last_reply_ms, longest_gap_ms, .. } = &mut self.logs;
        let LogNode { leader: Some(leader), held, .. } = &mut nodes[node] else { return };
        let committed =
            if *bug == Some(Bug::RepliesBeforeCommit) { leader.last_index() } else { leader.committed() };
        let waiting = held.split_off(&(committed + 1));
        for write in std::mem::replace(held, waiting).into_values().flatten() {
            if acknowledged.values().next_back() != Some(&leader.term()) {
                let earlier =
                    acknowledged.iter().filter(|(_, term)| **term < leader.term()).map(|(write, _)| write);
                lost.extend(earlier.filter(|write| !self.history.in_vm[node].contains(write)));
            }
            acknowledged.insert(write, leader.term());
            *longest_gap_ms = (self.now_ms - *last_reply_ms).max(*longest_gap_ms);
            *last_reply_ms = self.now_ms;
        }
    }

    /// Takes a checkpoint if a write waits for one, and sends the leader's requests.
    fn pump(&mut self, node: usize) {
        let has_vm = self.nodes[node].vm.is_some();
        let log = &mut self.logs.nodes[node];
        if has_vm && !log.unlogged.is_empty() && log.leader.as_ref().is_some_and(Leader::has_room) {
            log.checkpoint(None);
        }
        for peer in 0..self.size {
            let link = self.logs.nodes[node].links[peer];
            while let Some(request) =
                self.logs.nodes[node].leader.as_mut().and_then(|it| it.request_for(id(peer)))
            {
                self.send(
                    node,
                    latency_ms(node, peer),
                    Delivery::Log(LogDelivery::Request { peer, link, request }),
                );
            }
        }
    }

    pub(crate) fn tick_log(&mut self, node: usize) {
        if !self.logs.nodes[node].is_sync {
            return;
        }
        let members = self.members(node);
        if let Some(leader) = &mut self.logs.nodes[node].leader {
            leader.tick(self.now_ms, &members);
            if let Some(greater) = leader.superseded() {
                self.input(node, Input::Superseded(greater));
            }
        }
        if let Some(term) = self.machine(node).state().leading_term() {
            let fault = DiskFault::Failed("input/output error".to_owned());
            if self.nodes[node].knows_full && must_leave_disk(self.now_ms, self.machine(node), &fault) {
                self.input(node, Input::NodeFailed { term });
            }
        }
        let store = &self.nodes[node].store;
        self.logs.nodes[node].hot_seq = match self.machine(node).hot_memory(self.now_ms, store) {
            HotMemory::Keep => self.logs.nodes[node].hot_seq,
            HotMemory::Load(snapshot) => store.iter().rfind(|one| one.id == snapshot).map(|one| one.seq),
            HotMemory::Release => None,
        };
        self.advance_departure(node);
        self.pump(node);
    }

    fn advance_departure(&mut self, node: usize) {
        let log = &mut self.logs.nodes[node];
        let Some(departure) = &mut log.departure else { return };
        let machine = self.nodes[node].machine.as_ref().unwrap();
        let released_ticket = log.leader.as_ref().map_or(0, Leader::committed);
        match departure.next(
            self.now_ms,
            machine,
            VmFacts { awaits_commit: false, is_running: true, marked_seq: 0, released_ticket },
        ) {
            None => {}
            Some(step @ (Step::Snapshot | Step::LastSnapshot)) => {
                let (term, _, seq) = self.nodes[node].vm.unwrap();
                departure.rounds.saved(self.now_ms, Some(seq + 1));
                log.is_paused = false;
                self.take_snapshot(node, term);
                self.logs.nodes[node].is_paused = step == Step::LastSnapshot;
            }
            Some(Step::LastCheckpoint) => {
                log.is_paused = true;
                let ticket = log.checkpoint(None);
                log.departure.as_mut().unwrap().checkpoint_begun(ticket);
            }
            Some(Step::Resign { is_committed }) => {
                self.logs.committed_handovers += usize::from(is_committed);
                self.input(node, Input::HandedOver { term: machine.primary_term().unwrap() });
            }
            Some(Step::Stay | Step::Done) => {
                log.departure = None;
                log.is_paused = false;
            }
        }
    }
}

/// The delay of a link is constant, so that its messages stay in order. Links differ, so that replicas lag.
fn latency_ms(node: usize, peer: usize) -> u64 {
    1 + 15 * ((NODES + node - peer) % NODES) as u64
}
