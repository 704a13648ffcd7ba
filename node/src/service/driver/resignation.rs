//! Ends the term of a primary whose VM has failed, once its ballot lists all of that VM's snapshots.
//!
//! A snapshot that was committed after the election would be a branch that the successor lacks. Its writes would be
//! lost, and the operator would have to resolve a conflict.

use sustain_failover::Input;
use sustain_proto::Term;

use super::Driver;
use super::listing::Lister;
use crate::service::vm::VmCommand;

/// The longest time for which a slow disk, or a service that does not stop, delays the election.
const WAIT_MS_MAX: u64 = 5_000;

/// The end of a term that the state machine has yet to learn.
pub(super) struct Resignation {
    input: Input,
    deadline_ms: u64,
    /// The VM thread has confirmed the stop, so it commits no further snapshot.
    is_stopped: bool,
}

impl Driver {
    /// Stops the VM, and then passes the input that ends `term` to the state machine. Clients wait meanwhile.
    pub(super) fn resign(&mut self, term: Term, input: Input) {
        // The log of a synchronous service leads to the same state from any snapshot.
        if self.machine.primary_term() != Some(term) || self.machine.is_logging() {
            self.input(input);
            return;
        }
        if self.resignation.is_some() {
            return;
        }
        self.forget_vm();
        self.route_clients(None);
        self.vm.send(VmCommand::Stop);
        let deadline_ms = self.cx.now_ms() + WAIT_MS_MAX;
        self.resignation = Some(Resignation { input, deadline_ms, is_stopped: false });
    }

    /// Records that the VM thread has no VM any more.
    pub(super) fn on_vm_stopped(&mut self) {
        if let Some(resignation) = &mut self.resignation {
            resignation.is_stopped = true;
        }
        self.advance_resignation();
    }

    /// Ends the term if the VM has stopped and its last snapshot is listed, or if that takes too long.
    pub(super) fn advance_resignation(&mut self) {
        let now_ms = self.cx.now_ms();
        let is_listed = self.listing == Lister::Idle;
        let due = self.resignation.take_if(|it| (it.is_stopped && is_listed) || now_ms >= it.deadline_ms);
        if let Some(resignation) = due {
            self.input(resignation.input);
        }
    }
}
