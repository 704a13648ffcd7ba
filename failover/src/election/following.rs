//! Handles the heartbeats, claims and polls of other nodes.

use sustain_proto::wire::Heartbeat;
use sustain_proto::{NodeId, Term, TermOrigin};

use crate::machine::{Heard, Machine};
use crate::{Effect, State};

impl Machine {
    pub(crate) fn heartbeat(&mut self, now_ms: u64, heartbeat: Heartbeat) {
        self.note_heartbeat(now_ms, heartbeat.term);
        self.observe_primary(now_ms, heartbeat.term, heartbeat.origin);
        if let Some((_, seq)) = heartbeat.durable {
            self.branches.ledger.note_durable(heartbeat.term, seq);
        }
        if self.following() == Some(heartbeat.term) && self.state.reign().is_none() {
            self.failures.see(now_ms, heartbeat.term);
            self.failures.forget_if_alive(now_ms, &heartbeat);
            self.watermark = Some(heartbeat);
        }
    }

    /// Handles evidence that another node is the primary of `term`.
    pub(crate) fn observe_primary(&mut self, now_ms: u64, term: Term, origin: Option<TermOrigin>) {
        if term.node == self.config.node {
            // An echo of this node's own claim. Only its counter matters, and only after a restart.
            self.greatest = self.greatest.max(Some(term));
            return;
        }
        self.learn_term(term, origin);
        if let Some(leadership) = self.state.reign() {
            if term > leadership.term && !self.arbitrates() {
                self.step_down(now_ms, term, "another primary has a greater term");
            }
            return;
        }
        // Without arbitration, a primary with a lesser term is about to step down.
        let accepts =
            if self.arbitrates() { self.accepts_primary(now_ms, term) } else { self.greatest <= Some(term) };
        if !accepts {
            return;
        }
        // Heartbeats may arrive after the primary announced its stop.
        if self.stopped_term == Some(term) {
            return;
        }
        let before = self.heard.replace(Heard { term, at_ms: now_ms });
        self.primary_seen_ms = now_ms;
        self.fetch_failures.clear();
        self.starting = false;
        self.obstacle = None;
        match before.filter(|heard| heard.term == term) {
            Some(heard) => self.jitter.add(now_ms.saturating_sub(heard.at_ms)),
            None => {
                self.jitter.forget();
                self.effects.push(Effect::Follow { term: Some(term) });
            }
        }
        match &mut self.state {
            State::Electing { .. } => {
                self.enter(
                    State::Candidate { patient_until_ms: now_ms },
                    Some(term),
                    "heartbeat from primary received",
                );
            }
            // End any back-off: from now on, the heartbeat timeout applies.
            State::Candidate { patient_until_ms } => *patient_until_ms = now_ms.min(*patient_until_ms),
            _ => {}
        }
    }

    pub(crate) fn polled(&mut self, now_ms: u64, from: NodeId, lost: Option<Term>) {
        let old_ms = self.adaptive_timeout_ms(self.config.timing.suspect_ms) + 1;
        let (Some(lost), Some(heard)) = (lost, &mut self.heard) else { return };
        if heard.term != lost {
            return;
        }
        if from == lost.node {
            // The primary itself is polling, so its last heartbeats must not cause a veto.
            heard.at_ms = heard.at_ms.min(now_ms.saturating_sub(old_ms));
            self.stopped_term = Some(lost);
        }
        let heard = *heard;
        let State::Candidate { patient_until_ms } = self.state else { return };
        // Either the primary announced its stop, or the peer was merely the first to notice the silence.
        let stale =
            now_ms.saturating_sub(heard.at_ms) > self.adaptive_timeout_ms(self.config.timing.fresh_ms);
        if from == lost.node || (stale && now_ms >= patient_until_ms) {
            self.elect(now_ms, Some(lost), "another node also lost the primary");
        }
    }
}
