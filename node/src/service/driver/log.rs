//! Connects the checkpoint log to the failover machine: the machine picks the candidate, and the log the state.

use sustain_proto::{SnapshotId, Term, TermOrigin};

use super::Driver;
use crate::logic::Role;
use crate::logic::branches::Input;
use crate::service::types::ProblemKind;
use crate::service::types::log_election::{Elected, NotElected, Origin};

impl Driver {
    /// Whether a takeover must recover the log. This node's settings may lag behind those of the lost primary.
    fn recovers_log(&self) -> bool {
        let lost = self.machine.state().reign().and_then(|leadership| leadership.origin);
        let lost = lost.and_then(|origin| self.machine.last_view(&origin.parent.node));
        let mut views = self.machine.views(self.cx.now_ms()).map(|(_, view)| view).chain(lost);
        self.policy.is_sync || self.log.has_unsaved_writes() || views.any(|view| view.lifecycle.is_sync)
    }

    /// Whether the service is asynchronous, but some writes that it acknowledged before are only in its log.
    pub(super) fn is_leaving_sync(&self) -> bool {
        let primary = self.machine.live_primary(self.cx.now_ms());
        let view = primary.and_then(|term| self.machine.last_view(&term.node));
        !self.policy.is_sync
            && (self.log.has_unsaved_writes() || view.is_some_and(|view| view.lifecycle.is_sync))
    }

    /// The point from which a primary continues, for the replay of requests. None if it may have replayed a log too,
    /// which can include any request of its predecessor.
    pub(super) fn origin_without_log(&self, term: &Term) -> Option<TermOrigin> {
        let mut views = self.cx.peers.iter().filter_map(|peer| self.machine.last_view(peer));
        self.machine
            .origin(term)
            .filter(|_| !self.policy.is_sync && !views.any(|view| view.lifecycle.is_sync))
    }

    /// Begins the takeover that the machine has claimed.
    pub(super) fn gather(&mut self, term: Term, snapshot: SnapshotId) {
        if self.recovers_log() {
            self.log.recover(&self.cx, &self.machine, self.accepts_loss(term));
        } else {
            self.fetcher.start_takeover(&self.cx, term, snapshot);
        }
    }

    pub(super) fn on_log_election(&mut self, term: Term, outcome: Result<Elected, NotElected>) {
        let leadership = self.machine.state().reign().copied().filter(|leadership| leadership.term == term);
        let Some(leadership) = leadership.filter(|_| self.log.concludes(term)) else { return };
        let is_takeover = self.machine.role() == Role::Gathering;
        match outcome {
            Ok(elected) => {
                if elected.is_forced {
                    self.cx.warn(
                        "an operator has accepted the loss of data: acknowledged writes may be missing",
                    );
                } else if let Origin::Log { chain, from } = &elected.origin {
                    self.machine.log_recovered([from.snapshot.term, chain.last().term]);
                }
                self.cx.problems.clear(&[ProblemKind::Log]);
                self.log.elected(&self.cx, &self.machine, term, elected);
                if let Some(snapshot) = leadership.parent.filter(|_| is_takeover) {
                    self.fetcher.start_takeover(&self.cx, term, snapshot);
                }
            }
            Err(NotElected::Superseded(greater)) => self.retry_takeover(Input::Superseded { term, greater }),
            Err(NotElected::Propose(snapshot)) => self.retry_takeover(Input::Propose { term, snapshot }),
            Err(why) => {
                let what = self.log.not_elected(&self.cx, &why);
                if is_takeover {
                    self.cx.track(ProblemKind::Log, what.map(|what| format!("no primary: {what}")));
                    self.input(Input::NoQuorum { term });
                }
            }
        }
    }

    pub(super) fn tick_log(&mut self) {
        if let Some((term, greater)) = self.machine.state().leading_term().zip(self.log.superseded()) {
            self.input(Input::Superseded { term, greater });
        }
        self.log.tick(&mut self.cx, &self.machine, self.host.disk_trouble().as_deref());
        if let Some(mark) = self.machine.watermark().filter(|mark| Some(mark.term) == self.primary_term()) {
            if self.machine.reachable() == 0 {
                self.log.snapshot_spread(mark.running_seq);
            }
        }
        if self.has_primary() {
            self.cx.problems.clear(&[ProblemKind::Log]);
        }
    }
}
