//! The simulated cluster: its nodes, their stores, and the streams between them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, Term};

use super::super::simulated_disk::{Random, Simulated};
use super::super::{empty_disk, node, open, summary};
use super::history::{History, State};
use super::roles::Role;
use crate::chain::Chain;
use crate::file::LogFile;
use crate::limits::{LEADER_BYTES_MAX, REPLICA_BYTES_MAX};
use crate::protocol::messages::{Reply, Request, decode, encode};
use crate::protocol::voters::{Member, WITNESS_SITE};

pub(super) const NODES: usize = 7;
pub(super) const ROUND_MS: u64 = 200;
const FAULTY_ROUNDS: u64 = 500;

/// A violation, if there is one.
pub(super) type Outcome = Result<(), String>;

/// A defect that the checks must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    IgnoresPromises,
    CommitsEarlierTerms,
    KeepsIncarnation,
    PrunesEarly,
    IgnoresWitness,
}

/// What a seed decides for a whole run. Odds are one in so many per round.
#[derive(Debug)]
pub(super) struct Setup {
    /// Nodes are lost for good at any time, not only when the voters have recovered from the last loss.
    pub(super) is_reckless: bool,
    /// A primary may run asynchronously for a while, and then begin a new log.
    pub(super) changes_mode: bool,
    pub(super) fault_odds: u64,
    pub(super) candidate_odds: u64,
    pub(super) snapshot_rounds: u64,
    /// The time before another node can hold a snapshot.
    pub(super) snapshot_lag_rounds: u64,
    pub(super) replica_bytes_max: usize,
    pub(super) leader_bytes_max: usize,
    sites: usize,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) disk: Simulated,
    /// None while the node is down.
    pub(super) log: Option<LogFile>,
    pub(super) held: BTreeSet<Held>,
    /// The members that it knows of.
    pub(super) view: BTreeSet<usize>,
    pub(super) role: Option<Role>,
    /// The greatest term counter that it has seen.
    pub(super) counter: u64,
    pub(super) side: u64,
    pub(super) is_frozen: bool,
    pub(super) is_destroyed: bool,
    /// Its last request failed, so its disk or its memory may have a record that it has not acknowledged.
    pub(super) has_failed: bool,
    /// Its promise before the requests that have failed.
    pub(super) acknowledged_promise: Option<Term>,
    pub(super) delay_rounds: u64,
}

#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) state: State,
    pub(super) stored_round: u64,
    pub(super) is_committed: bool,
}

/// Messages in order, each with the round in which it can arrive.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) from: usize,
    pub(super) to: usize,
    /// Its sender has given up on it, but requests may still arrive.
    pub(super) is_abandoned: bool,
    pub(super) requests: VecDeque<(u64, Request)>,
    replies: VecDeque<(u64, Reply)>,
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) bug: Option<Bug>,
    pub(super) random: Random,
    pub(super) round: u64,
    pub(super) now_ms: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) members: BTreeSet<usize>,
    pub(super) streams: Vec<Stream>,
    pub(super) snapshots: BTreeMap<Held, Snapshot>,
    pub(super) history: History,
    pub(super) is_calm: bool,
    /// The operator has accepted a loss of data.
    pub(super) is_forced: bool,
    /// The room in the log of the witness, if the cluster has one.
    pub(super) witness_bytes_max: Option<usize>,
}

