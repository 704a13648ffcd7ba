//! Synchronous mode. The failover machine chooses the node that takes over, and the checkpoint log chooses its state.
//!
//! ```text
//!                                           ┌─ primary ─▶ leaving ── another node has the snapshot ─┐
//!   asynchronous ──▶ synchronous ──▶ bound ─┤                                                       ├─▶ asynchronous
//!                                           └─ standby ─▶ fetching ─ this node has the snapshot ────┘
//! ```
//!
//! The settings decide only whether output waits. The log chooses the state of a takeover until a snapshot with all of
//! its entries has replaced it.

mod campaign;
mod standby;

use std::collections::BTreeMap;

use rand::Rng;
use sustain_log::{Position, VoterStatus};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, Term, TermOrigin};

pub use self::campaign::{Campaign, Elected, NotElected, Origin, Purpose, Recovery};
pub use self::standby::HotMemory;
use super::{Effect, Machine, Role, State};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Asynchronous,
    /// Output waits for the commit of a checkpoint.
    Synchronous,
    /// The settings are asynchronous, but this node knows of no snapshot that has replaced the log.
    Bound,
    /// The primary has ended the log, and this standby still lacks a snapshot that is as new as this one.
    Fetching(Held),
    /// Output no longer waits, but some acknowledged writes are only in the log until a snapshot with at least this
    /// number is on another node.
    Leaving { seq: u64 },
}

/// The durability mode of a service on this node, and this node's part in the service's log.
#[derive(Debug, Default)]
pub struct SyncMode {
    mode: Mode,
    /// The term of the campaign whose outcome is awaited.
    campaign: Option<Term>,
    /// The earliest time for a running primary's next campaign.
    retry_ms: u64,
    /// The last term in which this process has won a campaign.
    won: Option<Term>,
    /// The term in which the driver has a leader for the log.
    leader: Option<Term>,
    /// The takeover in progress replays checkpoints that no snapshot has.
    has_tail: bool,
    /// The end of the newest log that a member without the service has reported.
    reported_end: Option<Position>,
    /// All logs up to this position are known to have been replaced by a snapshot that this node has stored.
    replaced_end: Option<Position>,
}

impl SyncMode {
    /// Makes output wait for commits.
    pub const fn enter(&mut self) {
        self.mode = Mode::Synchronous;
    }

    /// Makes the service asynchronous. If its guest runs here, snapshot `next_seq` is the first with all logged writes.
    pub fn leave(&mut self, next_seq: Option<u64>) {
        self.mode = next_seq.map_or(Mode::Bound, |seq| Mode::Leaving { seq });
        self.leader = None;
    }

    /// Records where the log of a member without the service ends.
    pub fn note_reported_end(&mut self, end: Position) {
        self.reported_end = self.reported_end.max(Some(end));
    }

    /// Records that no takeover needs the logs up to this position.
    pub fn note_replaced_end(&mut self, end: Position) {
        self.replaced_end = self.replaced_end.max(Some(end));
    }

    /// Whether a member has a log that began and was left while this node was away, and that may follow `snapshot`.
    fn has_missed_log(&self, snapshot: &SnapshotSummary) -> bool {
        self.reported_end.is_some_and(|end| end.term >= snapshot.term && Some(end) > self.replaced_end)
    }

    /// Whether the end of synchronous mode waits for the replication of a snapshot.
    pub const fn awaits_snapshot(&self) -> bool {
        matches!(self.mode, Mode::Leaving { .. })
    }

    /// Whether a successor of this node must replay the log.
    pub(crate) fn needs_replay(&self) -> bool {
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
        self.has_tail = elected.tail().iter().flatten().any(|entry| !entry.payload().is_empty());
        if self.mode == Mode::Synchronous {
            self.leader = self.won;
        } else if !matches!(elected.origin, Origin::Running) {
            self.mode = Mode::Bound;
        }
    }
}

