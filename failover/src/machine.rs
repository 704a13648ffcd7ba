//! The failover state machine of one service on one node.
//!
//! ```text
//!                 heartbeat timeout,             won, nothing was ever stored,
//!                 and no veto                    and this is the first primary
//!   ┌───────────┐ ─────────────────▶ ┌──────────┐ ─────────────────────────────┐
//!   │  standby  │                    │ electing │                              ▼
//!   └───────────┘ ◀───────────────── └──────────┘ ──── won ───▶ ┌───────────┐ ┌───────────┐
//!      ▲   another won, a veto,        ▲  ▲  ▲                  │ gathering │▶│ restoring │
//!      │   or a primary is heard       │  │  │ unavailable      └───────────┘ └───────────┘
//!      │ stopped                       │  │  └──────────────────────┘ │  failed   │ │ runs
//!   ┌──────────┐                       │  └───────────────────────────┼───────────┘ ▼
//!   │ yielding │ ◀── another wins ─────┼──────────────────────────────┘       ┌─────────┐
//!   └──────────┘ ◀── another wins ─────┼───────────────────────────────────── │ primary │
//!                                      └────────────── VM exits ───────────── └─────────┘
//! ```
//!
//! The standby is [`Role::Candidate`] and the primary is [`Role::Server`].
//!
//! When two primaries meet, `branches` decides which one continues. The other stops its VM, and its snapshots stay in
//! the stores as a branch. If the service has state, it is *merging* before that: the VM pauses after a last snapshot
//! until the other nodes have that, or the winner is lost. Time is an argument, in milliseconds of any monotonic
//! clock.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use sustain_proto::wire::{Heartbeat, SnapshotSummary};
use sustain_proto::{Lineage, NodeId, ServiceName, SnapshotId, Term, TermOrigin};

use super::branches::Branches;
use super::election::failures::Failures;
use super::handover::target::Successor;
use super::jitter::Jitter;
use super::shutdown::Shutdowns;
use super::state::{Leadership, is_legal};
use super::synchronous::SyncMode;
use super::view::Obstacle;
use super::{Effect, ElectionRule, Input, Role, State, Timing};

/// The initial configuration of a [`Machine`].
#[derive(Debug, Clone)]
pub struct MachineConfig {
    /// The service.
    pub service: ServiceName,
    /// This node.
    pub node: NodeId,
    /// All other members at startup. The event `Members` reports changes.
    pub peers: BTreeSet<NodeId>,
    /// This node's static priority.
    pub priority: u32,
    /// Whether this node may and can run the service.
    pub eligible: bool,
    /// Whether this node is the service's first primary.
    pub first: bool,
    /// Whether serving changes the service's state. If so, a primary that steps down preserves its branch for a
    /// merge.
    pub changes: bool,
    /// Whether the service must never have two primaries at once. See `quorum.rs`.
    pub quorum: bool,
    /// Timeouts and intervals.
    pub timing: Timing,
}

/// The primary that this node follows, and the time of its last heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Heard {
    pub(crate) term: Term,
    pub(crate) at_ms: u64,
}

