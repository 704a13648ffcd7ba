//! The task that drives a service. It owns the state machine and the jobs, and fixes the order in which they run.
//!
//! | file | responsibility |
//! |---|---|
//! | `mod.rs` | the event loop and the tick |
//! | `task.rs` | starts, reconfigures and stops the driver |
//! | `control.rs` | authenticates operators' requests |
//! | `dispatch.rs` | passes commands and VM reports to the state machine and the jobs |
//! | `step.rs` | runs one step of the state machine, performs its actions, and routes clients |
//! | `log.rs` | recovers and leads the checkpoint log |
//! | `handover.rs` | moves the service to another node |
//! | `sick_host.rs` | gives up the service when this node's disk is broken or its processors are taken |
//! | `hot.rs` | chooses the hot standby |
//! | `operations.rs` | stops, starts and rolls back the service |
//! | `power.rs` | tracks the power state, on every node |
//! | `takeover.rs` | cold boots, and takeovers on an operator's order |
//! | `status.rs` | assembles the status, and answers for marks |
//! | `vitals.rs` | measures lag and takeovers for monitoring |

mod control;
mod dispatch;
mod handover;
mod hot;
mod local_vm;
mod log;
mod operations;
mod power;
mod sick_host;
mod status;
mod step;
mod takeover;
mod task;
mod vitals;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_gossip::Cluster;
use sustain_proto::wire::{Hardware, PowerState};
use sustain_proto::{NodeId, Term};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::dispatch::Lister;
use self::handover::Handover;
use self::local_vm::LocalVm;
use self::operations::Operations;
use self::power::next_hardware;
use self::takeover::Order;
pub(crate) use self::task::{ServiceTask, start};
use self::task::{Update, branch_settings};
use super::access::Sessions;
use super::command::Command;
use super::control::ControlServer;
use super::handle::{Endpoints, ServiceHandle};
use super::jobs::Context;
use super::jobs::admission::Admission;
use super::jobs::cold_boot::Attempts;
use super::jobs::conflicts::Conflicts;
use super::jobs::copy::Copier;
use super::jobs::demotion::Demotion;
use super::jobs::drill::{DrillSettings, Driller};
use super::jobs::durability::Durability;
use super::jobs::fetch::Fetcher;
use super::jobs::guest_channel::GuestChannel;
use super::jobs::host::{Host, ReserveDisk};
use super::jobs::lag::LagMonitor;
use super::jobs::log::LogLeader;
use super::jobs::merge::{Helper, Losses, Merger, Resolver};
use super::jobs::probe::Prober;
use super::jobs::role_log::RoleLog;
use super::jobs::run_log::RunLog;
use super::jobs::shared_pins::SharedPins;
use super::proxy::{Copies, WaitingClients};
use super::types::sites::Sites;
use super::types::vitals::Meter;
use super::types::{NewestSnapshot, ProblemKind, Problems, Target, VmSettings};
use super::vm::{VmReport, VmThread};
use crate::clock::{Monotonic, shared_ticks};
use crate::config::ServiceType;
use crate::config::comparison::Definition;
use crate::events::EventLog;
use crate::logic::operation::Operation;
use crate::logic::{ElectionRule, Event, Machine, MachineConfig, Role};
use crate::names::Names;
use crate::replica::log::LogReplicas;

/// The time between updates of the conflicts and of the standbys' readiness.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// The time between listings of the store while no snapshot arrives. Pruning, gathering and damage change it too.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);

