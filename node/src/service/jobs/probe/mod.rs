//! Health probes. The primary probes its own VM, and a standby probes the primary over the path that its clients take.

mod relay;
mod request;

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use sustain_failover::liveness::{Beginning, GuestHealth, Liveness, Reply};
use sustain_failover::{Machine, Role};
use sustain_gossip::BoxFuture;
use sustain_proto::Term;

use self::relay::{Destination, probe_directly, probe_through_relay};
pub(super) use self::request::Request;
use super::Context;
use crate::clock::millis;
use crate::config::ResolvedService;
use crate::config::compose::STATUS_PORT;
use crate::limits;
use crate::service::command::{Command, ProbeFailure};
use crate::service::commit::{Ports, Target};
use crate::service::types::ProblemKind;
use crate::service::vm::{VmCommand, VmThread};

/// A probe of the local VM that can be repeated.
pub(crate) struct LocalProbe {
    address: SocketAddr,
    request: Request,
    timeout: Duration,
}

impl LocalProbe {
    pub(super) async fn send(&self) -> Result<(), ProbeFailure> {
        probe_directly(self.address, self.request.clone(), self.timeout).await
    }
}

pub(crate) struct Prober {
    request: Request,
    /// A program's exit code does not tell whether the guest has answered it, so its connections to a VM are observed.
    is_relayed: bool,
    guest_port: NonZeroU16,
    interval: Duration,
    /// The longest time between the probes of a guest that has passed none yet.
    boot_interval_ms: u64,
    timeout: Duration,
    failures: u32,
    start_timeout: Duration,
    /// The health of the VM that this node runs in this term.
    health: Option<(Term, Liveness)>,
    /// The term of the last remote primary that was probed.
    remote_term: Option<Term>,
    due_ms: u64,
    is_probing: bool,
    /// The probe was added or changed while the service ran, and has never passed. It may be mistaken, so its failures
    /// are only reported.
    is_on_trial: bool,
}

impl Prober {
    /// Returns none if the service has no probe.
    pub(crate) fn of(service: &ResolvedService) -> Option<Self> {
        let config = service.probe.as_ref()?;
        let time = |time: crate::config::Duration| Duration::from_millis(time.as_millis());
        let request = Request::of(config, service);
        // Probes that start programs in the guest would slow its boot if they followed each other at once.
        let starts_programs = service.lan_mac.is_some() && config.port != Some(STATUS_PORT);
        Some(Self {
            is_relayed: request.is_command() && service.vm.is_some(),
            request,
            guest_port: service.probe_port()?,
            interval: time(config.interval),
            boot_interval_ms: if starts_programs {
                config.interval.as_millis()
            } else {
                limits::PROBE_FIRST_MS
            },
            timeout: time(config.timeout),
            failures: config.failures,
            start_timeout: time(config.start_timeout),
            health: None,
            remote_term: None,
            due_ms: 0,
            is_probing: false,
            is_on_trial: false,
        })
    }

    /// The prober for new settings.
    pub(crate) fn replace(old: Option<Self>, new: Option<Self>, cx: &mut Context) -> Option<Self> {
        let Some(new) = new else {
            cx.problems.clear(&PROBLEMS);
            return None;
        };
        Some(match old {
            Some(old) if old.settings() == new.settings() => old,
            old => Self { is_on_trial: true, is_probing: old.is_some_and(|old| old.is_probing), ..new },
        })
    }

    const fn settings(&self) -> (&Request, NonZeroU16, [Duration; 3], u32) {
        (&self.request, self.guest_port, [self.interval, self.timeout, self.start_timeout], self.failures)
    }

