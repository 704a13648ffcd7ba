//! Takeovers that boot from a snapshot's disk, and those that an operator orders.

use std::collections::BTreeSet;

use sustain_failover::Input;
use sustain_failover::branches::{OrderOptions, OrderOutcome};
use sustain_proto::{NodeId, Term};

use super::Driver;
use crate::events::NoticeKind;
use crate::service::command::Answer;
use crate::service::jobs::cold_boot::Attempts;
use crate::service::jobs::fetch::Fetcher;
use crate::service::types::{ProblemKind, VmSettings};
use crate::service::vm::ColdBoot;

const NO_MAJORITY: &str = "a synchronous service needs a majority of the nodes; \
                           `snapctl remove` removes those that are permanently gone";

/// The problems that explain a failed takeover, the most specific first.
const CAUSES: [ProblemKind; 7] = [
    ProblemKind::Host,
    ProblemKind::Key,
    ProblemKind::Start,
    ProblemKind::Lost,
    ProblemKind::Log,
    ProblemKind::Gather,
    ProblemKind::NoPrimary,
];

/// The driver's state for this node's takeovers.
pub(super) struct Takeover {
    pub(super) fetcher: Fetcher,
    pub(super) attempts: Attempts,
    /// The peers that refused a poll.
    pub(super) refusing: BTreeSet<NodeId>,
    /// Receives the outcome of the operator's order that the machine is carrying out.
    operator: Option<Answer<bool>>,
    /// The wait for an operator has been reported.
    has_reported_wait: bool,
}

impl Takeover {
    pub(super) fn new(settings: &VmSettings) -> Self {
        Self {
            fetcher: Fetcher::new(settings),
            attempts: Attempts::default(),
            refusing: BTreeSet::new(),
            operator: None,
            has_reported_wait: false,
        }
    }
}

impl Driver {
    /// Handles an operator's order to take over on this node.
    pub(super) fn order_takeover(&mut self, options: OrderOptions, answer: Answer<bool>) {
        if let Some(outcome) = self.settle_order(options) {
            // The caller may have gone.
            let _ = answer.send(outcome);
            return;
        }
        self.takeover.operator = Some(answer);
        self.host.requalify();
        self.cx.problems.clear(&[ProblemKind::Start, ProblemKind::Lost, ProblemKind::Gather]);
        self.machine.order_takeover(self.cx.now_ms(), options);
    }

    /// Returns the outcome of an order that is refused or needs no election.
    fn settle_order(&mut self, options: OrderOptions) -> Option<Result<bool, String>> {
        let reaches_enough = self.machine.reaches_enough();
        if options.accepts_loss {
            if !reaches_enough {
                return Some(Err(NO_MAJORITY.to_owned()));
            }
            if let Some(term) = self.machine.primary_term() {
                self.begin_step();
                let is_forced = self.machine.force_new_log(term, &self.log.voters());
                self.end_step();
                return Some(Ok(is_forced));
            }
        }
        if self.machine.has_primary(self.cx.now_ms()) {
            return Some(Ok(false));
        }
        let refusal = match self.cx.problems.first_of(&[ProblemKind::Host, ProblemKind::Key]) {
            Some(problem) => problem,
            None if !reaches_enough && self.machine.has_log() => NO_MAJORITY,
            None if !reaches_enough => "its type needs a majority of the nodes",
            None if self.takeover.operator.is_some() => "another takeover was ordered on this node",
            None => return None,
        };
        Some(Err(refusal.to_owned()))
    }

    /// Reports a wait for an operator, and answers the operator once an ordered takeover has succeeded or failed.
    pub(super) fn tick_order(&mut self) {
        if self.machine.awaits_operator() && !self.takeover.has_reported_wait {
            self.takeover.has_reported_wait = true;
            let what = self.cx.problems.first_of(&[ProblemKind::NoPrimary]).unwrap_or_default();
            self.notify(NoticeKind::AwaitsOperator, what.to_owned());
        }
        if self.machine.has_primary(self.cx.now_ms()) {
            self.takeover.has_reported_wait = false;
        }
        let Some(operator) = &self.takeover.operator else { return };
        let outcome = match self.machine.conclude_order(self.cx.now_ms(), !operator.is_closed()) {
            None => return,
            Some(OrderOutcome::TookOver) => Ok(true),
            Some(OrderOutcome::Overtaken) => Err("another takeover has succeeded first".to_owned()),
            Some(OrderOutcome::Failed) => {
                let problem = self.cx.problems.first_of(&CAUSES).map(str::to_owned);
                let cause = problem.or_else(|| self.host.disqualification());
                Err(cause.unwrap_or_else(|| "other nodes still hear a primary".to_owned()))
            }
        };
        if let Some(operator) = self.takeover.operator.take() {
            let _ = operator.send(outcome);
        }
    }

