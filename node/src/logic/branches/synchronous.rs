//! The machine's part in a synchronous service, whose checkpoint log decides which state continues.

use std::collections::BTreeMap;

use rand::RngCore;
use sustain_proto::Term;
use sustain_proto::wire::{RunRecord, SnapshotSummary};

use crate::logic::{Action, Machine, Role};

impl Machine {
    pub(crate) fn is_sync(&self) -> bool {
        self.branches.settings.is_some_and(|settings| settings.is_sync)
    }

    /// A takeover has recovered all committed entries of these terms. Their snapshots that it does not continue
    /// therefore have nothing that a client was told, and can be pruned.
    pub(crate) fn log_recovered(&mut self, terms: [Term; 2]) {
        for term in terms {
            self.branches.ledger.add(RunRecord { observed_seq: Some(u64::MAX), ..RunRecord::new(term) });
        }
    }

    /// Claims a further term, because the log continues another snapshot than the one that `term` names.
    pub(super) fn propose(
        &mut self,
        now_ms: u64,
        term: Term,
        snapshot: SnapshotSummary,
        random: &mut dyn RngCore,
    ) {
        if self.role() == Role::Gathering && self.state.leading_term() == Some(term) {
            self.learn_term(snapshot.term, snapshot.origin);
            self.claim(now_ms, Some(snapshot), &BTreeMap::new(), random);
        }
    }

    /// A replica of the log has promised a greater term, so this one cannot commit.
    pub(super) fn superseded(&mut self, now_ms: u64, term: Term, greater: Term) {
        self.greatest = self.greatest.max(Some(greater));
        self.abandon(now_ms, term, "a replica of the log has promised a greater term");
    }

    /// The log has no quorum for this node's takeover. Other nodes try next, as they may reach more voters.
    pub(super) fn no_quorum(&mut self, now_ms: u64, term: Term) {
        if self.state.leading_term() == Some(term) {
            self.penalty_until_ms = now_ms + self.config.timing.claim_ms;
            self.abandon(now_ms, term, "the log has no quorum");
        }
    }

    /// Ends this node's term without counting a failure against the snapshot.
    pub(super) fn abandon(&mut self, now_ms: u64, term: Term, why: &'static str) {
        if self.state.leading_term() == Some(term) {
            if self.role() == Role::Server {
                self.actions.push(Action::Follow { term: None });
            }
            self.actions.push(Action::Stop);
            self.elect(now_ms, Some(term), why);
        }
    }
}
