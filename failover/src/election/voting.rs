//! Elections: polling, counting ballots and claiming the service.

use std::collections::BTreeMap;

use rand::Rng;
use sustain_proto::wire::{Ballot, RunRecord, SnapshotSummary};
use sustain_proto::{NodeId, Term, TermOrigin};

use crate::election::succession::{Candidate, Choice, Inputs};
use crate::machine::Machine;
use crate::state::Leadership;
use crate::view::Obstacle;
use crate::{Effect, ElectionRule, NewestFirst, Stand, State, newest_of_lineage};

impl Machine {
    /// Starts an election and polls all nodes. Allowed from any state except yielding.
    pub(crate) fn elect(&mut self, now_ms: u64, lost: Option<Term>, why: &'static str) {
        self.enter_election(now_ms, lost, why);
        self.effects.push(Effect::Poll { round: self.round, lost });
    }

    pub(crate) fn enter_election(&mut self, now_ms: u64, lost: Option<Term>, why: &'static str) {
        self.round += 1;
        let mut awaited = self.reachable.clone();
        // A primary that announced its own stop can vote, and may win.
        if let Some(lost) = lost.filter(|lost| self.stopped_term != Some(*lost)) {
            awaited.remove(&lost.node);
        }
        let state = State::Electing {
            round: self.round,
            lost,
            awaited,
            ballots: BTreeMap::new(),
            deadline_ms: now_ms + self.answer_timeout_ms(self.config.timing.poll_ms),
        };
        self.enter(state, lost, why);
    }

    pub(crate) fn ballot_arrived(
        &mut self,
        now_ms: u64,
        from: NodeId,
        of_round: u64,
        ballot: Option<Ballot>,
        random: &mut dyn Rng,
    ) {
        let State::Electing { round, awaited, ballots, .. } = &mut self.state else { return };
        if of_round != *round || !self.config.peers.contains(&from) {
            return;
        }
        awaited.remove(&from);
        if let Some(ballot) = ballot {
            ballots.insert(from, ballot);
        }
        if awaited.is_empty() {
            self.count_ballots(now_ms, random);
        }
    }

    /// Decides the election with the ballots received so far.
    pub(crate) fn count_ballots(&mut self, now_ms: u64, random: &mut dyn Rng) {
        let successor = self.awaited_successor(now_ms);
        let State::Electing { lost, ballots, deadline_ms, .. } = &mut self.state else { return };
        let lost = *lost;
        if successor.is_some_and(|node| !ballots.contains_key(&node)) {
            if now_ms >= *deadline_ms {
                self.elect(now_ms, lost, "the target of the move has not answered");
            }
            return;
        }
        let ballots = std::mem::take(ballots);
        for ballot in ballots.values() {
            self.greatest = self.greatest.max(ballot.term_known);
            for summary in &ballot.snapshots {
                self.learn_term(summary.term, summary.origin);
            }
        }
        if self.is_vetoed(lost.or(self.greatest), &ballots) {
            // Retry soon: the last heartbeats of a dead primary go stale quickly.
            let patient_until_ms = now_ms + self.config.timing.fresh_ms / 2;
            self.enter(State::Candidate { patient_until_ms }, lost, "another node still hears a primary");
            return;
        }
        let is_allowed = !self.needs_majority() || self.is_majority(ballots.len());
        if self.is_ordered() && is_allowed && self.claim_as_ordered(now_ms, lost, &ballots, random) {
            return;
        }
        let needs_operator = self.needs_operator(&ballots);
        if needs_operator
            || ((lost.is_none() || self.needs_majority()) && !self.has_enough_voters(now_ms, ballots.len()))
        {
            self.obstacle = Some(Obstacle::TooFewAnswer {
                answered: ballots.len() + 1,
                nodes: self.config.peers.len() + 1,
                for_ever: self.needs_majority() || needs_operator,
            });
            self.back_off(now_ms, "too few nodes respond to determine the newest snapshot");
            return;
        }
        if let Some(primary) = self.missing_primary(now_ms, &ballots) {
            self.obstacle = Some(Obstacle::PrimaryAway(primary));
            self.back_off(now_ms, "the last primary may have a newer state, and does not respond");
            return;
        }
        self.defer_to_holder(now_ms, &ballots);
        let known = self.all_known(&ballots);
        let Some(choice) = self.choose(now_ms, &known, lost, &ballots) else {
            self.start_first(now_ms, &known, &ballots, random);
            return;
        };
        if let Some(why) = self.reason_to_wait(now_ms, lost, &choice.snapshot, &ballots) {
            let patient_until_ms = now_ms + self.config.timing.fresh_ms / 2;
            return self.enter(State::Candidate { patient_until_ms }, lost, why);
        }
        match self.pick(&choice.stands) {
            Some(node) if node == self.config.node => {
                let instead = choice.snapshot;
                for passed in choice.passed_over {
                    self.branches
                        .ledger
                        .add(RunRecord { failed_seq: passed.seq, ..RunRecord::new(passed.term) });
                    self.effects.push(Effect::PassedOver { passed, instead });
                }
                self.claim(now_ms, Some(instead), &ballots, random);
            }
            winner => self.lose(now_ms, lost, winner.is_some()),
        }
    }