/// Everything that a service's driver is built from.
pub(crate) struct ServiceParts {
    pub(crate) machine: MachineConfig,
    /// Chooses the standby that takes over.
    pub(crate) rule: Box<dyn ElectionRule>,
    pub(crate) vm: VmSettings,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) tolerance: u32,
    pub(crate) policy: ServicePolicy,
    pub(crate) kind: ServiceType,
    pub(crate) disk: ReserveDisk,
    pub(crate) logs: LogReplicas,
    pub(crate) definition: Definition,
    /// The other nodes that may take over, which store complete replicas.
    pub(crate) standbys: Vec<NodeId>,
    pub(crate) cluster: Cluster,
    pub(crate) events: Arc<EventLog>,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
    /// The program that merges two branches, if the service has one.
    pub(crate) helper: Option<Helper>,
    /// How long a head may be unavailable before its branch is declared lost.
    pub(crate) lost_after: crate::config::Duration,
    pub(crate) prober: Option<Prober>,
    pub(crate) drill: DrillSettings,
    pub(crate) seed: u64,
    pub(crate) names: Names,
    /// Why this host cannot run the service, if so.
    pub(crate) problem: Option<String>,
}

/// The behaviour in which created services differ from those in a configuration file, which have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ServicePolicy {
    /// Every member with the cluster secret is a standby.
    pub(crate) is_created: bool,
    /// The tolerance is lowered to what the reachable members can provide.
    pub(crate) follows_members: bool,
    /// Output waits for the commit of a checkpoint.
    pub(crate) is_sync: bool,
    /// If no reachable node can resume the newest snapshot, the service boots from its disk.
    pub(crate) cold_boot: bool,
    /// Fewer than half of the members take over only on `snapctl service take-over`.
    pub(crate) minority_needs_operator: bool,
    /// A durable snapshot survives the loss of the primary's site, if the cluster has another.
    pub(crate) site_durability: bool,
}

struct Driver {
    cx: Context,
    policy: ServicePolicy,
    handle: ServiceHandle,
    leader: watch::Sender<Option<Term>>,
    control: ControlServer,
    sessions: Arc<Sessions>,
    /// New settings that the VM thread has not accepted yet.
    unsent_settings: Option<VmSettings>,
    machine: Machine,
    random: StdRng,
    inbox: mpsc::Receiver<Command>,
    /// Peers that refused a poll.
    refusing: BTreeSet<NodeId>,
    handover: Option<Handover>,
    /// The node to which the service was last offered.
    offered_to: Option<NodeId>,
    /// Waits for the last snapshot of a service that is being deleted.
    retiring: Option<oneshot::Sender<()>>,

    vm: VmThread,
    reports: mpsc::Receiver<VmReport>,
    local: LocalVm,
    listing: Lister,

    listen: Option<SocketAddr>,
    target: watch::Sender<Target>,
    newest: watch::Sender<Option<NewestSnapshot>>,
    copies: Arc<Copies>,
    waiting: WaitingClients,

    operations: Operations,
    /// The last state that a primary reported.
    known_power: Option<PowerState>,
    /// What happens to all clients because of that state.
    diversion: Option<Target>,
    next_hardware: Option<Hardware>,
    order: Option<Order>,
    /// The wait for an operator has been reported.
    awaits_operator: bool,

    admission: Admission,
    attempts: Attempts,
    pins: SharedPins,
    channel: GuestChannel,
    conflicts: Conflicts,
    copier: Copier,
    demotion: Demotion,
    driller: Driller,
    durability: Durability,
    fetcher: Fetcher,
    host: Host,
    lag: LagMonitor,
    log: LogLeader,
    losses: Losses,
    merger: Merger,
    meter: Meter,
    prober: Option<Prober>,
    resolver: Resolver,
    role_log: RoleLog,
    run_log: RunLog,
}

