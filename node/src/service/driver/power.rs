//! The service's power state as every node knows it, and what follows from it for clients and for the other jobs.

use sustain_failover::liveness::Beginning;
use sustain_proto::wire::{Hardware, Lifecycle, PowerState, SharedPin};

use super::Driver;
use crate::events::{Happening, NoticeKind};
use crate::service::commit::Target;
use crate::service::jobs::shared_pins::proof;
use crate::service::types::ProblemKind;
use crate::service::vm::{Start, Started};

impl Driver {
    /// The service's state; none until a primary has completed its takeover.
    pub(super) fn power(&self) -> Option<PowerState> {
        if self.machine.has_primary(self.cx.now_ms()) { self.known_power } else { None }
    }

    /// Whether the service is meant to serve, and no command is changing that.
    pub(super) fn is_powered(&self) -> bool {
        matches!(self.known_power, None | Some(PowerState::Running))
    }

    pub(super) fn hardware(&self) -> Option<Hardware> {
        self.local
            .hardware
            .clone()
            .or_else(|| self.machine.primary_lifecycle(self.cx.now_ms())?.hardware.clone())
    }

    /// The driver's part of what this node tells its peers.
    pub(super) fn lifecycle(&self) -> Lifecycle {
        let is_unfit =
            [ProblemKind::Host, ProblemKind::Key].into_iter().any(|kind| self.cx.problems.has(kind));
        Lifecycle {
            power: self.known_power,
            hardware: self.local.hardware.clone(),
            restart: self.operations.restart(),
            failed: self.operations.last_failure(),
            cannot_resume: self.takeover.attempts.cannot_resume(),
            cannot_run: is_unfit || self.host.is_disk_full(),
            pins: self.pins.list().to_vec(),
            pins_proof: self.prove(self.pins.list()).map(Into::into).unwrap_or_default(),
            ..Lifecycle::default()
        }
    }

    fn prove(&self, pins: &[SharedPin]) -> Option<blake3::Hash> {
        pins.first()?;
        Some(proof(&self.cx.store.control_key(&self.cx.service)?, pins))
    }

    /// Learns from the peers' views, and asks the primary for a new one while a command is in progress.
    pub(super) fn follow_power(&mut self) {
        for (_, view) in self.machine.views(self.cx.now_ms()) {
            let Lifecycle { pins, pins_proof, .. } = &view.lifecycle;
            if self.prove(pins).is_some_and(|proof| proof == *pins_proof) {
                for pin in pins {
                    self.pins.record(&self.cx, pin.snapshot, pin.is_released);
                }
            }
        }
        self.pins.tick(&self.cx);
        if self.machine.primary_lifecycle(self.cx.now_ms()).is_some() {
            self.operations.unfinished = None;
            self.operations.primary_heard_ms = self.cx.now_ms();
            self.cx.problems.clear(&[ProblemKind::Power]);
        }
        self.route_by_power();
        let is_changing = !self.is_powered() && self.known_power != Some(PowerState::Stopped);
        if is_changing && let Some(primary) = self.machine.live_primary(self.cx.now_ms()) {
            self.machine.ask_soon(primary.node);
        }
    }

    /// Updates the known state, and routes clients again if that changes what happens to them. The state outlasts its
    /// primary, so a stopped service refuses clients during a failover too.
    pub(super) fn route_by_power(&mut self) {
        let of_peer = || match self.machine.primary_lifecycle(self.cx.now_ms()) {
            Some(lifecycle) => lifecycle.power,
            None => self.machine.has_primary(self.cx.now_ms()).then_some(PowerState::Running),
        };
        let reported = self.own_power().or_else(of_peer);
        // A primary reports an update as a restart.
        if self.policy.is_compose
            && (reported == Some(PowerState::Restarting) || self.operations.holds_clients())
        {
            self.routing.waiting.note_update();
        }
        self.known_power = reported.or(self.known_power);
        let is_off_here = self.machine.primary_term().is_some() && self.local.is_off;
        let diversion = match self.known_power {
            Some(PowerState::Stopped) => Some(Target::Refuse),
            Some(PowerState::Stopping) if is_off_here => Some(Target::Refuse),
            _ => self.operations.holds_clients().then_some(Target::Hold),
        };
        if diversion != self.routing.diversion {
            self.routing.diversion = diversion;
            self.reroute();
        }
    }

    /// Routes clients again, unless they must wait for the last snapshot.
    pub(super) fn reroute(&self) {
        if !self.is_saving_last() {
            self.route_clients(self.machine.following());
        }
    }

    /// The VM on this node has started, been replaced, or powered on or off.
    pub(super) fn on_started(&mut self, started: Started) {
        let Started { start, ports, pid, channel, remainder, hardware, since_seq } = started;
        let now_ms = self.cx.now_ms();
        let is_takeover = self.machine.primary_term().is_none();
        let ports = ports.map(|ports| ports.gated(self.vm.signals().clone()));
        self.local.started(now_ms, ports, pid, remainder);
        self.local.hardware = hardware;
        self.local.since_seq = since_seq;
        match channel {
            Some(channel) => self.channel.open(&self.cx, &self.vm, channel),
            None => self.channel.close(&self.cx),
        }
        if let Some((prober, term)) = self.prober.as_mut().zip(self.machine.state().leading_term()) {
            let is_new = self.machine.state().reign().is_some_and(|reign| reign.parent.is_none());
            let beginning = match start {
                Start::Resumed => Beginning::Restore,
                _ if is_takeover && is_new => Beginning::FirstBoot,
                _ => Beginning::Boot,
            };
            prober.restart(now_ms, term, beginning);
            if is_takeover && self.cx.problems.has(ProblemKind::Unhealthy) {
                prober.probe_at_once();
            }
        }
        if !self.local.awaits_remainder() {
            self.replicate();
        }
        if is_takeover {
            self.took_over();
            return;
        }
        let is_commanded = self.operations.logic().is_some_and(|logic| logic.power().is_some());
        if start == Start::Off && !is_commanded && !self.cx.problems.has(ProblemKind::Unhealthy) {
            self.notify(NoticeKind::Stopped, "the guest has powered off, and stays off".to_owned());
        }
        self.route_by_power();
        self.reroute();
    }

    /// Records a notice, and an event with the same text.
    pub(super) fn notify(&self, kind: NoticeKind, what: String) {
        let service = self.cx.service.clone();
        let role = self.machine.role();
        let term = self.machine.following();
        self.cx.events.add(match kind {
            NoticeKind::ColdBoot
            | NoticeKind::AwaitsOperator
            | NoticeKind::Reboot
            | NoticeKind::UpdateUndone => Happening::Problem { service: Some(service), what: what.clone() },
            _ => Happening::Role { service, from: role, to: role, term, why: what.clone() },
        });
        self.cx.events.notify(self.cx.service.clone(), kind, what);
    }
}
