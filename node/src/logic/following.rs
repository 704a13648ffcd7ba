//! How a node reacts to the heartbeats, claims and polls of other nodes.

use sustain_proto::wire::Heartbeat;
use sustain_proto::{NodeId, Term, TermOrigin};

use super::machine::{Heard, Machine};
use super::{Action, State};

impl Machine {
    pub(super) fn heartbeat(&mut self, now_ms: u64, heartbeat: Heartbeat) {
        self.note_heartbeat(now_ms, heartbeat.term);
        self.met(now_ms, heartbeat.term, heartbeat.origin);
        if let Some((_, seq)) = heartbeat.durable {
            self.branches.ledger.note_durable(heartbeat.term, seq);
        }
        if self.following() == Some(heartbeat.term) && self.state.reign().is_none() {
            self.failures.see(now_ms, heartbeat.term);
            self.failures.forget_if_alive(now_ms, &heartbeat);
            self.watermark = Some(heartbeat);
        }
    }

    /// Another node shows itself as the server of `term`.
    pub(super) fn met(&mut self, now_ms: u64, term: Term, origin: Option<TermOrigin>) {
        if term.node == self.config.node {
            // An echo of a claim of one's own. Only its counter matters, and only after a restart.
            self.greatest = self.greatest.max(Some(term));
            return;
        }
        self.learn_term(term, origin);
        if let Some(reign) = self.state.reign() {
            if term > reign.term && !self.arbitrates() {
                self.step_down(now_ms, term, "a greater term was met");
            }
            return;
        }
        // Without arbitration, a primary with a lesser term is about to step down.
        let accepts =
            if self.arbitrates() { self.accepts_primary(now_ms, term) } else { self.greatest <= Some(term) };
        if !accepts {
            return;
        }
        // Heartbeats may come after the word that they were the last.
        if self.over == Some(term) {
            return;
        }
        let before = self.heard.replace(Heard { term, at_ms: now_ms });
        self.primary_seen_ms = now_ms;
        self.fetch_failures.clear();
        self.starting = false;
        self.obstacle = None;
        match before.filter(|heard| heard.term == term) {
            Some(heard) => self.gaps.add(now_ms.saturating_sub(heard.at_ms)),
            None => {
                self.gaps.forget();
                self.actions.push(Action::Follow { term: Some(term) });
            }
        }
        match &mut self.state {
            State::Electing { .. } => {
                self.enter(State::Candidate { patient_until_ms: now_ms }, Some(term), "a server is heard");
            }
            // Whatever it waited for, from now on the server's silence tells.
            State::Candidate { patient_until_ms } => *patient_until_ms = now_ms.min(*patient_until_ms),
            _ => {}
        }
    }

    pub(super) fn polled(&mut self, now_ms: u64, from: NodeId, lost: Option<Term>) {
        let old_ms = self.patience_ms(self.config.timing.suspect_ms) + 1;
        let (Some(lost), Some(heard)) = (lost, &mut self.heard) else { return };
        if heard.term != lost {
            return;
        }
        if from == lost.node {
            // Its last heartbeats are no reason to object.
            heard.at_ms = heard.at_ms.min(now_ms.saturating_sub(old_ms));
            self.over = Some(lost);
        }
        let heard = *heard;
        let State::Candidate { patient_until_ms } = self.state else { return };
        // The server itself says that it no longer serves, or the peer is merely the first to notice.
        let stale = now_ms.saturating_sub(heard.at_ms) > self.patience_ms(self.config.timing.fresh_ms);
        if from == lost.node || (stale && now_ms >= patient_until_ms) {
            self.elect(now_ms, Some(lost), "another node misses the server too");
        }
    }
}