    /// Ends an election that this node has not won, and sets the time of the next.
    fn lose(&mut self, now_ms: u64, lost: Option<Term>, has_winner: bool) {
        let has_declined = self.eligible(now_ms) && self.declines();
        self.count_declined(has_winner);
        if has_winner {
            self.obstacle = None;
            self.back_off(now_ms, "another node will take over");
        } else if has_declined {
            let patient_until_ms = now_ms + self.config.timing.fresh_ms / 2;
            self.enter(
                State::Candidate { patient_until_ms },
                lost,
                "this node is drained or short of memory",
            );
        } else {
            self.obstacle = Some(Obstacle::NobodyStands);
            self.back_off(now_ms, "no node can take over");
        }
    }

    /// Whether the newest snapshot decides. Beside a witness, one of two nodes may be far behind, and clients
    /// would wait for its download.
    pub(super) fn prefers_newest(&self) -> bool {
        self.has_log() && !self.witnesses.is_empty() && self.storing_peers() == 1
    }

    /// Picks the winner.
    fn pick(&self, stands: &[Stand]) -> Option<NodeId> {
        if self.prefers_newest() {
            return NewestFirst.pick(stands);
        }
        self.rule.pick(stands)
    }

    /// Claims the newest snapshot for this node, whatever has failed before. Returns false if that is impossible.
    fn claim_as_ordered(
        &mut self,
        now_ms: u64,
        lost: Option<Term>,
        ballots: &BTreeMap<NodeId, Ballot>,
        random: &mut dyn Rng,
    ) -> bool {
        let known = self.all_known(ballots);
        let lineage = &self.lineage;
        let lost = self.branch_to_restore(&known, lost);
        let Some(chosen) = newest_of_lineage(&known, lineage, lost).filter(|_| self.able()) else {
            return false;
        };
        let snapshot = self.newest_descendant(&known, chosen);
        self.transfer_order();
        self.claim(now_ms, Some(snapshot), ballots, random);
        true
    }

    /// Chooses the snapshot to restore, and the nodes that may restore it.
    fn choose(
        &self,
        now_ms: u64,
        known: &[SnapshotSummary],
        lost: Option<Term>,
        ballots: &BTreeMap<NodeId, Ballot>,
    ) -> Option<Choice> {
        let mut candidates: Vec<Candidate> = ballots
            .iter()
            .filter(|(_, ballot)| ballot.able)
            .map(|(node, ballot)| Candidate {
                stand: Stand { priority: ballot.priority, node: *node, held_seq: 0 },
                eligible: ballot.eligible,
                failed: ballot.failed.iter().map(|snapshot| (*snapshot, 1)).collect(),
            })
            .collect();
        if self.able() {
            let failed = self.failures.list().into_iter();
            candidates.push(Candidate {
                stand: Stand { priority: self.priority(), node: self.config.node, held_seq: 0 },
                eligible: self.stands(now_ms),
                failed: failed.map(|snapshot| (snapshot, self.failures.count(snapshot))).collect(),
            });
        }
        // The log of a synchronous service leads to the same state from any snapshot, so none is skipped.
        if self.has_log() {
            candidates.iter_mut().for_each(|candidate| candidate.failed.clear());
        }
        let unheard = self.reachable.iter().any(|peer| !ballots.contains_key(peer));
        let lineage = &self.lineage;
        let lost = self.branch_to_restore(known, lost);
        let mut choice = Inputs { known, lineage, lost, candidates: &candidates, unheard }.choose()?;
        for stand in &mut choice.stands {
            let held = ballots.get(&stand.node).map_or(&self.known, |ballot| &ballot.snapshots);
            stand.held_seq = self.newest_held(held, &choice.snapshot);
        }
        Some(choice)
    }

    /// The number of the newest snapshot in `held` that is `chosen` or an ancestor of it.
    fn newest_held(&self, held: &[SnapshotSummary], chosen: &SnapshotSummary) -> u64 {
        let came_before =
            |one: &&SnapshotSummary| self.lineage.contains(&chosen.term, chosen.seq, &one.term, one.seq);
        held.iter().filter(|one| one.whole).filter(came_before).map(|one| one.seq).max().unwrap_or(0)
    }

    /// Whether a voter still hears the lost primary or a later one; after a restart, `lost` is the greatest known
    /// term. A voter that hears this node is out of date: this node would not poll if it still served. So is a voter
    /// that hears a primary which has announced its stop to this node.
    fn is_vetoed(&self, lost: Option<Term>, ballots: &BTreeMap<NodeId, Ballot>) -> bool {
        // With arbitration any live primary counts, whatever its term.
        let lost = lost.filter(|_| !self.arbitrates());
        ballots
            .values()
            .filter_map(|ballot| ballot.hears)
            .filter(|hears| self.stopped_term != Some(*hears))
            .any(|hears| hears.node != self.config.node && lost.is_none_or(|lost| hears >= lost))
    }