impl Driver {
    #[expect(clippy::too_many_lines, reason = "one line for each field")]
    fn new(parts: ServiceParts, endpoints: Endpoints) -> io::Result<Self> {
        let (clock, settings) = (Monotonic::start(), &parts.vm);
        let (run_log, runs) = RunLog::load(&settings.run);
        let mut machine = Machine::new(parts.machine.clone(), parts.rule, clock.now_ms());
        machine.track_branches(
            branch_settings(settings, parts.helper.is_some(), parts.policy, parts.seed),
            runs,
        );
        let mut random = StdRng::seed_from_u64(parts.seed);
        let (vm, reports) = VmThread::start(settings.clone())?;
        vm.signals().log.set_sync(parts.policy.is_sync);
        let mut cx = Context {
            service: parts.machine.service,
            timing: parts.machine.timing,
            interval: settings.interval,
            tolerance: parts.tolerance,
            sites: Sites { domains: parts.cluster.domains(), is_wanted: parts.policy.site_durability },
            clock,
            cluster: parts.cluster,
            peers: parts.machine.peers.iter().copied().collect(),
            names: parts.names,
            store: settings.store.clone(),
            log: vm.signals().log.clone(),
            held: Vec::new(),
            problems: Problems::default(),
            events: parts.events,
            inbox: endpoints.sender,
            tasks: parts.tasks,
            cancel: parts.cancel,
        };
        if let Some(problem) = parts.problem {
            cx.show(ProblemKind::Host, problem);
        }
        Ok(Self {
            admission: Admission::new(parts.kind),
            channel: GuestChannel::default(),
            conflicts: Conflicts::default(),
            copier: Copier::new(parts.kind, settings, endpoints.copies.clone()),
            demotion: Demotion::default(),
            driller: Driller::new(parts.drill, settings, clock.now_ms(), &mut random),
            durability: Durability::new(parts.standbys, parts.tolerance),
            fetcher: Fetcher::new(settings),
            host: Host::start(parts.definition, settings, parts.disk, vm.hot().clone(), &cx.tasks)?,
            lag: LagMonitor::default(),
            log: LogLeader::new(vm.signals().log.clone(), parts.logs),
            losses: Losses::load(&settings.run, parts.lost_after),
            merger: Merger::new(parts.helper, settings),
            meter: Meter::default(),
            prober: parts.prober,
            resolver: Resolver::load(&settings.run),
            role_log: RoleLog::default(),
            run_log,
            operations: Operations::default(),
            known_power: None,
            diversion: None,
            next_hardware: next_hardware(&settings.spec),
            order: None,
            awaits_operator: false,
            attempts: Attempts::default(),
            pins: SharedPins::load(&settings.run),
            policy: parts.policy,
            handle: endpoints.handle,
            leader: endpoints.leader,
            control: ControlServer::default(),
            sessions: Arc::default(),
            unsent_settings: None,
            cx,
            machine,
            random,
            inbox: endpoints.inbox,
            refusing: BTreeSet::new(),
            handover: None,
            offered_to: None,
            retiring: None,
            vm,
            reports,
            local: LocalVm::default(),
            listing: Lister::Idle,
            listen: parts.listen,
            target: endpoints.target,
            newest: endpoints.newest,
            copies: endpoints.copies,
            waiting: endpoints.waiting,
        })
    }

    async fn run(mut self, mut updates: mpsc::Receiver<Update>) {
        self.list_store();
        let mut ticks = shared_ticks(Duration::from_millis((self.cx.timing.heartbeat_ms / 4).max(1)));
        let (mut health, mut listings) = (shared_ticks(HEALTH_INTERVAL), shared_ticks(LISTING_INTERVAL));
        let mut releases = self.vm.signals().log.releases();
        loop {
            tokio::select! {
                () = self.cx.cancel.cancelled() => break,
                _ = ticks.tick() => self.tick(),
                _ = health.tick() => {
                    self.cx.sites.domains = self.cx.cluster.domains();
                    self.conflicts.update(&mut self.cx, &self.machine);
                    self.host.update(&mut self.cx, &self.machine);
                    self.leave_sick_disk();
                    self.leave_overloaded_host();
                    self.update_hot_standby();
                    let has_service = |peer: &NodeId| self.machine.last_view(peer).is_some();
                    self.handle.set_proxies(self.cx.peers.iter().copied().filter(has_service).collect());
                }
                _ = listings.tick() => self.list_store(),
                Some(command) = self.inbox.recv() => self.on_command(command),
                Some((parts, done)) = updates.recv() => {
                    self.reconfigure(*parts);
                    let _ = done.send(());
                }
                Ok(()) = releases.changed(), if self.handover.is_some() => self.advance_handover(),
                Some(report) = self.reports.recv() => self.on_report(report),
            }
        }
        self.run_log.flush(&self.cx, &self.machine);
        self.fetcher.abort_takeover();
        self.log.follow(None);
        // Closed first, so that the VM thread cannot block on a report while it is being joined.
        self.reports.close();
        let vm = self.vm;
        if tokio::task::spawn_blocking(move || vm.join()).await.is_err() {
            tracing::error!("cannot join the VM thread");
        }
    }

