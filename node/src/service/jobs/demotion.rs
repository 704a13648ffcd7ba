//! A server that was replaced and whose work is to be merged: its VM stands still after a last snapshot, until the
//! others have that (P24).

use sustain_proto::Term;

use crate::limits;
use crate::logic::{Event, State};
use crate::service::driver::Driver;
use crate::service::handle::Command;
use crate::service::vm::messages::VmCommand;

/// A VM that stands still, or is about to.
#[derive(Debug)]
pub(crate) struct Standing {
    term: Term,
    /// Whether its last snapshot is taken.
    is_saved: bool,
    /// When the next step is due.
    due_ms: u64,
}

impl Driver {
    pub(crate) fn stand_still(&mut self) {
        let State::Merging(reign) = self.machine.state() else { return };
        self.standing = Some(Standing { term: reign.term, is_saved: false, due_ms: 0 });
        self.go_on_standing();
    }

    /// Takes the last snapshot, and then looks now and then whether another line lists it: this one is needed no more
    /// then.
    pub(crate) fn go_on_standing(&mut self) {
        if !matches!(self.machine.state(), State::Merging(_)) {
            self.standing = None;
        }
        let now_ms = self.clock.now_ms();
        let Some(standing) = self.standing.as_mut().filter(|standing| standing.due_ms <= now_ms) else {
            return;
        };
        if !standing.is_saved {
            standing.due_ms = u64::MAX;
            if !self.vm.tell(VmCommand::Save { last: true }) {
                standing.due_ms = now_ms + limits::MERGE_LOOK_MS;
            }
            return;
        }
        standing.due_ms = now_ms + limits::MERGE_LOOK_MS;
        let (term, service) = (standing.term, self.service.clone());
        let (cluster, own) = (self.cluster.clone(), self.own.clone());
        self.tasks.spawn(async move {
            // None at all are told by a node that is too busy to answer.
            let lines = cluster.lines(&service).await;
            if !lines.is_empty() && !lines.iter().any(|line| line.term == term) {
                let _ = own.send(Command::Event(Event::Kept { term })).await;
            }
        });
    }

    /// The last snapshot was taken, or could not be.
    pub(crate) fn stood_still(&mut self, is_saved: bool) {
        let now_ms = self.clock.now_ms();
        if let Some(standing) = &mut self.standing {
            standing.is_saved = is_saved;
            standing.due_ms = now_ms + limits::MERGE_LOOK_MS;
        }
    }
}
