//! Asks the service whether it works (P17): a server its own VM, and a candidate over the lane that its clients take.

pub(crate) mod request;

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::time::Duration;

use sustain_gossip::{BoxFuture, Cluster};
use sustain_proto::{NodeId, ServiceName, Term};
use sustain_store::error_chain;
use tokio::io::copy_bidirectional;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::probe::request::{ProbeError, Question};
use crate::config::ServiceConfig;
use crate::limits;
use crate::logic::{Event, Health, Role, Verdict};
use crate::service::driver::Driver;
use crate::service::handle::{Command, Target};
use crate::service::types::trouble::Trouble;
use crate::service::vm::messages::VmCommand;

/// What a service is asked, and what is known by that.
pub(crate) struct Probing {
    question: Question,
    guest_port: NonZeroU16,
    interval: Duration,
    timeout: Duration,
    failures: u32,
    start_timeout: Duration,
    /// That of this node's reign.
    health: Option<(Term, Health)>,
    due_ms: u64,
    is_asking: bool,
}

impl Probing {
    /// As the service's configuration has it, if it is to be asked.
    pub(crate) fn of(service: &ServiceConfig) -> Option<Self> {
        let config = service.probe.as_ref()?;
        let forward = config.forward(&service.forwards)?;
        let time = |time: crate::config::Duration| Duration::from_millis(time.as_millis());
        Some(Self {
            question: Question::of(config),
            guest_port: forward.guest_port,
            interval: time(config.interval),
            timeout: time(config.timeout),
            failures: config.failures,
            start_timeout: time(config.start_timeout),
            health: None,
            due_ms: 0,
            is_asking: false,
        })
    }

    /// The reign of this term is probed, which may have just begun.
    fn look_at(&mut self, now_ms: u64, term: Term, is_restored: bool) {
        if self.health.is_some_and(|(of, _)| of.run() == term.run()) {
            return;
        }
        // What is restored worked a moment ago.
        let patience =
            if is_restored { self.interval.saturating_mul(self.failures) } else { self.start_timeout };
        let patience_ms = u64::try_from(patience.as_millis()).unwrap_or(u64::MAX);
        self.health = Some((term, Health::new(now_ms, patience_ms, self.failures)));
    }
}

/// A port of the service on the primary.
struct Remote {
    cluster: Cluster,
    node: NodeId,
    service: ServiceName,
    guest_port: NonZeroU16,
}

impl Remote {
    /// Probes through a loopback port of its own. On the clients' port a probe would count as a client.
    async fn ask(self, question: Question, timeout: Duration) -> Result<(), ProbeError> {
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
            outcome = question.ask(address, timeout) => outcome,
            failure = relay => failure,
        }
    }
}

impl Driver {
    /// Asks, if it is time and there is somebody to answer.
    pub(crate) fn probe_next(&mut self) {
        let now_ms = self.clock.now_ms();
        let reign = self.machine.state().reign().copied().filter(|_| self.machine.role() == Role::Server);
        let is_served =
            self.door.is_open() && self.leaving.is_none() && !self.stalled && !self.machine.is_switching();
        let Some(probing) = &mut self.probing else { return };
        if probing.is_asking || now_ms < probing.due_ms || !is_served {
            return;
        }
        let (question, timeout, guest_port) = (probing.question.clone(), probing.timeout, probing.guest_port);
        let target = self.target.borrow().clone();
        let asking: BoxFuture<_> = match (reign, target) {
            (Some(reign), _) => {
                let Some(address) = self.ports.as_ref().and_then(|ports| ports.address(guest_port)) else {
                    return;
                };
                probing.look_at(now_ms, reign.term, reign.parent.is_some());
                Box::pin(async move { question.ask(address, timeout).await })
            }
            (None, Target::Node(_)) => {
                let Some(primary) = self.machine.following() else { return };
                let remote = Remote {
                    cluster: self.cluster.clone(),
                    node: primary.node,
                    service: self.service.clone(),
                    guest_port,
                };
                Box::pin(remote.ask(question, timeout))
            }
            (None, _) => return,
        };
        probing.is_asking = true;
        let (term, own) = (reign.map(|reign| reign.term), self.own.clone());
        self.tasks.spawn(async move {
            let outcome = asking.await.map_err(|error| error_chain(&error));
            let _ = own.send(Command::Probed { term, outcome }).await;
        });
    }

    /// The service was asked: the one of this reign here, or through this node the one that is elsewhere.
    pub(crate) fn probed(&mut self, term: Option<Term>, outcome: Result<(), String>) {
        let now_ms = self.clock.now_ms();
        let Some(probing) = &mut self.probing else { return };
        probing.is_asking = false;
        probing.due_ms = now_ms + u64::try_from(probing.interval.as_millis()).unwrap_or(u64::MAX);
        let Some(term) = term else { return self.heard_as_client(outcome) };
        let Some((_, health)) = probing.health.as_mut().filter(|(of, _)| of.run() == term.run()) else {
            return;
        };
        let verdict = health.probed(now_ms, outcome.is_ok());
        if !health.has_answered() {
            probing.due_ms = probing.due_ms.min(now_ms + limits::PROBE_FIRST_MS);
        }
        match (verdict, outcome) {
            (Verdict::Sick, outcome) => {
                let why = outcome.err().unwrap_or_default();
                let what = format!("the service does not work, and is given up here: {why}");
                self.troubles.begin(Trouble::Silent, what.clone(), now_ms);
                self.problem(what);
                self.handle(Event::Silent { term });
            }
            (_, Err(why)) => {
                self.troubles.begin(Trouble::Silent, format!("the service does not work: {why}"), now_ms);
            }
            (verdict, Ok(())) => {
                self.troubles.end(&[Trouble::Silent]);
                if verdict == Verdict::First {
                    self.vm.tell(VmCommand::Answers);
                }
            }
        }
    }

    /// A failure may be the network's as well as the service's: its server finds out.
    fn heard_as_client(&mut self, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => self.troubles.end(&[Trouble::Silent]),
            Err(why) => {
                let what = format!("this node's clients get no good answer from the service: {why}");
                self.troubles.begin(Trouble::Silent, what, self.clock.now_ms());
            }
        }
    }
}