impl Machine {
    /// Whether the settings give the service a log, to which its primary appends.
    pub fn is_logging(&self) -> bool {
        self.sync.mode == Mode::Synchronous
    }

    /// Whether a log chooses the state of the next takeover, whatever the settings say. A node must remember this
    /// across its restarts.
    pub fn has_log(&self) -> bool {
        self.sync.needs_replay()
    }

    /// The position up to which no takeover needs a log. A node must remember this across its restarts.
    pub const fn replaced_log_end(&self) -> Option<Position> {
        self.sync.replaced_end
    }

    /// Records that the logs of the primary have been replaced, if neither it nor this node is bound to one. `index` is
    /// the greatest that the primary has used, as of its last view.
    pub fn note_primary_log(&mut self, now_ms: u64, index: u64) {
        let is_bound = self.primary_lifecycle(now_ms).is_none_or(|lifecycle| lifecycle.is_sync);
        let term = self.primary_term().or(self.live_primary(now_ms).filter(|_| !is_bound));
        if let Some(term) = term.filter(|_| !self.has_log()) {
            self.sync.note_replaced_end(Position { term, index });
        }
    }

    pub const fn sync_mode(&mut self) -> &mut SyncMode {
        &mut self.sync
    }

    /// Records that snapshot `stored_seq` of this primary is on another node, or that no other node can be awaited.
    pub fn snapshot_replicated(&mut self, stored_seq: u64) {
        let Mode::Leaving { seq } = self.sync.mode else { return };
        if stored_seq >= seq {
            self.sync.mode = Mode::Asynchronous;
            self.note_log_replaced(seq);
        }
    }

    /// Whether this node is the primary of a synchronous service.
    pub fn commits_output(&self) -> bool {
        self.is_logging() && self.role() == Role::Server
    }

    /// Whether the service is asynchronous, but some writes that it acknowledged before are only in its log.
    pub fn is_leaving_sync(&self, now_ms: u64) -> bool {
        match self.sync.mode {
            Mode::Synchronous => false,
            Mode::Bound | Mode::Fetching(_) | Mode::Leaving { .. } => true,
            // The only standby could not take over alone until it has left the log too.
            Mode::Asynchronous if self.role() == Role::Server => {
                self.sync.won.is_some() && self.storing_peers() == 1 && self.is_log_reported(now_ms)
            }
            Mode::Asynchronous => !self.has_primary(now_ms) && self.is_log_reported(now_ms),
        }
    }

    fn is_log_reported(&self, now_ms: u64) -> bool {
        self.views(now_ms).any(|(_, view)| view.lifecycle.is_sync)
    }

    /// The point from which a primary continues, for the replay of requests. There is none if the primary may have
    /// replayed a log too, which can include any request of its predecessor.
    pub fn origin_without_log(&self, term: &Term) -> Option<TermOrigin> {
        let mut views = self.config.peers.iter().filter_map(|peer| self.last_view(peer));
        if self.has_log() || views.any(|view| view.lifecycle.is_sync) {
            return None;
        }
        self.origin(term)
    }

    /// The number of peers for which the durability of a snapshot may wait. A synchronous service treats a peer with a
    /// sick disk as dead, because otherwise no snapshot would replace the older ones.
    pub fn awaited_peers(&self, now_ms: u64) -> usize {
        if self.is_logging() { self.healthy_stores(now_ms) } else { self.reachable_stores() }
    }

