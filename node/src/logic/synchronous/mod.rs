//! Synchronous mode. The failover machine chooses the node that takes over, and the checkpoint log chooses its state.
//!
//! ```text
//!   asynchronous ──▶ synchronous ──▶ leaving ──▶ asynchronous, once another node has a snapshot of the whole log
//! ```

mod campaign;
mod standby;

use std::collections::BTreeMap;

use rand::RngCore;
use sustain_log::VoterStatus;
use sustain_proto::wire::{RunRecord, SnapshotSummary};
use sustain_proto::{Term, TermOrigin};

pub(crate) use self::campaign::{Campaign, Elected, NotElected, Origin, Purpose, Recovery};
pub(crate) use self::standby::HotMemory;
use super::{Effect, Machine, Role, State};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Asynchronous,
    /// Output waits for the commit of a checkpoint.
    Synchronous,
    /// Output no longer waits, but some acknowledged writes are only in the log until a snapshot with at least this
    /// number is on another node.
    Leaving { seq: u64 },
}

/// The durability mode of a service on this node, and this node's part in the service's log.
#[derive(Debug, Default)]
pub(crate) struct SyncMode {
    mode: Mode,
    /// The term of the campaign whose outcome is awaited.
    campaign: Option<Term>,
    /// The earliest time for a running primary's next campaign.
    retry_ms: u64,
    /// The last term in which this process has won a campaign.
    won: Option<Term>,
    /// The term in which the driver has a leader for the log.
    leader: Option<Term>,
}

impl SyncMode {
    /// Makes output wait for commits.
    pub(crate) const fn enter(&mut self) {
        self.mode = Mode::Synchronous;
    }

    /// Makes the service asynchronous. If its guest runs here, snapshot `next_seq` is the first with all logged writes.
    pub(crate) fn leave(&mut self, next_seq: Option<u64>) {
        self.mode = next_seq.map_or(Mode::Asynchronous, |seq| Mode::Leaving { seq });
        self.leader = None;
    }

    /// Records that snapshot `stored_seq` of this primary is on another node, or that no other node can be awaited.
    pub(crate) fn snapshot_replicated(&mut self, stored_seq: u64) {
        if matches!(self.mode, Mode::Leaving { seq } if stored_seq >= seq) {
            self.mode = Mode::Asynchronous;
        }
    }

    /// Whether the end of synchronous mode waits for the replication of a snapshot.
    pub(crate) const fn awaits_snapshot(&self) -> bool {
        matches!(self.mode, Mode::Leaving { .. })
    }

    /// Whether a successor of this node must replay the log.
    pub(super) fn needs_replay(&self) -> bool {
        self.mode != Mode::Asynchronous
    }

    fn is_campaign_due(&self, now_ms: u64, term: Term) -> bool {
        self.mode == Mode::Synchronous
            && self.leader != Some(term)
            && self.campaign != Some(term)
            && now_ms >= self.retry_ms
    }

    fn elected(&mut self, elected: &Elected) {
        self.won = Some(elected.campaign.term);
        if self.mode == Mode::Synchronous {
            self.leader = self.won;
        } else if matches!(elected.origin, Origin::Log(_)) {
            self.mode = Mode::Leaving { seq: 0 };
        }
    }
}

impl Machine {
    /// Whether output waits for the commit of a checkpoint.
    pub(crate) fn is_sync(&self) -> bool {
        self.sync.mode == Mode::Synchronous
    }

    pub(crate) const fn sync_mode(&mut self) -> &mut SyncMode {
        &mut self.sync
    }

    /// Whether this node is the primary of a synchronous service.
    pub(crate) fn commits_output(&self) -> bool {
        self.is_sync() && self.role() == Role::Server
    }

    /// Whether the service is asynchronous, but some writes that it acknowledged before are only in its log.
    pub(crate) fn is_leaving_sync(&self, now_ms: u64) -> bool {
        match self.sync.mode {
            Mode::Synchronous => false,
            Mode::Leaving { .. } => true,
            Mode::Asynchronous => {
                let view = self.live_primary(now_ms).and_then(|term| self.last_view(&term.node));
                view.is_some_and(|view| view.lifecycle.is_sync)
            }
        }
    }

    /// The point from which a primary continues, for the replay of requests. There is none if the primary may have
    /// replayed a log too, which can include any request of its predecessor.
    pub(crate) fn origin_without_log(&self, term: &Term) -> Option<TermOrigin> {
        let mut views = self.config.peers.iter().filter_map(|peer| self.last_view(peer));
        if self.is_sync() || views.any(|view| view.lifecycle.is_sync) {
            return None;
        }
        self.origin(term)
    }

    /// The number of peers for which the durability of a snapshot may wait. A synchronous service treats a peer with a
    /// sick disk as dead, because otherwise no snapshot would replace the older ones.
    pub(crate) fn awaited_peers(&self, now_ms: u64) -> usize {
        if self.is_sync() { self.healthy_stores(now_ms) } else { self.reachable_stores() }
    }

