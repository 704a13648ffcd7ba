//! The state machine of P2, for one service on one node.
//!
//! ```text
//!                 heartbeats stay out            won, nothing restorable was ever
//!                 and nobody objects             stored, and this is the first server
//!   ┌───────────┐ ─────────────────▶ ┌──────────┐ ─────────────────────────────┐
//!   │ candidate │                    │ electing │                              ▼
//!   └───────────┘ ◀───────────────── └──────────┘ ──── won ───▶ ┌───────────┐ ┌───────────┐
//!      ▲   another won, objection,     ▲  ▲  ▲                  │ gathering │▶│ restoring │
//!      │   or a server is heard        │  │  │ can't be had     └───────────┘ └───────────┘
//!      │ stopped                       │  │  └──────────────────────┘ │  failed   │ │ runs
//!   ┌──────────┐                       │  └───────────────────────────┼───────────┘ ▼
//!   │ yielding │ ◀── another wins ─────┼──────────────────────────────┘       ┌────────┐
//!   └──────────┘ ◀── another wins ─────┼───────────────────────────────────── │ server │
//!                                      └────────────── VM exits ───────────── └────────┘
//! ```
//!
//! When two primaries meet, `branches` decides which one continues. The other stops its VM, and its snapshots stay in
//! the stores as a branch. If the service has state, it is *merging* before that: the VM pauses after a last snapshot
//! until the other nodes have that, or the winner is lost. Time comes as an argument, in milliseconds of any
//! monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngCore;
use sustain_proto::wire::{Heartbeat, SnapshotSummary};
use sustain_proto::{Lineage, NodeId, ServiceName, SnapshotId, Term, TermOrigin};

use super::branches::Branches;
use super::failures::Failures;
use super::gaps::Gaps;
use super::state::{Reign, is_legal};
use super::view::Obstacle;
use super::{Action, ElectionRule, Event, Role, State, Timing};

/// What a machine is told once.
#[derive(Debug, Clone)]
pub struct MachineConfig {
    /// The service.
    pub service: ServiceName,
    /// This node.
    pub node: NodeId,
    /// All other members at the start (P41); [`Event::Members`] tells of changes.
    pub peers: BTreeSet<NodeId>,
    /// This node's static priority (P20).
    pub priority: u32,
    /// Whether this node may and can run the service.
    pub eligible: bool,
    /// Whether this node is the service's first server (P41).
    pub first: bool,
    /// Whether serving changes the service's state. What a server did is then kept for a merge when it steps down
    /// (P24).
    pub changes: bool,
    /// Whether there must not be two servers at once (P31, P32): `quorum.rs`.
    pub quorum: bool,
    /// Waits and intervals.
    pub timing: Timing,
}

/// The server that is followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) term: Term,
    pub(super) at_ms: u64,
}

/// The state machine; see the module's diagram.
pub struct Machine {
    pub(super) config: MachineConfig,
    pub(super) rule: Box<dyn ElectionRule>,
    pub(super) state: State,
    pub(super) reachable: BTreeSet<NodeId>,
    /// Who has said lately that it knows of no greater term than this node's own.
    pub(super) acknowledged: BTreeSet<NodeId>,
    pub(super) heard: Option<Heard>,
    /// How irregularly that one is heard.
    pub(super) gaps: Gaps,
    /// The last term whose server has said itself that it serves no more.
    pub(super) over: Option<Term>,
    pub(super) greatest: Option<Term>,
    pub(super) lineage: Lineage,
    pub(super) known: Vec<SnapshotSummary>,
    /// How often each snapshot could not be gathered since the last successful restore (P14).
    pub(super) fetch_failures: BTreeMap<SnapshotId, u32>,
    pub(super) branches: Branches,
    /// When this node last heard or was a primary, or else when it started.
    pub(super) primary_seen_ms: u64,
    pub(super) failures: Failures,
    pub(super) penalty_until_ms: u64,
    /// The newest snapshot here can be opened here.
    pub(super) readable: bool,
    /// This node is to end.
    pub(super) leaving: bool,
    /// The term whose server gives the service to this node.
    pub(super) favoured: Option<Term>,
    pub(super) round: u64,
    pub(super) actions: Vec<Action>,
    pub(super) started_ms: u64,
    pub(super) watermark: Option<Heartbeat>,
    pub(super) obstacle: Option<Obstacle>,
    pub(super) starting: bool,
    pub(super) ticked_ms: u64,
    heartbeat_due_ms: u64,
}

