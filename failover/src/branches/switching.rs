//! A primary leaves its branch for a stored one: it holds its output, takes a last snapshot, and restores the other
//! branch in a new term. It does so for `snapctl resolve`, and by itself when its own branch has nothing to lose.

use std::collections::BTreeMap;

use rand::Rng;
use sustain_proto::wire::{RunRecord, SnapshotSummary};
use sustain_proto::{Held, Term};

use super::ancestry::position;
use super::ledger::live;
use crate::{Effect, Machine, Role};

#[derive(Debug, Default)]
pub(super) struct Switching {
    pending: Option<Switch>,
    /// The term that is being claimed restores the branch that an operator has chosen.
    is_resolving: bool,
    /// The time since which a branch with durable writes has outranked the running one.
    outranked_ms: Option<u64>,
    /// No automatic switch starts before then.
    retry_ms: u64,
}

/// A switch that waits for the last snapshot.
#[derive(Debug)]
struct Switch {
    from: Term,
    to: SnapshotSummary,
    /// The other branches that the operator's command settles; none for an automatic switch.
    resolves: Option<Vec<Held>>,
}

/// The reason that `snapctl resolve` cannot proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the service is starting, moving or merging, or has two primaries")]
    Busy,
    #[error(
        "the primary does not have snapshot {0} of another branch yet; --force proceeds with what it has"
    )]
    Unavailable(u64),
    #[error("the primary reaches no majority of the nodes; --force overrides this")]
    Minority,
    #[error("the primary reaches no majority of the nodes, which a synchronous service needs")]
    NoQuorum,
    #[error("the snapshot precedes the fork, so it belongs to both branches")]
    Ambiguous,
}

impl Machine {
    pub fn is_switching(&self) -> bool {
        let pending = self.branches.switching.pending.as_ref();
        pending
            .zip(self.state.reign())
            .is_some_and(|(switch, leadership)| switch.from.run() == leadership.term.run())
    }

    /// Whether an operator has chosen the snapshot of the term that this node is claiming.
    pub(crate) const fn is_resolving(&self) -> bool {
        self.branches.switching.is_resolving
    }

    /// The newest snapshot of each branch, here and on the peers.
    fn available_tips(&self, now_ms: u64) -> impl Iterator<Item = &SnapshotSummary> {
        self.views(now_ms).flat_map(|(_, view)| &view.tips).chain(&self.branches.tips)
    }

    /// The stored branch that should replace the running one, and whether it has durable writes.
    fn better_branch(&self, now_ms: u64) -> Option<(SnapshotSummary, bool)> {
        if self.branches.settings?.has_helper || !self.config.changes || !self.arbitrates() {
            return None;
        }
        let (ledger, running) = (&self.branches.ledger, live(self.live_primary(now_ms)?));
        // A standby knows nothing of a new primary's traffic before its first answer.
        let is_informed = self.state.reign().is_some()
            || self
                .last_view(&running.term.node)
                .and_then(|view| view.primary)
                .is_some_and(|term| term.run() == running.term.run());
        let assumed = match ledger.get(running.term).origin.filter(|_| !is_informed) {
            Some(origin) => Held { seq: origin.seq, ..running },
            None => running,
        };
        let is_better = |tip: Held| {
            !ledger.contains(running, tip) && ledger.outranks(tip, assumed) && {
                let own = ledger.traffic(assumed, tip);
                !own.is_sustained && !own.is_durable
            }
        };
        let better = self.available_tips(now_ms).filter(|tip| is_better(position(tip)));
        let ranked = better.map(|tip| (ledger.traffic(position(tip), running), *tip));
        let (traffic, tip) = ranked.max_by_key(|(traffic, tip)| (*traffic, tip.seq))?;
        Some((tip, traffic.is_durable))
    }

    /// Whether clients wait, for at most `lonely_ms`, because the primary lacks durable writes that it can still adopt.
    pub fn awaits_better_branch(&self, now_ms: u64) -> bool {
        let since_ms = self.branches.switching.outranked_ms.unwrap_or(now_ms);
        now_ms.saturating_sub(since_ms) < self.config.timing.lonely_ms
            && self.better_branch(now_ms).is_some_and(|(_, is_durable)| is_durable)
    }

    fn may_switch(&self, now_ms: u64) -> bool {
        self.role() == Role::Server
            && !self.is_switching()
            && !self.branches.conditions.is_busy
            && !self.branches.arbitration.holds_output(now_ms)
            && self.rival(now_ms).is_none()
    }

    /// The newest snapshot in this node's store of the run of a term.
    pub(super) fn newest_stored(&self, term: Term) -> Option<SnapshotSummary> {
        let of_run = self.known.iter().filter(|one| one.whole && one.term.run() == term.run());
        of_run.max_by_key(|one| one.seq).copied()
    }