impl World {
    pub(super) fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut random = Random::new(seed);
        let mut pick = |values: &[u64]| values[random.below(values.len() as u64) as usize];
        let kind = pick(&[0, 0, 1, 2, 2]);
        let setup = Setup {
            is_reckless: kind == 0,
            changes_mode: kind == 1,
            fault_odds: pick(&[2, 5, 15]),
            candidate_odds: pick(&[3, 8, 40]),
            snapshot_rounds: pick(&[3, 10, 30]),
            snapshot_lag_rounds: pick(&[0, 0, 4, 40]),
            replica_bytes_max: pick(&[4_000, 20_000, REPLICA_BYTES_MAX as u64]) as usize,
            leader_bytes_max: pick(&[6_000, 30_000, LEADER_BYTES_MAX as u64]) as usize,
            sites: pick(&[0, 2, 3]) as usize,
        };
        let members: BTreeSet<usize> = (0..pick(&[1, 2, 3, 3, 3, 4, 5, 5, 6, 7]) as usize).collect();
        let new = |number| {
            let disk = empty_disk();
            Node {
                log: members.contains(&number).then(|| open(&disk, 0)),
                disk,
                held: BTreeSet::new(),
                view: members.clone(),
                role: None,
                counter: 0,
                side: 0,
                is_frozen: false,
                is_destroyed: false,
                has_failed: false,
                acknowledged_promise: None,
                delay_rounds: pick(&[0, 0, 0, 2]),
            }
        };
        let nodes = (0..NODES).map(new).collect();
        let (streams, snapshots, history) = Default::default();
        let (round, now_ms, is_calm, is_forced) = Default::default();
        Self {
            setup,
            bug,
            random,
            round,
            now_ms,
            nodes,
            members,
            streams,
            snapshots,
            history,
            is_calm,
            is_forced,
            witness_bytes_max: None,
        }
    }

    pub(super) fn run(&mut self) -> Outcome {
        while self.round < FAULTY_ROUNDS {
            self.inject()?;
            self.step()?;
            if !self.setup.is_reckless {
                match self.witness_bytes_max {
                    Some(_) => self.check_claim_of_safety()?,
                    None => self.check_restorable()?,
                }
            }
        }
        self.recover()
    }

    pub(super) fn chance(&mut self, one_in: u64) -> bool {
        self.random.below(one_in) == 0
    }

    /// An event that happens only while faults do.
    pub(super) fn mishap(&mut self, one_in: u64) -> bool {
        !self.is_calm && self.chance(one_in)
    }

    pub(super) fn step(&mut self) -> Outcome {
        (self.round, self.now_ms) = (self.round + 1, self.now_ms + ROUND_MS);
        for own in 0..NODES {
            if self.runs(own) && !self.is_witness(own) {
                self.replicate(own);
                self.act(own)?;
            }
        }
        for at in 0..self.streams.len() {
            self.deliver(at)?;
        }
        self.streams.retain(|stream| !stream.is_abandoned || !stream.requests.is_empty());
        Ok(())
    }

    pub(super) fn runs(&self, own: usize) -> bool {
        self.nodes[own].log.is_some() && !self.nodes[own].is_frozen
    }

    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        let (one, other) = (&self.nodes[from], &self.nodes[to]);
        let is_known = one.view.contains(&to) && other.view.contains(&from);
        self.runs(from) && self.runs(to) && one.side == other.side && is_known
    }

    pub(super) fn members_of(&self, own: usize) -> Vec<Member> {
        let member = |other: &usize| Member {
            node: node(*other),
            site: if self.is_witness(*other) {
                Some(WITNESS_SITE.to_owned())
            } else {
                other.checked_rem(self.setup.sites).map(|site| site.to_string())
            },
            is_reachable: self.reaches(own, *other),
        };
        self.nodes[own].view.iter().map(member).collect()
    }

    /// Copies a peer's newest snapshot, and prunes those that a committed one has replaced.
    fn replicate(&mut self, own: usize) {
        let peer = self.random.below(NODES as u64) as usize;
        if self.reaches(own, peer) && !self.mishap(2) {
            let is_due = |held: &&Held| {
                self.snapshots[held].stored_round + self.setup.snapshot_lag_rounds <= self.round
            };
            let newest = self.nodes[peer].held.iter().rfind(is_due).copied();
            self.nodes[own].held.extend(newest);
        }
        if self.chance(4) {
            let replaces = |held: &&Held| {
                let Snapshot { stored_round, is_committed, .. } = self.snapshots[held];
                let is_spread = stored_round + self.setup.snapshot_lag_rounds <= self.round;
                is_spread && (is_committed || self.bug == Some(Bug::PrunesEarly))
            };
            if let Some(newest) = self.nodes[own].held.iter().rfind(replaces).copied() {
                self.nodes[own].held.retain(|held| *held >= newest);
            }
        }
    }

    fn arrival(&self, from: usize, to: usize) -> u64 {
        self.round
            + if from == to { 0 } else { self.nodes[from].delay_rounds.max(self.nodes[to].delay_rounds) }
    }

    pub(super) fn send(&mut self, from: usize, to: usize, mut request: Request) {
        // Large entries do not fit into one message.
        if let (Request::Append { entries, .. }, true) = (&mut request, self.mishap(3)) {
            entries.truncate(entries.len().saturating_sub(1).max(1));
        }
        let is_open = |stream: &Stream| (stream.from, stream.to) == (from, to) && !stream.is_abandoned;
        let at = self.streams.iter().position(is_open).unwrap_or_else(|| {
            let (requests, replies) = Default::default();
            self.streams.push(Stream { from, to, is_abandoned: false, requests, replies });
            self.streams.len() - 1
        });
        let arrival = self.arrival(from, to);
        self.streams[at].requests.push_back((arrival, request));
    }

    pub(super) fn abandon(&mut self, at: usize) {
        let stream = &mut self.streams[at];
        if !std::mem::replace(&mut stream.is_abandoned, true)
            && let Some(role) = &mut self.nodes[stream.from].role
        {
            role.disconnected(stream.to);
        }
    }

    fn deliver(&mut self, at: usize) -> Outcome {
        let Stream { from, to, is_abandoned, .. } = self.streams[at];
        let is_late = is_abandoned && self.runs(to) && self.nodes[from].side == self.nodes[to].side;
        if !self.reaches(from, to) && !is_late {
            if self.chance(8) {
                self.streams[at].requests.clear();
                self.abandon(at);
            }
            return Ok(());
        }
        while self.streams[at].requests.front().is_some_and(|(due, _)| *due <= self.round) && !self.mishap(4)
        {
            let (_, request) = self.streams[at].requests.pop_front().unwrap();
            let reply = (self.arrival(from, to), self.serve(to, &request)?);
            self.streams[at].replies.push_back(reply);
        }
        while !self.streams[at].is_abandoned
            && self.streams[at].replies.front().is_some_and(|(due, _)| *due <= self.round)
            && !self.mishap(4)
        {
            let (_, reply) = self.streams[at].replies.pop_front().unwrap();
            self.receive(from, to, reply)?;
        }
        Ok(())
    }

    fn serve(&mut self, own: usize, request: &Request) -> Result<Reply, String> {
        let is_encoded = self.chance(16);
        let bytes_max = match self.witness_bytes_max {
            Some(bytes) if self.is_witness(own) => bytes,
            _ => self.setup.replica_bytes_max,
        };
        let node = &mut self.nodes[own];
        let held: Vec<SnapshotSummary> = node.held.iter().copied().map(summary).collect();
        let log = node.log.as_mut().unwrap();
        log.replica.bytes_max = bytes_max;
        if self.bug == Some(Bug::IgnoresPromises) {
            log.replica.promised = log.replica.promised.min(Some(request.term()));
        }
        if !node.has_failed {
            node.acknowledged_promise = log.replica.promised;
        }
        let bytes = |log: &LogFile| log.replica.chain.as_ref().map_or(0, Chain::bytes);
        let (before, reply) = (bytes(log), log.handle(request, &held));
        if before >= bytes_max && bytes(log) > before {
            return Err(format!("the full log of node {own} grows"));
        }
        node.has_failed = matches!(reply, Reply::Failed(_));
        node.counter = node.counter.max(request.term().counter);
        if is_encoded {
            assert_eq!(decode(&encode(request).unwrap()[4..]).as_ref(), Ok(request));
            assert_eq!(decode(&encode(&reply).unwrap()[4..]).as_ref(), Ok(&reply));
        }
        Ok(reply)
    }

    pub(super) fn greatest_promise(&self) -> Option<Term> {
        self.nodes.iter().filter_map(|node| node.log.as_ref()?.replica.promised).max()
    }
}
