//! A primary that has lost to another one pauses its VM until the other nodes have its last snapshot. The winner
//! merges that snapshot, or it stays in the stores.

use sustain_proto::Term;

use super::machine::{Heard, Machine};
use super::{Effect, State};

impl Machine {
    /// Ends this node's term and follows the winner.
    pub(crate) fn step_down(&mut self, now_ms: u64, winner: Term, why: &'static str) {
        let Some(leadership) = self.state.reign().copied() else { return };
        self.branches.ledger.note_defeat(leadership.term, winner);
        self.heard = Some(Heard { term: winner, at_ms: now_ms });
        if self.config.changes && matches!(self.state, State::Server(_)) {
            self.enter(State::Merging(leadership), Some(winner), why);
            self.effects.push(Effect::StandStill);
        } else {
            self.enter(State::Yielding, Some(winner), why);
            self.effects.push(Effect::Stop);
        }
        self.effects.push(Effect::Follow { term: Some(winner) });
    }

    /// Waits for as long as the winner's heartbeats arrive. If they stop, the next primary, possibly this node,
    /// merges what is in the stores.
    pub(crate) fn await_merge(&mut self, now_ms: u64, term: Term) {
        let suspect_ms = self.config.timing.suspect_ms;
        if self.heard.is_none_or(|heard| now_ms.saturating_sub(heard.at_ms) > suspect_ms) {
            self.end_merging(term, "the other primary was lost");
        }
    }

    /// Stops the paused VM of a term that has ended.
    pub(crate) fn end_merging(&mut self, term: Term, why: &'static str) {
        if matches!(self.state, State::Merging(leadership) if leadership.term.run() == term.run()) {
            self.enter(State::Yielding, Some(term), why);
            self.effects.push(Effect::Stop);
        }
    }
}