    pub(super) fn consider_switch(&mut self, now_ms: u64) {
        let better = self.better_branch(now_ms);
        let switching = &mut self.branches.switching;
        let since_ms = switching.outranked_ms.unwrap_or(now_ms);
        switching.outranked_ms = better.and_then(|(_, is_durable)| is_durable.then_some(since_ms));
        let Some((tip, _)) = better.filter(|_| now_ms >= switching.retry_ms) else { return };
        if !self.may_switch(now_ms) {
            return;
        }
        self.branches.switching.retry_ms = now_ms + self.config.timing.fresh_ms;
        match self.newest_stored(tip.term).filter(|stored| stored.seq >= tip.seq) {
            Some(stored) => self.begin_switch(stored, None),
            None => self.effects.push(Effect::Fetch(tip.id)),
        }
    }

    fn begin_switch(&mut self, to: SnapshotSummary, resolves: Option<Vec<Held>>) {
        self.branches.switching.pending =
            self.state.reign().map(|leadership| Switch { from: leadership.term, to, resolves });
        self.effects.push(Effect::Pause);
    }

    /// Continues from the branch of `keep` and settles all conflicts. Returns the snapshot that will be restored, or
    /// none if the branch is running already.
    pub fn resolve(
        &mut self,
        now_ms: u64,
        keep: Held,
        force: bool,
    ) -> Result<Option<SnapshotSummary>, Refusal> {
        let running = self.live_primary(now_ms).filter(|_| self.may_switch(now_ms)).ok_or(Refusal::Busy)?;
        if self.has_log() && !self.is_majority(self.reachable.len()) {
            return Err(Refusal::NoQuorum);
        }
        if !force && !self.is_majority(self.reachable.len()) {
            return Err(Refusal::Minority);
        }
        let (ledger, conflicts) = (&self.branches.ledger, self.divergences(running));
        let is_running = ledger.contains(live(running), keep);
        if is_running && conflicts.iter().any(|one| one.snapshot.is_some() && ledger.contains(one.tip, keep))
        {
            return Err(Refusal::Ambiguous);
        }
        let mut others: Vec<Held> = conflicts.iter().map(|conflict| conflict.tip).collect();
        let chosen = others.iter().position(|tip| !is_running && ledger.contains(*tip, keep));
        // An earlier resolution may have continued the branch in another run.
        let continued = self.branches.tips.iter().map(position).find(|tip| ledger.contains(*tip, keep));
        let target = chosen.map(|at| others[at]).or(continued).unwrap_or(keep);
        let needed = others.iter().map(|tip| Held { seq: ledger.get(tip.term).retained_seq, ..*tip });
        let needed: Vec<Held> = needed.filter(|_| !force).chain((!is_running).then_some(keep)).collect();
        needed.into_iter().try_for_each(|state| self.require(now_ms, state))?;
        if is_running {
            others.drain(..).for_each(|tip| self.pin_and_settle(tip));
            return Ok(None);
        }
        let stored = self.newest_stored(target.term).or_else(|| self.newest_stored(keep.term));
        let stored = stored.ok_or(Refusal::Unavailable(keep.seq))?;
        self.begin_switch(stored, Some(others));
        Ok(Some(stored))
    }

    /// Starts to fetch a run's newest snapshot unless this node has the run up to `state`.
    fn require(&mut self, now_ms: u64, state: Held) -> Result<(), Refusal> {
        if self.newest_stored(state.term).map_or(0, |stored| stored.seq) >= state.seq {
            return Ok(());
        }
        let of_run = self.available_tips(now_ms).filter(|tip| tip.term.run() == state.term.run());
        let fetch = of_run.max_by_key(|tip| tip.seq).map(|tip| Effect::Fetch(tip.id));
        self.effects.extend(fetch);
        Err(Refusal::Unavailable(state.seq))
    }

    fn pin_and_settle(&mut self, tip: Held) {
        let stored = self.state.reign().and_then(|leadership| self.stored_part(tip, leadership.term));
        if let Some(stored) = stored {
            self.branches.ledger.add(RunRecord { pinned_seq: stored.seq, ..RunRecord::new(stored.term) });
        }
        self.settle(tip);
    }

    pub(crate) fn paused(&mut self, now_ms: u64, seq: Option<u64>, random: &mut dyn Rng) {
        let is_switching = self.is_switching();
        let Some(Switch { from, to, resolves }) =
            self.branches.switching.pending.take().filter(|_| is_switching)
        else {
            return;
        };
        let Some(seq) = seq else {
            self.branches.switching.retry_ms = now_ms + self.config.timing.penalty_ms;
            return self.effects.push(Effect::Unpause);
        };
        // A rebase may have given the snapshot another id.
        let to = self.newest_stored(to.term).unwrap_or(to);
        self.effects.extend([Effect::Follow { term: None }, Effect::Stop]);
        self.enter_election(now_ms, Some(from), "the service continues from another branch");
        self.branches.switching.is_resolving = resolves.is_some();
        let term = self.claim(now_ms, Some(to), &BTreeMap::new(), random);
        self.branches.switching.is_resolving = false;
        self.branches.ledger.note_defeat(from, term);
        if let Some(others) = resolves {
            others.into_iter().for_each(|tip| self.pin_and_settle(tip));
            self.branches.ledger.add(RunRecord { pinned_seq: seq, ..RunRecord::new(from) });
            self.settle(live(from));
        }
    }
}
