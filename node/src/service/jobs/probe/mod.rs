//! Health probes. The primary probes its own VM, and a standby probes the primary over the path that its clients take.

mod request;

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::time::Duration;

use sustain_gossip::{BoxFuture, Cluster};
use sustain_proto::{NodeId, ServiceName, Term};
use sustain_store::error_chain;
use tokio::io::copy_bidirectional;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::request::ProbeError;
pub(super) use self::request::Request;
use super::Context;
use crate::clock::millis;
use crate::config::ResolvedService;
use crate::limits;
use crate::logic::{Health, Machine, Role, Verdict};
use crate::service::command::Command;
use crate::service::types::{Ports, ProblemKind, Target};
use crate::service::vm::{VmCommand, VmThread};

pub(crate) struct Prober {
    request: Request,
    guest_port: NonZeroU16,
    interval: Duration,
    timeout: Duration,
    failures: u32,
    start_timeout: Duration,
    /// The health of the VM that this node runs in this term.
    health: Option<(Term, Health)>,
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
        Some(Self {
            request: Request::of(config, service),
            guest_port: service.probe_port()?,
            interval: time(config.interval),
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
                Box::pin(async move { request.send(address, timeout).await })
            }
            (None, Target::Remote(_)) => {
                let Some(Term { node, .. }) = machine.following() else { return };
                self.remote_term = machine.following();
                let remote =
                    Remote { cluster: cx.cluster.clone(), node, service: cx.service.clone(), guest_port };
                Box::pin(remote.probe(request, timeout))
            }
            (None, _) => return,
        };
        self.is_probing = true;
        let term = leadership.map(|leadership| leadership.term);
        cx.spawn(async move {
            Some(Command::Probed { term, outcome: probe.await.map_err(|error| error_chain(&error)) })
        });
    }

    /// Starts tracking the health of the VM of `term`, unless it is tracked already.
    fn watch(&mut self, now_ms: u64, term: Term, is_restored: bool) {
        if self.health.is_some_and(|(of, _)| of.run() == term.run()) {
            return;
        }
        self.restart(now_ms, term, is_restored);
    }

    pub(crate) const fn remote_term(&self) -> Option<Term> {
        self.remote_term
    }

    /// Whether the local VM has passed a probe since it was booted or restored.
    pub(crate) fn has_passed(&self) -> bool {
        self.health.is_some_and(|(_, health)| health.has_answered())
    }

    /// Forgets the service's health while it is stopped or being stopped.
    pub(crate) fn suspend(&mut self, cx: &mut Context) {
        self.health = None;
        cx.problems.clear(&PROBLEMS);
    }

    /// Starts tracking the health of a VM that has just been booted or restored.
    pub(crate) fn restart(&mut self, now_ms: u64, term: Term, is_restored: bool) {
        // A restored VM worked a moment ago, so it gets no time to boot.
        let timeout =
            if is_restored { self.interval.saturating_mul(self.failures) } else { self.start_timeout };
        self.health = Some((term, Health::new(now_ms, millis(timeout), self.failures)));
    }

    /// A probe has failed while the guest was throttled, which says nothing about the service's health.
    pub(crate) fn excuse(&mut self, now_ms: u64) {
        self.is_probing = false;
        self.due_ms = now_ms + millis(self.interval);
        if let Some((_, health)) = &mut self.health {
            health.postpone(now_ms);
        }
    }

    /// A probe has ended: of the local VM of `term`, or of a remote primary. Returns the term and the cause if the
    /// local VM has failed too often.
    pub(crate) fn finished(
        &mut self,
        cx: &mut Context,
        vm: &VmThread,
        term: Option<Term>,
        outcome: Result<(), String>,
    ) -> Option<(Term, String)> {
        let now_ms = cx.now_ms();
        self.is_probing = false;
        self.due_ms = now_ms + millis(self.interval);
        let Some(term) = term else {
            self.is_on_trial &= outcome.is_err();
            // The network may be at fault, so only the primary acts on a failure.
            match outcome {
                Ok(()) => cx.problems.clear(&PROBLEMS),
                Err(why) => cx.show(
                    ProblemKind::Unhealthy,
                    format!("the service fails probes through this node: {why}"),
                ),
            }
            return None;
        };
        let (_, health) = self.health.as_mut().filter(|(of, _)| of.run() == term.run())?;
        self.is_on_trial &= outcome.is_err();
        if let (true, Err(why)) = (self.is_on_trial, &outcome) {
            cx.problems.clear(&[ProblemKind::Unhealthy]);
            cx.show(ProblemKind::NewProbe, format!("the new probe has never passed: {why}"));
            // Snapshots must not wait for it.
            vm.send(VmCommand::Healthy);
            return None;
        }
        let verdict = health.probed(now_ms, outcome.is_ok());
        if !health.has_answered() && verdict != Verdict::Sick {
            self.due_ms = self.due_ms.min(now_ms + limits::PROBE_FIRST_MS);
        }
        match (verdict, outcome) {
            (Verdict::Sick, outcome) => return Some((term, outcome.err().unwrap_or_default())),
            (_, Err(why)) => cx.show(ProblemKind::Unhealthy, format!("the service is unhealthy: {why}")),
            (verdict, Ok(())) => {
                cx.problems.clear(&PROBLEMS);
                if verdict == Verdict::First {
                    vm.send(VmCommand::Healthy);
                }
            }
        }
        None
    }
}

/// The problems that a passed probe ends.
const PROBLEMS: [ProblemKind; 2] = [ProblemKind::NewProbe, ProblemKind::Unhealthy];

/// A port of the service on the primary.
struct Remote {
    cluster: Cluster,
    node: NodeId,
    service: ServiceName,
    guest_port: NonZeroU16,
}

impl Remote {
    /// Probes through a loopback port of its own. On the clients' port a probe would count as a client.
    async fn probe(self, request: Request, timeout: Duration) -> Result<(), ProbeError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let relay = async {
            let mut connections = JoinSet::new();
            loop {
                let (mut local, _) = listener.accept().await?;
                let remote =
                    self.cluster.forward_probe(self.node, self.service.clone(), self.guest_port).await;
                let mut remote = remote.map_err(std::io::Error::other)?;
                connections.spawn(async move { copy_bidirectional(&mut local, &mut remote).await });
            }
        };
        let address = listener.local_addr()?;
        tokio::select! {
            outcome = request.send(address, timeout) => outcome,
            failure = relay => failure,
        }
    }
}