    /// Begins the takeover from `snapshot` that this node has claimed. The takeover recovers the log if any node says
    /// that there is one, because this node's settings may lag behind those of the lost primary.
    pub(super) fn begin_takeover(&mut self, now_ms: u64, term: Term, snapshot: SnapshotSummary) {
        let lost = self.last_view(&snapshot.term.node);
        let is_reported =
            self.views(now_ms).map(|(_, view)| view).chain(lost).any(|view| view.lifecycle.is_sync);
        if self.sync.needs_replay() || is_reported {
            let is_forced = self.order_options(term).accepts_loss;
            self.begin_campaign(Campaign { term, purpose: Purpose::Restore(snapshot), is_forced });
        } else {
            self.effects.push(Effect::Gather { term, snapshot: snapshot.id });
        }
    }

    fn begin_campaign(&mut self, campaign: Campaign) {
        self.sync.campaign = Some(campaign.term);
        self.effects.push(Effect::Campaign(campaign));
    }

    /// Makes a running primary begin a new log on an operator's order, if the log with these voters can never commit
    /// again. Returns whether it does. A primary that leads no log has no voters.
    pub(crate) fn force_new_log(&mut self, term: Term, voters: &[VoterStatus]) -> bool {
        let lost = voters.iter().filter(|voter| voter.is_lost).count();
        if !self.is_sync() || 2 * lost < voters.len() {
            return false;
        }
        self.begin_campaign(Campaign {
            term,
            purpose: Purpose::Running { is_first_boot: false },
            is_forced: true,
        });
        true
    }

    /// Ends the wait for a snapshot when no node needs it, and makes a synchronous primary without a log begin one.
    pub(super) fn tick_sync_mode(&mut self, now_ms: u64) {
        if self.sync.awaits_snapshot()
            && self.live_primary(now_ms).is_some_and(|term| term.node != self.config.node)
        {
            self.sync.mode = Mode::Asynchronous;
        }
        let State::Server(leadership) = self.state else { return };
        let term = leadership.term;
        if let Some(mark) = &self.watermark {
            if mark.term == term && self.reachable.is_empty() {
                self.sync.snapshot_replicated(mark.running_seq);
            }
        }
        if self.sync.is_campaign_due(now_ms, term) {
            let is_first_boot = leadership.origin.is_none() && self.sync.won != Some(term);
            self.begin_campaign(Campaign {
                term,
                purpose: Purpose::Running { is_first_boot },
                is_forced: false,
            });
        }
    }

    /// Acts on the outcome of this node's campaign in `term`, unless that campaign was abandoned.
    pub(super) fn campaign_ended(
        &mut self,
        now_ms: u64,
        term: Term,
        outcome: Result<Elected, NotElected>,
        random: &mut dyn RngCore,
    ) {
        if self.state.leading_term() != Some(term) || self.sync.campaign != Some(term) {
            return;
        }
        self.sync.campaign = None;
        let is_takeover = self.role() == Role::Gathering;
        match outcome {
            Ok(elected) => self.lead(elected),
            Err(NotElected::Superseded(greater)) => {
                self.repeat_order(now_ms);
                self.superseded(now_ms, greater);
            }
            // A term names its first snapshot, so another snapshot needs another term.
            Err(NotElected::Propose(snapshot)) if is_takeover => {
                self.transfer_order();
                self.learn_term(snapshot.term, snapshot.origin);
                self.claim(now_ms, Some(*snapshot), &BTreeMap::new(), random);
            }
            Err(why) => {
                self.sync.retry_ms = now_ms + self.config.timing.poll_ms;
                self.effects.push(Effect::NotElected { why, is_takeover });
                // Other nodes try the takeover next, as they may reach more voters.
                if is_takeover {
                    self.penalty_until_ms = now_ms + self.config.timing.claim_ms;
                    self.abandon(now_ms, term, "the log has no quorum");
                }
            }
        }
    }

    fn lead(&mut self, elected: Elected) {
        // The snapshots of these terms that the takeover does not continue have nothing that a client was told, so
        // they can be pruned.
        for term in elected.recovered_terms() {
            self.branches.ledger.add(RunRecord { observed_seq: Some(u64::MAX), ..RunRecord::new(term) });
        }
        self.sync.elected(&elected);
        let Campaign { term, purpose, .. } = elected.campaign;
        self.effects.push(Effect::Lead(Box::new(elected)));
        if let Purpose::Restore(snapshot) = purpose {
            self.effects.push(Effect::Gather { term, snapshot: snapshot.id });
        }
    }

    /// Ends this node's term, which cannot commit because a replica of the log has promised a greater one.
    pub(super) fn superseded(&mut self, now_ms: u64, greater: Term) {
        if let Some(term) = self.state.leading_term() {
            self.greatest = self.greatest.max(Some(greater));
            self.abandon(now_ms, term, "a replica of the log has promised a greater term");
        }
    }
}
