//! What a simulated node does as a candidate and as a primary.

use std::collections::BTreeMap;

use sustain_proto::{Held, NodeId, Term};

use super::super::{node, summary};
use super::history::State;
use super::world::{Bug, Outcome, Snapshot, World};
use crate::chain::Chain;
use crate::entry::{Position, Voter};
use crate::limits::{ENTRY_OVERHEAD_BYTES, IN_FLIGHT_MAX};
use crate::protocol::election::{Election, Plan};
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request};

const CANDIDATE_ROUNDS: u64 = 25;

/// The state from which a candidate wants to run.
#[derive(Debug, Clone, Copy)]
pub(super) enum Goal {
    FirstBoot,
    Running(State),
    Restore(Held),
}

#[derive(Debug)]
pub(super) struct Candidate {
    term: Term,
    goal: Goal,
    since: u64,
    election: Election,
    /// The log so far, its end, and the new voters.
    fetch: Option<(usize, Chain, Position, Vec<Voter>)>,
}

#[derive(Debug)]
pub(super) struct Primary {
    pub(super) leader: Leader,
    pub(super) state: State,
    /// The state at each index that is not committed yet, and the snapshot of that.
    uncommitted: BTreeMap<u64, (State, Option<Held>)>,
    seq: u64,
    marked_round: u64,
    marked_index: u64,
    /// The snapshot that is being written.
    writing: Option<(Held, State)>,
    /// The stored snapshot at which the log is about to restart.
    restart: Option<Held>,
}

#[derive(Debug)]
pub(super) enum Role {
    Candidate(Box<Candidate>),
    Primary(Box<Primary>),
}

impl Role {
    pub(super) fn term(&self) -> Term {
        match self {
            Self::Candidate(candidate) => candidate.term,
            Self::Primary(primary) => primary.leader.term(),
        }
    }

    pub(super) fn disconnected(&mut self, other: usize) {
        if let Self::Primary(primary) = self {
            primary.leader.disconnected(node(other), "it is unreachable".to_owned());
        }
    }
}

pub(super) fn number(node: NodeId) -> usize {
    node.as_bytes()[0].into()
}

impl World {
    pub(super) fn resign(&mut self, own: usize) {
        self.nodes[own].role = None;
        self.streams.iter_mut().filter(|stream| stream.from == own).for_each(|it| it.is_abandoned = true);
    }

    /// Begins a takeover from a snapshot that the node can reach, or the first boot.
    pub(super) fn take_over(&mut self, own: usize) {
        if self.is_witness(own) {
            return;
        }
        let peers = (0..self.nodes.len()).filter(|other| self.reaches(own, *other));
        let known: Vec<Held> = peers.flat_map(|other| self.nodes[other].held.iter().copied()).collect();
        if known.is_empty() {
            if (own == 0 && self.snapshots.is_empty()) || self.is_forced {
                self.campaign(own, Goal::FirstBoot);
            }
            return;
        }
        let proposed = known[self.random.below(known.len() as u64) as usize];
        self.campaign(own, Goal::Restore(proposed));
    }

    pub(super) fn campaign(&mut self, own: usize, goal: Goal) {
        self.resign(own);
        let least = if let Goal::Restore(held) = goal { held.term.counter } else { 0 };
        self.nodes[own].counter = self.nodes[own].counter.max(least) + 1;
        let term =
            Term { counter: self.nodes[own].counter, node: node(own), nonce: self.random.below(1 << 40) };
        let election = Election::new(node(own), self.members_of(own), self.is_forced);
        let candidate = Candidate { term, goal, since: self.round, election, fetch: None };
        self.nodes[own].role = Some(Role::Candidate(Box::new(candidate)));
        for other in self.nodes[own].view.clone() {
            self.send(own, other, Request::Promise { term });
        }
    }

    pub(super) fn receive(&mut self, own: usize, from: usize, reply: Reply) -> Outcome {
        if let Reply::Superseded(term) = reply {
            self.nodes[own].counter = self.nodes[own].counter.max(term.counter);
        }
        match self.nodes[own].role.take() {
            Some(Role::Candidate(candidate)) => self.count(own, candidate, from, reply),
            Some(Role::Primary(mut primary)) => {
                primary.leader.replied(node(from), reply);
                let outcome = self.release(&mut primary);
                self.nodes[own].role = Some(Role::Primary(primary));
                outcome
            }
            None => Ok(()),
        }
    }