/// The state machine; see the module's diagram.
pub struct Machine {
    pub(crate) config: MachineConfig,
    pub(crate) rule: Box<dyn ElectionRule>,
    pub(crate) state: State,
    pub(crate) reachable: BTreeSet<NodeId>,
    /// The peers that vote, but store no snapshots.
    pub(crate) witnesses: BTreeSet<NodeId>,
    /// The peers that recently confirmed that they know of no greater term than this node's.
    pub(crate) acknowledged: BTreeSet<NodeId>,
    pub(crate) heard: Option<Heard>,
    /// The jitter of that primary's heartbeats.
    pub(crate) jitter: Jitter,
    /// The measured round-trip time to the most distant peer.
    round_trip_ms: u64,
    /// The last term whose primary announced that it has stopped.
    pub(crate) stopped_term: Option<Term>,
    pub(crate) greatest: Option<Term>,
    pub(crate) lineage: Lineage,
    pub(crate) known: Vec<SnapshotSummary>,
    /// The number of failures to gather each snapshot since the last successful restore.
    pub(crate) fetch_failures: BTreeMap<SnapshotId, u32>,
    pub(crate) branches: Branches,
    pub(crate) sync: SyncMode,
    /// When this node last heard or was a primary, or else when it started.
    pub(crate) primary_seen_ms: u64,
    pub(crate) failures: Failures,
    pub(crate) penalty_until_ms: u64,
    /// The elections that this node has not won since a primary was last established.
    pub(crate) declined: u32,
    /// The greatest term that was known then.
    pub(crate) established: Option<Term>,
    /// This node can decrypt its newest snapshot.
    pub(crate) readable: bool,
    /// This node's store has a snapshot of the service, which may be damaged or incomplete.
    pub(crate) has_manifests: bool,
    /// This node is shutting down.
    pub(crate) leaving: bool,
    pub(crate) shutdowns: Shutdowns,
    /// The term whose primary is handing the service over to this node.
    pub(crate) favoured: Option<Term>,
    /// This node's last claim was its first after a handover. If that takeover fails, the node is preferred once more,
    /// because the cause may have passed. Clients would wait too long for further tries.
    pub(crate) has_second_try: bool,
    pub(crate) successor: Option<Successor>,
    pub(crate) round: u64,
    pub(crate) effects: Vec<Effect>,
    pub(crate) started_ms: u64,
    pub(crate) watermark: Option<Heartbeat>,
    pub(crate) obstacle: Option<Obstacle>,
    pub(crate) starting: bool,
    pub(crate) ticked_ms: u64,
    heartbeat_due_ms: u64,
}

impl Machine {
    /// Creates a machine that starts as a standby.
    #[must_use]
    pub fn new(config: MachineConfig, rule: Box<dyn ElectionRule>, now_ms: u64) -> Self {
        let patient_until_ms = now_ms + config.timing.quiet_ms;
        Self {
            config,
            rule,
            state: State::Candidate { patient_until_ms },
            reachable: BTreeSet::new(),
            witnesses: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            heard: None,
            jitter: Jitter::default(),
            round_trip_ms: 0,
            stopped_term: None,
            greatest: None,
            lineage: Lineage::default(),
            known: Vec::new(),
            fetch_failures: BTreeMap::new(),
            branches: Branches::default(),
            sync: SyncMode::default(),
            primary_seen_ms: now_ms,
            failures: Failures::default(),
            penalty_until_ms: 0,
            declined: 0,
            established: None,
            readable: true,
            has_manifests: false,
            leaving: false,
            shutdowns: Shutdowns::default(),
            favoured: None,
            has_second_try: false,
            successor: None,
            round: 0,
            effects: Vec::new(),
            started_ms: now_ms,
            watermark: None,
            obstacle: None,
            starting: true,
            ticked_ms: now_ms,
            heartbeat_due_ms: now_ms,
        }
    }

    /// Handles one input, after which the caller takes the effects. `random` is used only for the nonces of terms.
    pub fn input(&mut self, now_ms: u64, input: Input, random: &mut dyn Rng) {
        match input {
            Input::Tick => self.tick(now_ms, random),
            Input::Heartbeat(heartbeat) => self.heartbeat(now_ms, heartbeat),
            Input::Peer { node, reachable } => self.peer(now_ms, node, reachable),
            Input::Members(peers) => self.members(now_ms, peers, random),
            Input::Polled { from, lost } => self.polled(now_ms, from, lost),
            Input::Ballot { from, round, ballot } => self.ballot_arrived(now_ms, from, round, ballot, random),
            Input::Claimed { term, origin } => self.observe_primary(now_ms, term, origin),
            Input::Acknowledged { from, term } => self.acknowledge(from, term),
            Input::Known(known) => self.learn(known),
            Input::Readable(readable) => self.readable = readable,
            Input::HasManifests(has_manifests) => self.has_manifests = has_manifests,
            Input::Gathered { term } => self.gathered(term),
            Input::GatherFailed { term, snapshot } => self.gather_failed(now_ms, term, snapshot),
            Input::Renamed { term, former, current } => self.renamed(term, former, current),
            Input::Prepared { term } => self.prepared(now_ms, term),
            Input::Running { term } => self.running(now_ms, term),
            Input::StartFailed { term } => self.start_failed(now_ms, term),
            Input::Exited { term } => self.exited(now_ms, term),
            Input::Silent { term } => self.unhealthy(now_ms, term),
            Input::Leaving => self.leave(now_ms),
            Input::Favoured { term } => self.favour(term),
            Input::HandedOver { term } => self.handed_over(now_ms, term),
            Input::Kept { term } => self.end_merging(term, "the other nodes have stored this branch"),
            Input::Stopped => self.stopped(now_ms),
            Input::Taken { seq } => self.taken(seq),
            Input::Durable { snapshot, seq, level } => self.durable(snapshot, seq, level),
            Input::Answer { from, answer } => self.answered(now_ms, from, answer),
            Input::Verdict { attempt, winner } => self.verdict(now_ms, attempt, winner),
            Input::Renewed { term, origin } => self.renewed(now_ms, term, origin),
            Input::Paused(seq) => self.paused(now_ms, seq, random),
            Input::NodeFailed { term } => self.abandon(now_ms, term, "this node cannot run the service"),
            Input::LogElection { term, outcome } => self.campaign_ended(now_ms, term, *outcome, random),
            Input::Superseded(greater) => self.superseded(now_ms, greater),
        }
        self.track_missed_term(now_ms);
    }