    /// Whether a node that has heard no primary since startup may determine the newest snapshot. A durable snapshot
    /// is on several nodes, and a majority includes at least one of them. After a timeout the node proceeds without a
    /// majority, if the service tolerates two primaries.
    fn has_enough_voters(&self, now_ms: u64, answered: usize) -> bool {
        let waited_ms = now_ms.saturating_sub(self.started_ms);
        let needs_majority = self.needs_majority() || waited_ms < self.config.timing.lonely_ms;
        self.is_majority(answered) || !needs_majority
    }

    /// The snapshots that may be restored. A voter lists an incomplete one only if it took it over a base that other
    /// nodes have, so a gather can complete it.
    fn all_known(&self, ballots: &BTreeMap<NodeId, Ballot>) -> Vec<SnapshotSummary> {
        let voted = ballots.values().flat_map(|ballot| ballot.snapshots.iter());
        let all: Vec<SnapshotSummary> = self.known.iter().chain(voted).copied().collect();
        // Failed starts are recorded by ID, so the nodes agree on who tries next only if they elect the same ID.
        let has_failed_start =
            !self.failures.list().is_empty() || ballots.values().any(|ballot| !ballot.failed.is_empty());
        let mut restorable: Vec<&SnapshotSummary> =
            all.iter().filter(|one| !self.is_unrestorable(&one.id)).collect();
        if self.has_log() || !has_failed_start {
            restorable.retain(|one| !self.has_better_id(one, &all));
        }
        restorable.into_iter().map(|summary| SnapshotSummary { whole: true, ..*summary }).collect()
    }

    /// Handles the case that nothing can be restored. The first primary boots the service, unless snapshots exist and
    /// are merely unavailable.
    fn start_first(
        &mut self,
        now_ms: u64,
        known: &[SnapshotSummary],
        ballots: &BTreeMap<NodeId, Ballot>,
        random: &mut dyn Rng,
    ) {
        let untouched = known.is_empty() && self.fetch_failures.is_empty() && !self.has_manifests;
        let is_new = untouched && !self.may_be_stored_elsewhere(now_ms, ballots);
        if self.config.first && is_new && self.eligible(now_ms) {
            self.claim(now_ms, None, ballots, random);
        } else {
            self.obstacle = Some(Obstacle::NothingToRestore);
            self.back_off(now_ms, "there is nothing to restore");
        }
    }

    /// Whether the service has run before, and a node that stores snapshots has not voted. A reachable node counts only
    /// for `lonely_ms`, because it never votes on a service of which it knows nothing.
    fn may_be_stored_elsewhere(&self, now_ms: u64, ballots: &BTreeMap<NodeId, Ballot>) -> bool {
        let has_run =
            self.greatest != self.branches.claimed || self.runs().iter().any(|run| run.durable_seq > 0);
        let is_patient = now_ms.saturating_sub(self.started_ms) < self.config.timing.lonely_ms;
        let mut stores = self.config.peers.difference(&self.witnesses);
        has_run
            && stores
                .any(|peer| !ballots.contains_key(peer) && (is_patient || !self.reachable.contains(peer)))
    }

    fn back_off(&mut self, now_ms: u64, why: &'static str) {
        let patient_until_ms = now_ms + self.answer_timeout_ms(self.config.timing.claim_ms);
        self.enter(State::Candidate { patient_until_ms }, self.greatest, why);
    }

    pub(crate) fn claim(
        &mut self,
        now_ms: u64,
        from: Option<SnapshotSummary>,
        ballots: &BTreeMap<NodeId, Ballot>,
        random: &mut dyn Rng,
    ) -> Term {
        let counter = self.greatest.map_or(0, |greatest| greatest.counter).saturating_add(1);
        let term = Term { counter, node: self.config.node, nonce: random.next_u64() };
        let origin = from.map(|summary| TermOrigin { parent: summary.term, seq: summary.seq });
        let leadership = Leadership { term, origin, parent: from.map(|summary| summary.id) };
        self.learn_term(term, origin);
        self.acknowledged.clear();
        self.branches.claimed = Some(term);
        self.assign_order(term);
        self.watermark = Some(self.first_watermark(&leadership, ballots));
        self.has_second_try = self.is_chosen();
        self.heard = None;
        self.obstacle = None;
        match from {
            Some(summary) => {
                self.enter(State::Gathering(leadership), Some(term), "elected");
                self.effects.push(Effect::Claim { term, origin });
                self.begin_takeover(now_ms, term, summary);
            }
            None => {
                self.enter(State::Restoring(leadership), Some(term), "first start of a new service");
                self.effects.push(Effect::Claim { term, origin });
                self.effects.push(Effect::Boot { term });
            }
        }
        self.effects.push(Effect::Follow { term: None });
        self.note_observed(leadership.begun_seq());
        self.send_heartbeat(now_ms, &leadership);
        term
    }
}
