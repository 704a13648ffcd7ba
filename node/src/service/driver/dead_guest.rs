//! Reacts to a guest that answers nobody or has panicked. A failover cures a bad host, but only a reboot cures a bad
//! state, which every node would resume.

use rand::RngExt;
use sustain_failover::Input;
use sustain_failover::liveness::{Beginning, GuestHealth};
use sustain_failover::operation::{Goal, Shutdown};
use sustain_proto::{NodeId, Term};
use sustain_vmdriver::KernelState;

use super::Driver;
use crate::events::NoticeKind;
use crate::service::command::ProbeFailure;
use crate::service::types::ProblemKind;
use crate::service::vm::VmCommand;

/// How long a dead guest has to begin a shutdown. Its kernel may still be able to write its cache.
const SHUTDOWN_MS: u64 = 15_000;

const PANICKED: &str = "the guest's kernel has panicked";

impl Driver {
    /// Handles the outcome of a probe. A failure does not count while the guest is slowed down, paused on purpose, or
    /// unable to deliver its answers.
    pub(super) fn on_probe(&mut self, term: Option<Term>, mut outcome: Result<(), ProbeFailure>) {
        let now_ms = self.cx.now_ms();
        let is_silent = outcome.as_ref().is_err_and(|failure| !failure.is_answer);
        if term.is_some() && !is_silent {
            self.local.silent_since_ms = None;
        }
        let is_hindered =
            self.throttle().is_some() || (self.cx.problems.has(ProblemKind::Output) && self.has_snapshot());
        let is_excused = (is_silent && is_hindered) || (outcome.is_err() && self.operations.holds_clients());
        let lives_elsewhere = term.is_none() && self.primary_bits().has(ProblemKind::Probe);
        let Some(prober) = &mut self.prober else { return };
        if is_excused {
            prober.excuse(now_ms);
            return;
        }
        if let Err(failure) = &mut outcome {
            // An appliance that reports is alive, whatever has happened to the probed container.
            failure.is_answer |= self.containers.docker().is_reported();
        }
        let guest_health = prober.finished(&mut self.cx, &self.vm, term, &outcome);
        if term.is_some() && !prober.has_passed() && self.containers.docker().containers().is_some() {
            // Other containers may serve already, so snapshots must not wait for the probed one.
            self.vm.send(VmCommand::Healthy);
        }
        if term.is_none() && outcome.is_err() && self.machine.state().leading_term().is_some() {
            prober.probe_at_once();
        }
        if let Some(probed) = term.or_else(|| prober.remote_term()) {
            let has_answered = !outcome.as_ref().is_err_and(|failure| !failure.is_answer);
            let is_alive = has_answered || lives_elsewhere || guest_health.is_some_and(GuestHealth::is_alive);
            self.revival.probed(now_ms, probed, is_alive);
        }
        let patience_ms = prober.patience_ms();
        let Some(term) = term else { return };
        let Err(ProbeFailure { why, .. }) = outcome else { return };
        match guest_health {
            Some(GuestHealth::Dead) => self.on_dead_guest(term, &why, patience_ms),
            Some(GuestHealth::Unready) => self.operations.unready(now_ms, &why),
            _ => {}
        }
    }

    /// Records that the local VM has sent data to a client, which proves that it is alive.
    pub(super) fn on_client_answered(&mut self) {
        let now_ms = self.cx.now_ms();
        self.operations.client_answered(now_ms);
        self.local.silent_since_ms = None;
        if let Some(prober) = &mut self.prober {
            prober.client_answered(now_ms);
        }
    }

    /// Fails over or reboots the VM of `term`, which has answered nobody for at least `patience_ms`.
    fn on_dead_guest(&mut self, term: Term, why: &str, patience_ms: u64) {
        let has_failed_everywhere = self.revival.has_failed_everywhere(&self.hosts());
        let is_commanded = self
            .operations
            .logic()
            .is_some_and(|logic| matches!(logic.goal(), Goal::Start | Goal::Restart(_)));
        if self.may_reboot() && !is_commanded {
            if self.local.kernel.is_halted {
                return;
            }
            if has_failed_everywhere {
                if !self.revival.has_waited(self.cx.now_ms(), patience_ms) {
                    return;
                }
                let cause = "the guest has answered neither its probe nor a client on any node that tried";
                let remedy = self.reboot(cause, Shutdown::Clean { timeout_ms: SHUTDOWN_MS });
                self.cx.show(ProblemKind::Unhealthy, format!("{cause}: {why}; {remedy}"));
                return;
            }
        }
        let mut what = format!("the service is unhealthy and is stopped on this node: {why}");
        if has_failed_everywhere && !is_commanded && self.has_snapshot() {
            what += &format!("; {}", self.manual_remedy());
        }
        self.cx.raise(ProblemKind::Unhealthy, what.clone());
        if self.operation_unhealthy() {
            return;
        }
        if self.may_reboot() {
            // The failure must not count against the snapshot, because an older one would lack data.
            self.on_node_failure(term, what);
        } else {
            self.on_vm_failure(term, Input::Silent { term });
        }
    }