    /// Starts a probe if one is due and there is a primary. `ports` are those of the local VM.
    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, ports: Option<&Ports>, target: &Target) {
        let now_ms = cx.now_ms();
        if self.is_probing || now_ms < self.due_ms {
            return;
        }
        let leadership = machine.state().reign().filter(|_| machine.role() == Role::Server);
        let (request, timeout, guest_port) = (self.request.clone(), self.timeout, self.guest_port);
        let probe: BoxFuture<_> = match (leadership, target) {
            (Some(leadership), _) => {
                let Some(address) = ports.and_then(|ports| ports.address(guest_port)) else { return };
                self.watch(now_ms, leadership.term, leadership.parent.is_some());
                if self.is_relayed {
                    Box::pin(probe_through_relay(Destination::Local(address), request, timeout))
                } else {
                    Box::pin(probe_directly(address, request, timeout))
                }
            }
            (None, Target::Remote(_)) => {
                let Some(Term { node, .. }) = machine.following() else { return };
                self.remote_term = machine.following();
                let remote = Destination::Remote {
                    cluster: cx.cluster.clone(),
                    node,
                    service: cx.service.clone(),
                    guest_port,
                };
                Box::pin(probe_through_relay(remote, request, timeout))
            }
            (None, _) => return,
        };
        self.is_probing = true;
        let term = leadership.map(|leadership| leadership.term);
        cx.spawn(async move { Some(Command::Probed { term, outcome: probe.await }) });
    }

    /// Starts tracking the health of the VM of `term`, unless it is tracked already.
    fn watch(&mut self, now_ms: u64, term: Term, is_restored: bool) {
        if self.health.is_some_and(|(of, _)| of.run() == term.run()) {
            return;
        }
        self.restart(now_ms, term, if is_restored { Beginning::Restore } else { Beginning::Boot });
    }

    /// The probe that a new version must pass. One that has never passed may be mistaken, and judges nothing.
    pub(crate) fn for_update(&self, ports: &Ports) -> Option<LocalProbe> {
        let address = ports.address(self.guest_port).filter(|_| !self.is_on_trial)?;
        Some(LocalProbe { address, request: self.request.clone(), timeout: self.timeout })
    }

    pub(crate) const fn remote_term(&self) -> Option<Term> {
        self.remote_term
    }

    /// Whether the local VM has been alive since it was booted or restored.
    pub(crate) fn has_passed(&self) -> bool {
        self.health.is_some_and(|(_, health)| health.has_started())
    }

    /// Whether the local VM has yet to answer a probe that is known to work.
    pub(crate) fn awaits_answer(&self) -> bool {
        !self.is_on_trial && !self.has_passed()
    }

    /// How long a guest on one node may fail its probes, if each fails at once.
    pub(crate) fn patience_ms(&self) -> u64 {
        millis(self.interval.saturating_mul(self.failures))
    }

    /// Records that the local VM has sent data to a client.
    pub(crate) fn client_answered(&mut self, now_ms: u64) {
        if let Some((_, health)) = &mut self.health {
            health.client_answered(now_ms);
        }
    }

    /// Forgets the service's health while it is stopped or being stopped.
    pub(crate) fn suspend(&mut self, cx: &mut Context) {
        self.health = None;
        cx.problems.clear(&PROBLEMS);
    }

    /// Starts tracking the health of a VM that has just been booted or restored.
    pub(crate) fn restart(&mut self, now_ms: u64, term: Term, beginning: Beginning) {
        // A restored VM worked a moment ago, so it gets no time to boot.
        let timeout_ms =
            if beginning == Beginning::Restore { self.patience_ms() } else { millis(self.start_timeout) };
        self.health = Some((term, Liveness::new(now_ms, timeout_ms, self.failures, beginning)));
    }

    /// Makes a probe due, because this node has taken over and the last result describes the former primary.
    pub(crate) const fn probe_at_once(&mut self) {
        self.due_ms = 0;
    }

    /// A probe has failed while the guest was throttled, which says nothing about the service's health.
    pub(crate) fn excuse(&mut self, now_ms: u64) {
        self.is_probing = false;
        self.due_ms = now_ms + millis(self.interval);
        if let Some((_, health)) = &mut self.health {
            health.postpone(now_ms);
        }
    }

    /// A probe has ended: of the local VM of `term`, or of a remote primary. Returns the judgement on the local
    /// VM, unless the probe says nothing about it.
    pub(crate) fn finished(
        &mut self,
        cx: &mut Context,
        vm: &VmThread,
        term: Option<Term>,
        outcome: &Result<(), ProbeFailure>,
    ) -> Option<GuestHealth> {
        let now_ms = cx.now_ms();
        self.is_probing = false;
        self.due_ms = now_ms + millis(self.interval);
        let Some(term) = term else {
            self.is_on_trial &= outcome.is_err();
            // The network may be at fault, so only the primary acts on a failure.
            match outcome {
                Ok(()) => cx.problems.clear(&PROBLEMS),
                Err(ProbeFailure { why, .. }) => cx.show(
                    ProblemKind::Unhealthy,
                    format!("the service fails probes through this node: {why}"),
                ),
            }
            return None;
        };
        let (_, health) = self.health.as_mut().filter(|(of, _)| of.run() == term.run())?;
        self.is_on_trial &= outcome.is_err();
        if let (true, Err(ProbeFailure { why, .. })) = (self.is_on_trial, outcome) {
            cx.problems.clear(&[ProblemKind::Unhealthy]);
            cx.show(ProblemKind::Probe, format!("the new probe has never passed: {why}"));
            // Snapshots must not wait for it.
            vm.send(VmCommand::Healthy);
            return None;
        }
        let had_started = health.has_started();
        let reply = match outcome {
            Ok(()) => Reply::Good,
            Err(failure) if failure.is_answer => Reply::Wrong,
            Err(_) => Reply::Missing,
        };
        let guest_health = health.probed(now_ms, reply);
        if health.has_started() && !had_started {
            vm.send(VmCommand::Healthy);
        } else if !had_started && guest_health != GuestHealth::Dead {
            self.due_ms = self.due_ms.min(now_ms + self.boot_interval_ms);
        }
        match outcome {
            Ok(()) => cx.problems.clear(&PROBLEMS),
            Err(ProbeFailure { why, .. })
                if matches!(guest_health, GuestHealth::Alive | GuestHealth::Unready) =>
            {
                cx.problems.clear(&[ProblemKind::Unhealthy]);
                let what = format!("the service fails its probe ({why}), but shows signs of life");
                cx.track(ProblemKind::Probe, Some(what));
            }
            Err(ProbeFailure { why, .. }) => {
                cx.problems.clear(&[ProblemKind::Probe]);
                cx.show(ProblemKind::Unhealthy, format!("the service is unhealthy: {why}"));
            }
        }
        Some(guest_health)
    }
}

/// The problems that a passed probe ends.
const PROBLEMS: [ProblemKind; 2] = [ProblemKind::Probe, ProblemKind::Unhealthy];