    /// Handles a reply to a candidate.
    fn count(&mut self, own: usize, mut candidate: Box<Candidate>, from: usize, reply: Reply) -> Outcome {
        let Candidate { term, goal, election, fetch, .. } = &mut *candidate;
        match (reply, &mut *fetch, *goal) {
            (Reply::Standing(mut standing), None, Goal::Restore(proposed)) => {
                if self.bug == Some(Bug::IgnoresWitness) && self.is_witness(from) {
                    standing.last = None;
                }
                election.promised(node(from), *standing);
                match election.decide(&summary(proposed)) {
                    Ok((Plan::Propose(other), _)) => {
                        self.campaign(own, Goal::Restore(Held { term: other.term, seq: other.seq }));
                        return Ok(());
                    }
                    Ok((Plan::Restore, voters)) => {
                        self.history.is_void |= election.last_index() == 0 && self.setup.is_reckless;
                        let leader = Leader::new(self.now_ms, *term, voters, election.last_index());
                        return self.restore(own, leader, proposed, None);
                    }
                    Ok((Plan::Replay { source, from, until }, voters)) => {
                        *fetch =
                            Some((number(source), Chain::new(election.fetch_start(&from)), until, voters));
                    }
                    Err(_) => {}
                }
            }
            (Reply::Standing(standing), None, _) => {
                election.promised(node(from), *standing);
                if let Ok(voters) = election.begin(matches!(goal, Goal::FirstBoot)) {
                    let leader = Leader::new(self.now_ms, *term, voters, election.last_index());
                    return self.begin(own, leader, *goal);
                }
            }
            (Reply::Entries(mut entries), Some((_, chain, ..)), _) if !entries.is_empty() => {
                if let Some(head) = election.head().filter(|head| head.source == node(from)) {
                    entries.retain(|entry| entry.position().index <= head.until);
                }
                if !entries.into_iter().all(|entry| chain.put(entry)) {
                    return Err("fetched entries do not continue the restore point".to_owned());
                }
            }
            _ => {
                self.nodes[own].role = Some(Role::Candidate(candidate));
                return Ok(());
            }
        }
        match fetch {
            Some((_, chain, until, voters)) if chain.last() == *until => {
                let leader = Leader::continuing(self.now_ms, *term, voters.clone(), chain.clone());
                let is_restored =
                    |snapshot: Held| matches!(*goal, Goal::Restore(proposed) if proposed == snapshot);
                let from = chain.points().rfind(|point| is_restored(point.snapshot)).unwrap().position.index;
                chain.compact(from);
                return self.restore(own, leader, chain.start().snapshot, Some(chain));
            }
            Some((source, chain, ..)) => {
                let head = election.head().filter(|head| chain.last().index < head.until);
                let source = head.map_or(*source, |head| number(head.source));
                self.send(own, source, Request::Fetch { term: *term, after: chain.last().index });
            }
            None => {}
        }
        self.nodes[own].role = Some(Role::Candidate(candidate));
        Ok(())
    }

    fn primary(&self, leader: Leader, state: State) -> Box<Primary> {
        let (marked_round, marked_index) = (self.round, leader.last_index());
        let (uncommitted, seq, writing, restart) = Default::default();
        Box::new(Primary { leader, state, uncommitted, seq, marked_round, marked_index, writing, restart })
    }

    fn lead(&mut self, own: usize, primary: Box<Primary>) -> Outcome {
        self.resign(own);
        if self.is_forced {
            self.history.excuse(primary.leader.term());
        }
        self.history.started(primary.leader.term(), primary.state)?;
        self.nodes[own].role = Some(Role::Primary(primary));
        Ok(())
    }

    fn begin(&mut self, own: usize, leader: Leader, goal: Goal) -> Outcome {
        let parent = if let Goal::Running(state) = goal { Some(state) } else { None };
        if parent.is_some() {
            self.history.excuse(leader.term());
        }
        let state = self.history.add(parent);
        let mut primary = self.primary(leader, state);
        self.store_for_restart(own, &mut primary);
        self.lead(own, primary)
    }

    fn restore(&mut self, own: usize, leader: Leader, held: Held, tail: Option<&Chain>) -> Outcome {
        if !(0..self.nodes.len())
            .any(|other| self.reaches(own, other) && self.nodes[other].held.contains(&held))
        {
            self.resign(own);
            return Ok(());
        }
        self.nodes[own].held.insert(held);
        let mut primary = self.primary(leader, self.snapshots[&held].state);
        for entry in tail.iter().flat_map(|chain| chain.entries()) {
            if let Ok(bytes) = entry.payload().try_into() {
                let state = State::from_le_bytes(bytes);
                if self.history.parent(state) != Some(primary.state) {
                    return Err("a checkpoint does not continue the restored state".to_owned());
                }
                primary.state = state;
            }
            primary.uncommitted.insert(entry.position().index, (primary.state, entry.header().snapshot));
        }
        primary.restart = tail.is_none().then_some(held);
        self.lead(own, primary)
    }

