//! Takeovers that boot from a snapshot's disk, and those that an operator orders.

use sustain_proto::Term;

use super::Driver;
use crate::events::NoticeKind;
use crate::logic::branches::Input;
use crate::logic::{Event, Role};
use crate::service::command::Answer;
use crate::service::types::ProblemKind;
use crate::service::vm::ColdBoot;

/// How long an order waits for an election that this node can win. Other nodes' failing takeovers delay that.
const ORDER_MS: u64 = 60_000;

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

/// An operator's order to take over on this node.
pub(super) struct Order {
    cold_boot: bool,
    /// The takeover of a synchronous service may lose committed entries of its log.
    accepts_loss: bool,
    answer: Answer<bool>,
    until_ms: u64,
    /// The term that this node has claimed for it.
    term: Option<Term>,
}

impl Driver {
    pub(super) fn order_takeover(&mut self, cold_boot: bool, accepts_loss: bool, answer: Answer<bool>) {
        if let Some(term) = self.primary_term().filter(|_| accepts_loss && self.machine.reaches_enough()) {
            return drop(answer.send(Ok(self.log.force(&self.cx, &self.machine, term))));
        }
        let refusal = match self.cx.problems.first_of(&[ProblemKind::Host, ProblemKind::Key]) {
            _ if accepts_loss && !self.machine.reaches_enough() => NO_MAJORITY,
            _ if self.has_primary() => return drop(answer.send(Ok(false))),
            Some(problem) => problem,
            None if self.policy.is_sync && !self.machine.reaches_enough() => NO_MAJORITY,
            None if !self.machine.reaches_enough() => "its type needs a majority of the nodes",
            None if self.order.is_some() => "another takeover was ordered on this node",
            None => {
                let until_ms = self.cx.now_ms() + ORDER_MS;
                self.order = Some(Order { cold_boot, accepts_loss, answer, until_ms, term: None });
                self.host.requalify();
                self.cx.problems.clear(&[ProblemKind::Start, ProblemKind::Lost, ProblemKind::Gather]);
                return self.machine.order_takeover(self.cx.now_ms(), true);
            }
        };
        // The caller may have gone.
        let _ = answer.send(Err(refusal.to_owned()));
    }

    /// The machine has claimed `term`.
    pub(super) fn claimed(&mut self, term: Term) {
        if let Some(order) = self.order.as_mut().filter(|_| self.machine.role() != Role::Server) {
            order.term.get_or_insert(term);
        }
    }

    /// Whether an operator accepts that the takeover in `term` loses data.
    pub(super) fn accepts_loss(&self, term: Term) -> bool {
        self.order.as_ref().is_some_and(|order| order.accepts_loss && order.term == Some(term))
    }

    /// Passes on an input after which the machine claims a further term, to which an order then applies.
    pub(super) fn retry_takeover(&mut self, input: Input) {
        if let Some(order) = &mut self.order {
            order.term = None;
            self.machine.order_takeover(self.cx.now_ms(), matches!(input, Input::Superseded { .. }));
        }
        self.input(input);
    }

    /// Answers the operator once the ordered takeover has succeeded or failed.
    pub(super) fn tick_order(&mut self) {
        let awaits_operator = self.machine.awaits_operator();
        if awaits_operator && !std::mem::replace(&mut self.awaits_operator, true) {
            let what = self.cx.problems.first_of(&[ProblemKind::NoPrimary]).unwrap_or_default();
            self.notify(NoticeKind::AwaitsOperator, what.to_owned());
        }
        self.awaits_operator &= !self.has_primary();
        let Some(order) = &self.order else { return };
        let cause =
            || self.cx.problems.first_of(&CAUSES).map(str::to_owned).or_else(|| self.host.disqualification());
        let outcome = match (order.term, self.machine.state().leading_term()) {
            (Some(_), _) if self.primary_term().is_some() => Ok(true),
            (Some(ordered), Some(leading)) if ordered.run() == leading.run() => return,
            _ if self.has_primary() => Err("another takeover has succeeded first".to_owned()),
            (None, _) if self.cx.now_ms() < order.until_ms && !order.answer.is_closed() => return,
            _ => Err(cause().unwrap_or_else(|| "other nodes still hear a primary".to_owned())),
        };
        self.machine.order_takeover(self.cx.now_ms(), false);
        if let Some(order) = self.order.take() {
            let _ = order.answer.send(outcome);
        }
    }