    /// Removes and returns the instructions for the driver, oldest first.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Takes the round-trip time to the most distant peer. Timeouts grow with it.
    pub const fn set_round_trip_ms(&mut self, round_trip_ms: u64) {
        self.round_trip_ms = round_trip_ms;
    }

    /// Scales a heartbeat timeout by the observed jitter, and allows for the retransmission of a lost heartbeat.
    pub(crate) fn adaptive_timeout_ms(&self, configured_ms: u64) -> u64 {
        self.jitter.stretch(configured_ms, self.config.timing.suspect_ms) + 2 * self.round_trip_ms
    }

    /// Extends the time to wait for a peer's answer as the cluster extends that of the request.
    pub(crate) const fn answer_timeout_ms(&self, configured_ms: u64) -> u64 {
        configured_ms + 4 * self.round_trip_ms
    }

    /// Whether this node may and can run the service at all.
    pub(crate) fn able(&self) -> bool {
        self.config.eligible && self.readable && !self.leaving && !self.branches.conditions.is_disqualified
    }

    pub fn eligible(&self, now_ms: u64) -> bool {
        self.able() && now_ms >= self.penalty_until_ms
    }

    pub(crate) fn enter(&mut self, state: State, term: Option<Term>, why: &'static str) {
        let from = self.state.role();
        let to = state.role();
        debug_assert!(from == to || is_legal(from, to), "{from:?} to {to:?} is not in the diagram");
        self.state = state;
        if from != to {
            self.effects.push(Effect::Changed { from, to, term, why });
        }
    }

    pub(crate) fn learn_term(&mut self, term: Term, origin: Option<TermOrigin>) {
        self.lineage.learn_term(term, origin);
        self.branches.ledger.note_term(term, origin);
        self.greatest = self.greatest.max(Some(term));
    }

    fn tick(&mut self, now_ms: u64, random: &mut dyn Rng) {
        let timing = self.config.timing;
        let gap_ms = now_ms.saturating_sub(self.ticked_ms);
        self.ticked_ms = now_ms;
        if gap_ms > timing.stall_ms {
            // Heartbeats may be queued unread, so a node that stalled must not suspect the primary.
            if let Some(heard) = &mut self.heard {
                heard.at_ms = now_ms;
            }
            self.primary_seen_ms += gap_ms;
        }
        self.tick_branches(now_ms, gap_ms);
        self.tick_sync_mode(now_ms);
        match &self.state {
            // Without a majority, it would otherwise poll every few seconds for as long as the others are away.
            State::Candidate { patient_until_ms } if !self.reaches_enough() => {
                if self.has_log() && now_ms >= *patient_until_ms && self.live_primary(now_ms).is_none() {
                    let answered = self.reachable.len() + 1;
                    let nodes = self.config.peers.len() + 1;
                    self.obstacle = Some(Obstacle::TooFewAnswer { answered, nodes, for_ever: true });
                }
            }
            State::Candidate { patient_until_ms } if now_ms >= *patient_until_ms => match self.heard {
                Some(heard)
                    if now_ms.saturating_sub(heard.at_ms) <= self.adaptive_timeout_ms(timing.suspect_ms) => {}
                Some(heard) => self.elect(now_ms, Some(heard.term), "heartbeat from primary timed out"),
                None => self.elect(now_ms, None, "no primary found"),
            },
            State::Electing { deadline_ms, .. } if now_ms >= *deadline_ms => {
                self.count_ballots(now_ms, random)
            }
            State::Gathering(leadership) | State::Restoring(leadership) | State::Server(leadership) => {
                if now_ms >= self.heartbeat_due_ms {
                    let leadership = *leadership;
                    self.send_heartbeat(now_ms, &leadership);
                }
            }
            State::Merging(leadership) => {
                let term = leadership.term;
                self.await_merge(now_ms, term);
            }
            State::Candidate { .. } | State::Electing { .. } | State::Yielding => {}
        }
    }