    fn store(&mut self, own: usize, held: Held, state: State, is_committed: bool) {
        self.snapshots.insert(held, Snapshot { state, stored_round: self.round, is_committed });
        self.nodes[own].held.insert(held);
    }

    fn store_for_restart(&mut self, own: usize, primary: &mut Primary) {
        primary.seq += 1;
        let held = Held { term: primary.leader.term(), seq: primary.seq };
        self.store(own, held, primary.state, false);
        primary.restart = Some(held);
    }

    /// Releases the output of the committed states.
    fn release(&mut self, primary: &mut Primary) -> Outcome {
        let mut committed = primary.leader.committed();
        if self.bug == Some(Bug::CommitsEarlierTerms) {
            let mut indexes: Vec<u64> = primary.leader.voters().iter().map(|voter| voter.index).collect();
            indexes.sort_unstable();
            committed = indexes[(indexes.len() - 1) / 2];
        }
        while let Some(entry) = primary.uncommitted.first_entry().filter(|entry| *entry.key() <= committed) {
            let (state, held) = entry.remove();
            self.history.committed(primary.leader.term(), state)?;
            if let Some(snapshot) = held.and_then(|held| self.snapshots.get_mut(&held)) {
                snapshot.is_committed = true;
            }
        }
        Ok(())
    }

    pub(super) fn act(&mut self, own: usize) -> Outcome {
        match self.nodes[own].role.take() {
            Some(Role::Primary(mut primary)) if primary.leader.superseded().is_none() || !self.chance(4) => {
                primary.leader.bytes_max = self.setup.leader_bytes_max;
                self.work(own, &mut primary);
                let outcome = self.drive(own, &mut primary);
                self.nodes[own].role = Some(Role::Primary(primary));
                return outcome;
            }
            Some(Role::Candidate(candidate)) if self.round < candidate.since + CANDIDATE_ROUNDS => {
                self.nodes[own].role = Some(Role::Candidate(candidate));
            }
            Some(_) => self.resign(own),
            None => {}
        }
        Ok(())
    }

    /// Runs the guest, and takes checkpoints and snapshots.
    fn work(&mut self, own: usize, primary: &mut Primary) {
        if let Some((held, state)) = primary.writing.take_if(|_| self.chance(2)) {
            let is_committed = !primary.uncommitted.values().any(|(_, it)| *it == Some(held));
            if !self.mishap(4) {
                self.store(own, held, state, is_committed);
            }
        }
        if primary.restart.is_some() {
            if let Some(held) = primary.restart.take_if(|_| self.chance(2)) {
                primary.marked_index = primary.leader.restart_at(held);
                primary.uncommitted.insert(primary.marked_index, (primary.state, Some(held)));
            }
            return;
        }
        let is_due =
            primary.writing.is_none() && self.round >= primary.marked_round + self.setup.snapshot_rounds;
        if !is_due && (!primary.leader.has_room() || self.mishap(3)) {
            return;
        }
        primary.state = self.history.add(Some(primary.state));
        if self.mishap(40) {
            return self.store_for_restart(own, primary);
        }
        primary.seq += u64::from(is_due);
        let held = is_due.then_some(Held { term: primary.leader.term(), seq: primary.seq });
        let index = primary.leader.append(primary.state.to_le_bytes().to_vec(), held).unwrap();
        primary.uncommitted.insert(index, (primary.state, held));
        if let Some(held) = held {
            (primary.writing, primary.marked_round, primary.marked_index) =
                (Some((held, primary.state)), self.round, index);
        }
    }

    /// Sends the leader's requests, and checks its bounds.
    fn drive(&mut self, own: usize, primary: &mut Primary) -> Outcome {
        let leader = &mut primary.leader;
        leader.tick(self.now_ms, &self.members_of(own));
        let replicas: Vec<NodeId> = leader.replicas().collect();
        for stream in self.streams.iter_mut().filter(|stream| stream.from == own) {
            stream.is_abandoned |= !replicas.contains(&node(stream.to));
            if !stream.is_abandoned && stream.requests.len() > IN_FLIGHT_MAX as usize {
                return Err("too many requests are in flight".to_owned());
            }
        }
        for replica in replicas {
            while let Some(request) = leader.request_for(replica) {
                self.send(own, number(replica), request);
            }
        }
        let tail_bytes = (leader.last_index() - primary.marked_index) as usize * (ENTRY_OVERHEAD_BYTES + 8);
        if primary.seq > 0 && primary.restart.is_none() && leader.bytes() > leader.bytes_max.max(tail_bytes) {
            return Err(format!("the leader keeps {} bytes", leader.bytes()));
        }
        Ok(())
    }
}