    /// Whether the takeover that is being prepared may do without the snapshot's memory.
    pub(super) fn cold_boot(&mut self, term: Term) -> ColdBoot {
        let automatic = self.attempts.begin(self.cx.now_ms(), &self.machine, self.policy.cold_boot);
        if self.order.as_ref().is_some_and(|order| order.cold_boot && order.term == Some(term)) {
            self.attempts.boots_cold("an operator ordered it".to_owned());
            return ColdBoot::Always;
        }
        automatic
    }

    /// The VM thread has given up on a snapshot's memory.
    pub(super) fn boots_cold(&mut self, why: String) {
        if self.operation_boots_cold() {
            self.notify(NoticeKind::ColdBoot, format!("the rollback boots from the snapshot's disk: {why}"));
        } else {
            self.attempts.boots_cold(why);
        }
    }

    /// This node's takeover has produced a VM.
    pub(super) fn took_over(&mut self) {
        let Some(origin) = self.machine.state().reign().and_then(|leadership| leadership.origin) else {
            return;
        };
        if let Some(why) = self.attempts.cold_reason() {
            let what = format!("booted from the disk of snapshot {}, without its memory: {why}", origin.seq);
            self.notify(NoticeKind::ColdBoot, what);
        }
        let theirs = self.machine.last_view(&origin.parent.node).and_then(|view| view.lifecycle.restart);
        // If this node lost contact long ago, the restart has ended since, and the service may have been stopped.
        let silent_ms = self.cx.now_ms().saturating_sub(self.operations.primary_heard_ms);
        let theirs = theirs.filter(|_| silent_ms <= crate::clock::millis(crate::limits::SHUTDOWN_TIMEOUT));
        let mut restarts = self.operations.unfinished.into_iter().chain(theirs);
        self.operations.unfinished = restarts.find(|restart| restart.term.run() == origin.parent.run());
    }

    /// Passes the failure of this node's VM to the machine.
    pub(super) fn on_vm_failure(&mut self, term: Term, event: Event) {
        self.operation_lost_vm();
        let leadership = self.machine.state().reign().filter(|leadership| leadership.term == term);
        let is_unsaved = leadership.zip(self.machine.watermark()).is_some_and(|(leadership, mark)| {
            leadership.parent.is_some() && mark.running_seq <= leadership.begun_seq()
        });
        let causes = [ProblemKind::Start, ProblemKind::Lost, ProblemKind::Unhealthy];
        match self.host.doubt().filter(|_| matches!(event, Event::StartFailed { .. })) {
            Some(what) => self.on_node_failure(term, what),
            None if is_unsaved && self.attempts.vm_failed() => {
                let what = self.cx.problems.first_of(&causes).unwrap_or("the VM has failed").to_owned();
                self.on_node_failure(term, what);
            }
            None => self.event(event),
        }
    }

    /// A takeover failed because of this node, not because of the snapshot.
    pub(super) fn on_node_failure(&mut self, term: Term, what: String) {
        if self.machine.state().leading_term() == Some(term) {
            self.attempts.node_failed();
            // An operator's order that is waiting for this attempt to end comes next.
            if self.order.as_ref().is_none_or(|order| order.term.is_some()) {
                self.host.disqualify(what, self.cx.now_ms() + self.cx.timing.penalty_ms);
            }
            self.input(Input::NodeFailed { term });
        }
    }
}