impl Machine {
    /// A machine that has just started, as a candidate.
    #[must_use]
    pub fn new(config: MachineConfig, rule: Box<dyn ElectionRule>, now_ms: u64) -> Self {
        let patient_until_ms = now_ms + config.timing.quiet_ms;
        Self {
            config,
            rule,
            state: State::Candidate { patient_until_ms },
            reachable: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            heard: None,
            gaps: Gaps::default(),
            over: None,
            greatest: None,
            lineage: Lineage::default(),
            known: Vec::new(),
            fetch_failures: BTreeMap::new(),
            branches: Branches::default(),
            primary_seen_ms: now_ms,
            failures: Failures::default(),
            penalty_until_ms: 0,
            readable: true,
            leaving: false,
            favoured: None,
            round: 0,
            actions: Vec::new(),
            started_ms: now_ms,
            watermark: None,
            obstacle: None,
            starting: true,
            ticked_ms: now_ms,
            heartbeat_due_ms: now_ms,
        }
    }

    /// Takes one event and says what to do. `random` is used for the nonces of terms only.
    pub fn handle(&mut self, now_ms: u64, event: Event, random: &mut dyn RngCore) -> Vec<Action> {
        match event {
            Event::Tick => self.tick(now_ms, random),
            Event::Heartbeat(heartbeat) => self.heartbeat(now_ms, heartbeat),
            Event::Peer { node, reachable } => self.peer(now_ms, node, reachable),
            Event::Members(peers) => self.members(now_ms, peers, random),
            Event::Polled { from, lost } => self.polled(now_ms, from, lost),
            Event::Ballot { from, round, ballot } => self.ballot_arrived(now_ms, from, round, ballot, random),
            Event::Claimed { term, origin } => self.met(now_ms, term, origin),
            Event::Acknowledged { from, term } => self.acknowledge(from, term),
            Event::Known(known) => self.learn(known),
            Event::Readable(readable) => self.readable = readable,
            Event::Gathered { term } => self.gathered(term),
            Event::GatherFailed { term, snapshot } => self.gather_failed(now_ms, term, snapshot),
            Event::Prepared { term } => self.prepared(now_ms, term),
            Event::Running { term } => self.running(now_ms, term),
            Event::StartFailed { term } => self.start_failed(now_ms, term),
            Event::Exited { term } => self.exited(now_ms, term),
            Event::Silent { term } => self.silent(now_ms, term),
            Event::Leaving => self.leave(now_ms),
            Event::Favoured { term } => self.favour(now_ms, term),
            Event::HandedOver { term } => self.handed_over(now_ms, term),
            Event::Kept { term } => self.end_merging(term, "the others have what this one did"),
            Event::Stopped => self.stopped(now_ms),
            Event::Taken { seq } => self.taken(seq),
            Event::Durable { snapshot, seq, level } => self.durable(snapshot, seq, level),
        }
        std::mem::take(&mut self.actions)
    }

    /// How long a time that concerns the server's silence is, as irregular as its heartbeats are.
    pub(super) fn patience_ms(&self, usual_ms: u64) -> u64 {
        self.gaps.stretch(usual_ms, self.config.timing.suspect_ms)
    }

    /// Whether this node may and can run the service at all.
    pub(super) fn able(&self) -> bool {
        self.config.eligible && self.readable && !self.leaving && !self.branches.conditions.is_disqualified
    }

    pub(crate) fn eligible(&self, now_ms: u64) -> bool {
        self.able() && now_ms >= self.penalty_until_ms
    }

    pub(super) fn enter(&mut self, state: State, term: Option<Term>, why: &'static str) {
        let (from, to) = (self.state.role(), state.role());
        debug_assert!(from == to || is_legal(from, to), "{from:?} to {to:?} is not in the diagram");
        self.state = state;
        if from != to {
            self.actions.push(Action::Changed { from, to, term, why });
        }
    }

    pub(super) fn learn_term(&mut self, term: Term, origin: Option<TermOrigin>) {
        self.lineage.learn_term(term, origin);
        self.branches.ledger.note_term(term, origin);
        self.greatest = self.greatest.max(Some(term));
    }