    /// Begins the takeover from `snapshot` that this node has claimed. The takeover recovers the log if any node says
    /// that there is one, because this node's settings may lag behind those of the lost primary.
    pub(crate) fn begin_takeover(&mut self, now_ms: u64, term: Term, snapshot: SnapshotSummary) {
        if !self.has_log() && self.sync.has_missed_log(&snapshot) {
            self.sync.mode = Mode::Bound;
        }
        let lost = self.last_view(&snapshot.term.node);
        if self.has_log() || self.is_log_reported(now_ms) || lost.is_some_and(|view| view.lifecycle.is_sync) {
            let is_forced = self.order_options(term).accepts_loss;
            let purpose =
                if self.is_resolving() { Purpose::Switch(snapshot) } else { Purpose::Restore(snapshot) };
            self.begin_campaign(Campaign { term, purpose, is_forced });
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
    pub fn force_new_log(&mut self, term: Term, voters: &[VoterStatus]) -> bool {
        let lost = voters.iter().filter(|voter| voter.is_lost).count();
        if !self.is_logging() || 2 * lost < voters.len() {
            return false;
        }
        self.begin_campaign(Campaign {
            term,
            purpose: Purpose::Running { is_first_boot: false },
            is_forced: true,
        });
        true
    }

    /// The next mode of a node that is not the primary. Only the primary's word and a stored snapshot end its log.
    fn standby_mode(&self, now_ms: u64) -> Mode {
        let primary_has_log = self.primary_lifecycle(now_ms).map(|lifecycle| lifecycle.is_sync);
        match (self.sync.mode, primary_has_log) {
            (Mode::Synchronous, _) => Mode::Synchronous,
            (Mode::Leaving { .. }, _) | (_, Some(true)) => Mode::Bound,
            (Mode::Fetching(wanted), _) if self.has_stored(wanted) => Mode::Asynchronous,
            (Mode::Fetching(wanted), _) if self.following() != Some(wanted.term) => Mode::Bound,
            (Mode::Bound, Some(false)) => match &self.watermark {
                Some(mark) if self.following() == Some(mark.term) => {
                    Mode::Fetching(Held { term: mark.term, seq: mark.running_seq })
                }
                _ => Mode::Bound,
            },
            (mode, _) => mode,
        }
    }

    /// Whether this node has all of a snapshot on the branch of `wanted` that is at least as new.
    pub(crate) fn has_stored(&self, wanted: Held) -> bool {
        let branch = Held { seq: u64::MAX, ..wanted };
        let mut recent = self.known.iter().filter(|one| one.whole && one.seq >= wanted.seq);
        recent.any(|one| self.includes(branch, Held { term: one.term, seq: one.seq }))
    }

    /// Advances the end of the log, and makes a synchronous primary without a log begin one.
    pub(crate) fn tick_sync_mode(&mut self, now_ms: u64) {
        let State::Server(leadership) = self.state else {
            self.sync.mode = self.standby_mode(now_ms);
            return;
        };
        let term = leadership.term;
        let first_seq = leadership.begun_seq() + 1;
        let has_tail = std::mem::take(&mut self.sync.has_tail);
        if self.sync.mode == Mode::Bound {
            self.sync.mode = if has_tail { Mode::Leaving { seq: first_seq } } else { Mode::Asynchronous };
        }
        if let Some(mark) = &self.watermark
            && mark.term == term
            && self.reachable.is_empty()
        {
            self.snapshot_replicated(mark.running_seq);
        }
        if !self.is_logging() && self.sync.won == Some(term) {
            self.note_logged_traffic(term);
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
    pub(crate) fn campaign_ended(
        &mut self,
        now_ms: u64,
        term: Term,
        outcome: Result<Elected, NotElected>,
        random: &mut dyn Rng,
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
        self.note_log_fates(&elected);
        self.sync.elected(&elected);
        let Campaign { term, purpose, .. } = elected.campaign;
        self.effects.push(Effect::Lead(Box::new(elected)));
        if let Purpose::Restore(snapshot) | Purpose::Switch(snapshot) = purpose {
            self.effects.push(Effect::Gather { term, snapshot: snapshot.id });
        }
    }

    /// Ends this node's term, which cannot commit because a replica of the log has promised a greater one.
    pub(crate) fn superseded(&mut self, now_ms: u64, greater: Term) {
        if let Some(term) = self.state.leading_term() {
            self.greatest = self.greatest.max(Some(greater));
            self.abandon(now_ms, term, "a replica of the log has promised a greater term");
        }
    }
}
