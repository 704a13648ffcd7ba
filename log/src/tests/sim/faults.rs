//! The faults of a simulated run, and the recovery that must follow them.

use super::super::simulated_disk::Fault;
use super::super::{empty_disk, node, open};
use super::roles::{Goal, Primary, Role, number};
use super::world::{Bug, NODES, Outcome, World};
use crate::chain::Chain;
use crate::limits::{LEADER_BYTES_MAX, REPLICA_BYTES_MAX, VOTER_AWAY_MS};
use crate::protocol::voters;

const RECOVERY_ROUNDS: u64 = 800;
const EIO: i32 = 5;

impl World {
    pub(super) fn inject(&mut self) -> Outcome {
        let own = self.random.below(NODES as u64) as usize;
        if self.members.contains(&own) {
            self.nodes[own].view.clone_from(&self.members);
        }
        let is_vacant = self.nodes.iter().all(|node| node.role.is_none());
        if self.runs(own) && (is_vacant || self.chance(self.setup.candidate_odds)) {
            match &self.nodes[own].role {
                None => self.take_over(own),
                Some(Role::Primary(it)) if self.setup.changes_mode => {
                    self.campaign(own, Goal::Running(it.state))
                }
                Some(_) => {}
            }
        }
        if self.chance(2) {
            self.repair(own);
        }
        if self.chance(self.setup.fault_odds) {
            let at = self.random.below(self.members.len() as u64) as usize;
            self.strike(*self.members.iter().nth(at).unwrap())?;
        }
        Ok(())
    }

    fn strike(&mut self, own: usize) -> Outcome {
        let seed = self.random.below(1 << 40);
        match self.random.below(20) {
            0..=2 => self.crash(own)?,
            3 if self.chance(3) => (0..NODES).try_for_each(|own| self.crash(own))?,
            4 => self.nodes[own].is_frozen = true,
            5 | 6 => self.nodes[own].side = 1,
            7 => self.nodes.iter_mut().for_each(|node| node.side = self.random.below(2)),
            8 => self.nodes[own].disk.arm(1 + seed % 4, Fault::Full, seed),
            9 => self.nodes[own].disk.arm(1 + seed % 4, Fault::Fail(EIO), seed),
            10 => self.nodes[own].disk.arm(1 + seed % 4, Fault::PowerCut, seed),
            11..=13 if !self.streams.is_empty() => self.abandon(seed as usize % self.streams.len()),
            14 => self.now_ms += VOTER_AWAY_MS,
            15 if self.chance(3) => {
                let is_new =
                    |other: &usize| !self.members.contains(other) && !self.nodes[*other].is_destroyed;
                if let Some(new) = (0..NODES).find(is_new) {
                    self.members.insert(new);
                    self.nodes[new].view.clone_from(&self.members);
                }
            }
            16.. if (self.setup.is_reckless && self.chance(3)) || self.can_lose_one() => self.lose(own)?,
            _ => {}
        }
        Ok(())
    }

    fn lose(&mut self, own: usize) -> Outcome {
        let is_whole = !self.nodes.iter().any(|node| node.is_destroyed);
        let has_witness = self.witness_bytes_max.is_some();
        let is_other_pc =
            |other: &usize| *other != own && !self.is_witness(*other) && !self.nodes[*other].is_destroyed;
        if has_witness && !self.members.iter().any(is_other_pc) {
            return Ok(());
        }
        match self.random.below(4) {
            // With a witness, a node that kept running could become the only one that has the state.
            0 if has_witness && !self.setup.is_reckless => {}
            // A removed node keeps running, and does not learn of it.
            0 if self.members.len() > if is_whole { 1 } else { 3 } => drop(self.members.remove(&own)),
            1 if is_whole && self.members.len() > 2 => {
                self.crash(own)?;
                self.nodes[own].is_destroyed = true;
            }
            _ => {
                self.crash(own)?;
                self.nodes[own].disk = empty_disk();
                if self.chance(2) {
                    self.nodes[own].held.clear();
                }
            }
        }
        Ok(())
    }

    /// The primary whose term no running replica has superseded.
    pub(super) fn current(&self) -> Option<&Primary> {
        self.nodes.iter().find_map(|node| match &node.role {
            Some(Role::Primary(it)) if Some(it.leader.term()) >= self.greatest_promise() => Some(&**it),
            _ => None,
        })
    }

    /// Whether there are enough voters, all of which are intact and know each other.
    pub(super) fn can_lose_one(&self) -> bool {
        let Some(Primary { leader, .. }) = self.current() else { return false };
        let voters = leader.voters();
        let is_intact = |own: usize| {
            let Some(replica) = self.nodes[own].log.as_ref().map(|log| &log.replica) else { return false };
            let Some(chain) = replica.chain.as_ref().filter(|it| it.last().term == leader.term()) else {
                return false;
            };
            chain.voters().iter().map(|it| it.node).eq(voters.iter().map(|it| it.node))
                && chain
                    .voters()
                    .iter()
                    .any(|it| (it.node, it.incarnation) == (node(own), replica.incarnation))
                && self.members.contains(&own)
        };
        voters.len() >= 3
            && (self.witness_bytes_max.is_none() || voters.iter().all(|voter| voter.obstacle.is_none()))
            && voters.iter().all(|voter| is_intact(number(voter.node)))
            && self.members.iter().all(|own| self.nodes[*own].view == self.members)
    }