    /// The nodes that could run the service now.
    fn hosts(&self) -> Vec<NodeId> {
        let able = self.machine.views(self.cx.now_ms()).filter(|(_, view)| !view.lifecycle.cannot_run);
        able.map(|(node, _)| node).chain([self.cx.cluster.node_id()]).collect()
    }

    fn has_snapshot(&self) -> bool {
        self.machine.watermark().is_some_and(|mark| mark.running_seq > 0)
    }

    /// Whether a dead guest is rebooted. A first boot that fails must fail the creation of the service instead.
    fn may_reboot(&self) -> bool {
        self.policy.auto_reboot && self.has_snapshot()
    }

    fn manual_remedy(&self) -> String {
        format!("`snapctl service restart {} --force` reboots it", self.cx.service)
    }

    /// Begins a reboot, unless the last one was too recent or a command is in progress. Returns text for the status.
    fn reboot(&mut self, cause: &str, how: Shutdown) -> String {
        let now_ms = self.cx.now_ms();
        let wait_ms = self.revival.wait_ms(now_ms);
        if self.operations.logic().is_some_and(|logic| matches!(logic.goal(), Goal::Reboot(_))) {
            return "it is being rebooted".to_owned();
        }
        if wait_ms > 0 {
            return format!(
                "it is rebooted in {} s, and {} now",
                wait_ms.div_ceil(1_000),
                self.manual_remedy()
            );
        }
        let Some(term) = self.idle_term() else { return self.manual_remedy() };
        self.revival.rebooted(now_ms);
        self.notify(NoticeKind::Reboot, format!("{cause}, and is rebooted from its disk"));
        let id = self.random.random();
        self.begin_operation(id, term, Goal::Reboot(how), None);
        "it is being rebooted".to_owned()
    }

    /// Reports a guest that stays halted after a panic, and reboots it.
    pub(super) fn tick_panic(&mut self) {
        if !self.revival.stays_halted(self.cx.now_ms(), self.local.kernel.is_halted) {
            self.cx.problems.clear(&[ProblemKind::Panic]);
            return;
        }
        let remedy =
            if self.may_reboot() { self.reboot(PANICKED, Shutdown::Force) } else { self.manual_remedy() };
        self.cx.track(ProblemKind::Panic, Some(format!("{PANICKED}; {remedy}")));
    }

    /// Records a panic or a reset of the guest.
    pub(super) fn on_kernel_state(&mut self, new: KernelState) {
        let old = std::mem::replace(&mut self.local.kernel, new);
        if !new.is_silent {
            self.local.silent_since_ms = None;
        } else if !old.is_silent || new.resets != old.resets {
            self.local.silent_since_ms.get_or_insert(self.cx.now_ms());
        }
        if new.resets == old.resets {
            return;
        }
        // A guest that keeps resetting without ever passing its probe gets no further time.
        if self.prober.as_ref().is_some_and(|prober| prober.has_passed()) {
            self.expect_boot();
        }
        let now_ms = self.cx.now_ms();
        let had_panicked = old.is_halted || new.panics > old.panics;
        if had_panicked && self.revival.wait_ms(now_ms) == 0 {
            self.revival.rebooted(now_ms);
            self.notify(NoticeKind::Reboot, format!("{PANICKED}, and has rebooted itself"));
        }
    }

    /// Gives the guest the time of a boot until its next successful probe.
    pub(super) fn expect_boot(&mut self) {
        let Some(term) = self.machine.state().leading_term() else { return };
        if let Some(prober) = &mut self.prober {
            prober.restart(self.cx.now_ms(), term, Beginning::Boot);
        }
    }
}