    /// Whether the takeover that is being prepared may do without the snapshot's memory.
    pub(super) fn cold_boot(&mut self, term: Term) -> ColdBoot {
        // The memory that a log leads to may hold acknowledged writes. Disk mode promises only those on the disk.
        let is_allowed =
            self.policy.cold_boot && !(self.machine.has_log() && self.policy.durability.saves_memory());
        let automatic = self.takeover.attempts.begin(self.cx.now_ms(), &self.machine, is_allowed);
        if self.machine.order_options(term).cold_boot {
            self.takeover.attempts.boots_cold("an operator ordered it".to_owned());
            return ColdBoot::Ordered;
        }
        if automatic == ColdBoot::Never && !self.can_predecessor_resume() {
            return ColdBoot::IfOptional;
        }
        automatic
    }

    /// Whether the node that has saved the state which this one restores still stands in elections, as after a move.
    fn can_predecessor_resume(&self) -> bool {
        let origin = self.machine.state().reign().and_then(|leadership| leadership.origin);
        let predecessor = origin.map(|origin| origin.parent.node);
        let mut views = self.machine.views(self.cx.now_ms());
        views.any(|(node, view)| Some(node) == predecessor && view.readiness.priority.is_some())
    }

    /// The VM thread has given up on a snapshot's memory.
    pub(super) fn boots_cold(&mut self, why: String) {
        if self.operation_boots_cold() {
            self.notify(NoticeKind::ColdBoot, format!("the rollback boots from the snapshot's disk: {why}"));
        } else {
            self.takeover.attempts.boots_cold(why);
        }
    }

    /// This node's takeover has produced a VM.
    pub(super) fn took_over(&mut self) {
        let Some(origin) = self.machine.state().reign().and_then(|leadership| leadership.origin) else {
            return;
        };
        if let Some(why) = self.takeover.attempts.cold_reason() {
            let what = format!("booted from the disk of snapshot {}, without its memory: {why}", origin.seq);
            self.notify(NoticeKind::ColdBoot, what);
        }
        let mut theirs = self.machine.last_view(&origin.parent.node).and_then(|view| view.lifecycle.restart);
        // If this node lost contact long ago, the restart has ended since, and the service may have been stopped.
        let silent_ms = self.cx.now_ms().saturating_sub(self.operations.primary_heard_ms);
        if silent_ms > crate::clock::millis(crate::limits::SHUTDOWN_TIMEOUT) {
            theirs = None;
        }
        let mut restarts = self.operations.unfinished.into_iter().chain(theirs);
        self.operations.unfinished = restarts.find(|restart| restart.term.run() == origin.parent.run());
    }

    /// Passes the failure of this node's VM to the machine.
    pub(super) fn on_vm_failure(&mut self, term: Term, input: Input) {
        self.operation_lost_vm();
        let leadership = self.machine.state().reign().filter(|leadership| leadership.term == term);
        let is_unsaved = leadership.zip(self.machine.watermark()).is_some_and(|(leadership, mark)| {
            leadership.parent.is_some() && mark.running_seq <= leadership.begun_seq()
        });
        let causes = [ProblemKind::Start, ProblemKind::Lost, ProblemKind::Unhealthy];
        match self.host.own_fault() {
            Some(what) if matches!(input, Input::StartFailed { .. }) => self.on_node_failure(term, what),
            _ if is_unsaved && self.takeover.attempts.vm_failed() => {
                let what = self.cx.problems.first_of(&causes).unwrap_or("the VM has failed").to_owned();
                self.on_node_failure(term, what);
            }
            _ => self.resign(term, input),
        }
    }

    /// A takeover failed because of this node, not because of the snapshot.
    pub(super) fn on_node_failure(&mut self, term: Term, what: String) {
        if self.machine.state().leading_term() == Some(term) {
            self.takeover.attempts.node_failed();
            // An operator's order that is waiting for this attempt to end comes next.
            if !self.machine.has_waiting_order() {
                self.host.disqualify(what, self.cx.now_ms() + self.cx.timing.penalty_ms);
            }
            self.resign(term, Input::NodeFailed { term });
        }
    }
}