    /// Cuts the power, and checks that the disk has what the replica has acknowledged.
    pub(super) fn crash(&mut self, own: usize) -> Outcome {
        self.resign(own);
        for at in 0..self.streams.len() {
            if self.streams[at].to == own {
                self.streams[at].requests.clear();
                self.abandon(at);
            }
        }
        let node = &mut self.nodes[own];
        let Some(before) = node.log.take().map(|log| log.replica) else { return Ok(()) };
        node.disk.restart(self.random.below(1 << 40));
        let after = open(&node.disk, u64::MAX).replica;
        let end = |chain: &Option<Chain>| chain.as_ref().map(Chain::last_hash);
        let promised = if node.has_failed { node.acknowledged_promise } else { before.promised };
        let is_kept = after.incarnation == before.incarnation
            && after.promised >= promised
            && (node.has_failed || end(&after.chain) == end(&before.chain));
        node.has_failed = false;
        if is_kept || promised.is_none() || self.bug == Some(Bug::IgnoresPromises) {
            return Ok(());
        }
        Err(format!("node {own} has acknowledged what it had not synced"))
    }

    pub(super) fn repair(&mut self, own: usize) {
        let incarnation = if self.bug == Some(Bug::KeepsIncarnation) { 0 } else { self.round };
        let node = &mut self.nodes[own];
        (node.is_frozen, node.side) = (false, 0);
        node.disk.disarm();
        if node.log.is_none() && !node.is_destroyed && self.members.contains(&own) {
            node.log = Some(open(&node.disk, incarnation));
        }
    }

    /// Ends the faults. Commits must resume, after reckless losses at the latest on the operator's order.
    pub(super) fn recover(&mut self) -> Outcome {
        self.is_calm = true;
        if self.setup.snapshot_lag_rounds > 0 {
            // Entries must be kept for as long as a snapshot takes to arrive.
            (self.setup.replica_bytes_max, self.setup.leader_bytes_max) =
                (REPLICA_BYTES_MAX, LEADER_BYTES_MAX);
        }
        for own in 0..NODES {
            if self.nodes[own].disk.is_off() || !self.members.contains(&own) {
                self.crash(own)?;
            }
            self.repair(own);
            self.nodes[own].view.clone_from(&self.members);
        }
        if self.settle(if self.setup.is_reckless { RECOVERY_ROUNDS / 4 } else { RECOVERY_ROUNDS })? {
            return Ok(());
        }
        if self.setup.is_reckless {
            self.members.retain(|own| !self.nodes[*own].is_destroyed);
            let counter = self.nodes.iter().map(|node| node.counter).max().unwrap();
            for own in 0..NODES {
                self.resign(own);
                self.nodes[own].counter = counter;
                self.nodes[own].view.clone_from(&self.members);
            }
            self.is_forced = true;
            if self.members.is_empty() || self.settle(RECOVERY_ROUNDS)? {
                return Ok(());
            }
        }
        let voters = self.current().map(|primary| primary.leader.voters());
        Err(format!("members {:?} do not recover; the voters are {voters:#?}", self.members))
    }

    /// Some store must hold a snapshot from which the most up-to-date log continues, or a later one.
    pub(super) fn check_restorable(&self) -> Outcome {
        let chains = self.nodes.iter().filter_map(|node| node.log.as_ref()?.replica.chain.as_ref());
        let is_visible = self.members.iter().all(|own| self.nodes[*own].log.is_some());
        let Some(best) = chains.max_by_key(|chain| chain.last()).filter(|_| is_visible) else {
            return Ok(());
        };
        let mut held = self.nodes.iter().flat_map(|node| &node.held);
        if held.any(|held| held.term >= best.last().term || best.points().any(|it| it.snapshot == *held)) {
            return Ok(());
        }
        Err("no store holds a snapshot that the log continues".to_owned())
    }

    /// Runs until further entries are committed, and as many voters follow as should and can.
    pub(super) fn settle(&mut self, rounds: u64) -> Result<bool, String> {
        let alive: Vec<usize> = (0..NODES).filter(|own| self.runs(*own)).collect();
        let (count, mut goal) = (voters::count(self.members.len()), None);
        for _ in 0..if alive.is_empty() { 0 } else { rounds } {
            let promised = self.greatest_promise();
            for own in &alive {
                self.nodes[*own].counter = self.nodes[*own].counter.max(promised.map_or(0, |it| it.counter));
                if self.nodes[*own].role.as_ref().is_some_and(|role| Some(role.term()) < promised) {
                    self.resign(*own);
                }
            }
            if self.nodes.iter().all(|node| node.role.is_none()) {
                let own = alive[self.random.below(alive.len() as u64) as usize];
                self.take_over(own);
            }
            self.step()?;
            let Some(Primary { leader, .. }) = self.current() else { continue };
            let voters = leader.voters();
            let index = *goal.get_or_insert(leader.last_index() + 1);
            let following = voters.iter().filter(|voter| voter.obstacle.is_none() && voter.index >= index);
            if leader.committed() >= index
                && voters.len() <= count
                && following.count() == count.min(alive.len())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