    pub(crate) fn send_heartbeat(&mut self, now_ms: u64, leadership: &Leadership) {
        self.heartbeat_due_ms = now_ms + self.config.timing.heartbeat_ms;
        self.primary_seen_ms = now_ms;
        let before = self.watermark.take().filter(|heartbeat| heartbeat.term == leadership.term);
        let heartbeat = before.unwrap_or_else(|| Heartbeat {
            service: self.config.service.clone(),
            term: leadership.term,
            origin: leadership.origin,
            running_seq: leadership.begun_seq(),
            durable: None,
            level: 0,
        });
        if self.state.role() == Role::Server {
            self.failures.forget_if_alive(now_ms, &heartbeat);
        }
        self.watermark = Some(heartbeat.clone());
        self.effects.push(Effect::Heartbeat(heartbeat));
        self.request_acknowledgements(leadership);
    }

    fn learn(&mut self, known: Vec<SnapshotSummary>) {
        for summary in known.chunk_by(|one, next| one.term == next.term).filter_map(<[_]>::first) {
            self.learn_term(summary.term, summary.origin);
        }
        self.known = known;
        self.note_stored();
    }

    fn gathered(&mut self, term: Term) {
        let State::Gathering(leadership) = self.state else { return };
        let Some(snapshot) = leadership.parent.filter(|_| leadership.term == term) else { return };
        self.enter(State::Restoring(leadership), Some(term), "the snapshot can be restored");
        self.effects.push(Effect::Prepare { term, snapshot });
    }

    fn prepared(&mut self, now_ms: u64, term: Term) {
        let State::Restoring(leadership) = self.state else { return };
        let Some(parent) = leadership.parent.filter(|_| leadership.term == term) else { return };
        if self.greatest > Some(term) && !self.arbitrates() {
            // Another node's claim arrived in the meantime. Its heartbeats will identify it.
            self.enter(State::Yielding, self.greatest, "a greater term is known");
            self.effects.push(Effect::Stop);
            return;
        }
        self.send_heartbeat(now_ms, &leadership);
        self.effects.push(Effect::Resume { term, origin: leadership.origin, parent });
    }

    fn running(&mut self, now_ms: u64, term: Term) {
        let State::Restoring(leadership) = self.state else { return };
        if leadership.term == term {
            self.fetch_failures.clear();
            self.has_second_try = false;
            self.failures.see(now_ms, term);
            self.enter(State::Server(leadership), Some(term), "the VM is running");
            self.effects.push(Effect::Follow { term: Some(term) });
        }
    }

    /// Ends this node's term without counting a failure against the snapshot.
    pub(crate) fn abandon(&mut self, now_ms: u64, term: Term, why: &'static str) {
        if self.state.leading_term() == Some(term) {
            if self.role() == Role::Server {
                self.effects.push(Effect::Follow { term: None });
            }
            self.effects.push(Effect::Stop);
            self.elect(now_ms, Some(term), why);
        }
    }

    fn stopped(&mut self, now_ms: u64) {
        if matches!(self.state, State::Yielding) {
            let patient_until_ms = now_ms + self.answer_timeout_ms(self.config.timing.claim_ms);
            self.enter(State::Candidate { patient_until_ms }, self.greatest, "the VM has stopped");
        }
    }

    fn taken(&mut self, seq: u64) {
        self.note_observed(seq);
        if let (Some(_), Some(watermark)) = (self.state.reign(), &mut self.watermark) {
            watermark.running_seq = watermark.running_seq.max(seq);
        }
    }

    fn durable(&mut self, snapshot: SnapshotId, seq: u64, level: u32) {
        let (Some(_), Some(watermark)) = (self.state.reign(), &mut self.watermark) else { return };
        if watermark.durable.is_none_or(|(_, before)| seq >= before) {
            watermark.durable = Some((snapshot, seq));
            watermark.level = level;
            self.branches.ledger.note_durable(watermark.term, seq);
        }
    }
}