    fn tick(&mut self) {
        self.machine.set_round_trip_ms(self.cx.cluster.round_trip().as_millis().try_into().unwrap_or(0));
        self.event(Event::Tick);
        self.send_settings();
        self.tick_log();
        self.follow_members();
        self.channel.tick(&self.cx, &self.machine, &self.vm);
        self.lag.tick(&mut self.cx, &self.machine);
        self.follow_power();
        self.advance_operation();
        self.tick_order();
        self.advance_handover();
        self.demotion.tick(&self.cx, &self.machine, &self.vm);
        if self.host.manage_reserve(&self.cx, &self.machine, self.handover.is_some()) {
            self.cx.warn("the disk is full: handing the service over to a standby");
            self.begin_handover(None, None);
        }
        self.retry_deferred_level();
        self.tick_resolver();
        self.merger.tick(&self.cx, &self.machine, self.serving_term().filter(|_| self.is_powered()));
        if let Some(term) = self.merging_term() {
            self.losses.tick(&self.cx, term);
        }
        self.tick_admission();
        self.tick_prober();
        self.driller.tick(&self.cx, &self.machine, self.is_powered());
        self.tick_copier();
    }

    /// This node's term, if it is the primary.
    fn primary_term(&self) -> Option<Term> {
        self.machine.state().leading_term().filter(|_| self.machine.role() == Role::Server)
    }

    /// This node's term, if it serves clients, can take snapshots and is not handing over.
    fn serving_term(&self) -> Option<Term> {
        let is_serving = self.machine.serves()
            && !self.local.awaits_remainder()
            && self.handover.is_none()
            && self.retiring.is_none();
        self.machine.state().leading_term().filter(|_| is_serving)
    }

    /// The serving term, unless the primary is switching branches.
    fn merging_term(&self) -> Option<Term> {
        self.serving_term().filter(|_| !self.machine.is_switching())
    }

    fn tick_resolver(&mut self) {
        let term = self.merging_term();
        self.resolver.tick(&self.cx, &self.machine, &mut self.merger, term);
    }

    fn tick_admission(&mut self) {
        let has_changed = self.admission.update(&mut self.cx, &self.machine, self.merger.has_unmerged());
        // A handover routes the clients itself.
        if has_changed && self.handover.is_none() {
            self.route_clients(self.machine.following());
        }
        let is_primary = self.machine.role() == Role::Server && self.handover.is_none();
        self.admission.pause_or_resume(self.cx.now_ms(), &self.vm, is_primary);
    }

    fn tick_prober(&mut self) {
        let has_booted = !self.local.is_off && self.operations.logic().is_some_and(Operation::is_saving);
        if !self.is_powered() && !has_booted {
            // The health of a VM that a command has just started is kept for its first probe.
            if self.local.ports.is_none() || self.operations.logic().is_none() {
                self.prober.iter_mut().for_each(|prober| prober.suspend(&mut self.cx));
            }
            return;
        }
        let is_served = self.admission.is_open()
            && self.handover.is_none()
            && !self.local.is_stalled
            && !self.machine.is_switching();
        if let Some(prober) = self.prober.as_mut().filter(|_| is_served) {
            prober.tick(&self.cx, &self.machine, self.local.ports.as_ref(), &self.target.borrow());
        }
    }

    fn tick_copier(&mut self) {
        let needs_rerouting =
            self.copier.tick(&self.cx, &self.machine, &self.target.borrow(), self.is_powered());
        if needs_rerouting {
            self.route_clients(self.machine.following());
        }
    }
}