    fn tick(&mut self, now_ms: u64, random: &mut dyn RngCore) {
        let timing = self.config.timing;
        let gap_ms = now_ms.saturating_sub(self.ticked_ms);
        self.ticked_ms = now_ms;
        if gap_ms > timing.stall_ms {
            // Heartbeats may wait unread in a queue: whoever was stalled itself accuses nobody.
            if let Some(heard) = &mut self.heard {
                heard.at_ms = now_ms;
            }
            self.primary_seen_ms += gap_ms;
        }
        self.tick_branches(now_ms, gap_ms);
        match &self.state {
            // It would ask every few seconds for as long as the others are away.
            State::Candidate { .. } if !self.reaches_enough() => {}
            State::Candidate { patient_until_ms } if now_ms >= *patient_until_ms => match self.heard {
                Some(heard) if now_ms.saturating_sub(heard.at_ms) <= self.patience_ms(timing.suspect_ms) => {}
                Some(heard) => self.elect(now_ms, Some(heard.term), "the server's heartbeats stay out"),
                None => self.elect(now_ms, None, "no server is heard"),
            },
            State::Electing { deadline_ms, .. } if now_ms >= *deadline_ms => self.count(now_ms, random),
            State::Gathering(reign) | State::Restoring(reign) | State::Server(reign) => {
                if now_ms >= self.heartbeat_due_ms {
                    let reign = *reign;
                    self.beat(now_ms, &reign);
                }
            }
            State::Merging(reign) => {
                let term = reign.term;
                self.await_merge(now_ms, term);
            }
            State::Candidate { .. } | State::Electing { .. } | State::Yielding => {}
        }
    }

    pub(super) fn beat(&mut self, now_ms: u64, reign: &Reign) {
        self.heartbeat_due_ms = now_ms + self.config.timing.heartbeat_ms;
        self.primary_seen_ms = now_ms;
        let before = self.watermark.take().filter(|heartbeat| heartbeat.term == reign.term);
        let heartbeat = before.unwrap_or_else(|| Heartbeat {
            service: self.config.service.clone(),
            term: reign.term,
            origin: reign.origin,
            running_seq: reign.begun_seq(),
            durable: None,
            level: 0,
        });
        if self.state.role() == Role::Server {
            self.failures.forget_if_alive(now_ms, &heartbeat);
        }
        self.watermark = Some(heartbeat.clone());
        self.actions.push(Action::Heartbeat(heartbeat));
        self.ask_for_greater(reign);
    }

    fn learn(&mut self, known: Vec<SnapshotSummary>) {
        for summary in known.chunk_by(|one, next| one.term == next.term).filter_map(<[_]>::first) {
            self.learn_term(summary.term, summary.origin);
        }
        self.known = known;
        self.note_stored();
    }

    fn gathered(&mut self, term: Term) {
        let State::Gathering(reign) = self.state else { return };
        let Some(snapshot) = reign.parent.filter(|_| reign.term == term) else { return };
        self.enter(State::Restoring(reign), Some(term), "the snapshot can be restored");
        self.actions.push(Action::Prepare { term, snapshot });
    }

    fn prepared(&mut self, now_ms: u64, term: Term) {
        let State::Restoring(reign) = self.state else { return };
        let Some(parent) = reign.parent.filter(|_| reign.term == term) else { return };
        if self.greatest > Some(term) && !self.arbitrates() {
            // Somebody else's claim came in between; its heartbeats will tell who it is.
            self.enter(State::Yielding, self.greatest, "a greater term is known");
            self.actions.push(Action::Stop);
            return;
        }
        self.beat(now_ms, &reign);
        self.actions.push(Action::Resume { term, origin: reign.origin, parent });
    }

    fn running(&mut self, now_ms: u64, term: Term) {
        let State::Restoring(reign) = self.state else { return };
        if reign.term == term {
            self.fetch_failures.clear();
            self.failures.see(now_ms, term);
            self.enter(State::Server(reign), Some(term), "the VM runs");
            self.actions.push(Action::Follow { term: Some(term) });
        }
    }

    fn stopped(&mut self, now_ms: u64) {
        if matches!(self.state, State::Yielding) {
            let patient_until_ms = now_ms + self.config.timing.claim_ms;
            self.enter(State::Candidate { patient_until_ms }, self.greatest, "the VM is stopped");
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
