//! The task that drives a service. It passes events to the state machine and the jobs, in a fixed order, and carries
//! out their decisions.
//!
//! | file | responsibility |
//! |---|---|
//! | `mod.rs` | the event loop and the tick |
//! | `task.rs` | starts, reconfigures and stops the driver |
//! | `dispatch.rs` | passes commands and VM reports to the state machine and the jobs |
//! | `step.rs` | runs one step of the state machine, and carries out its effects |
//! | `handover.rs` | moves the service to another node |
//! | `departures.rs` | keeps peers from shutting down while the guest is being saved |
//! | `sick_host.rs` | gives up the service when this node's disk, processors or LAN link fail it |
//! | `tenancy.rs` | reports what the service needs of this node, and leaves it when it is drained |
//! | `dead_guest.rs` | reacts to failed probes and to panics, by a failover or a reboot |
//! | `resignation.rs` | ends a term after its VM has failed |
//! | `operations/` | stops, starts, updates and rolls back the service |
//! | `power.rs` | tracks the power state, on every node |
//! | `takeover.rs` | cold boots, and takeovers on an operator's order |
//! | `status.rs` | assembles the status, and answers for marks |
//! | `notes.rs` | tells the peers what a view has no fields for, and reads that from the primary |
//! | `service_health.rs` | measures lag and takeovers for monitoring |
//!
//! The types in `control.rs`, `listing.rs`, `local_vm.rs`, `merging.rs` and `routing.rs` do not depend on the driver.

mod control;
mod dead_guest;
mod departures;
mod dispatch;
mod handover;
pub(super) mod keyless;
mod listing;
mod local_vm;
mod merging;
mod notes;
mod operations;
mod power;
mod resignation;
mod routing;
mod service_health;
mod sick_host;
mod status;
mod step;
mod takeover;
mod task;
mod tenancy;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_failover::operation::Operation;
use sustain_failover::revival::Revival;
use sustain_failover::synchronous::HotMemory;
use sustain_failover::{ElectionRule, Input, Machine, MachineConfig, Role};
use sustain_gossip::Cluster;
use sustain_proto::wire::PowerState;
use sustain_proto::{NodeId, Term};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::control::Control;
use self::handover::Handover;
use self::listing::Lister;
use self::local_vm::LocalVm;
use self::merging::Merging;
use self::operations::Operations;
use self::resignation::Resignation;
use self::routing::Routing;
use self::takeover::Takeover;
pub(crate) use self::task::{ServiceTask, start};
use self::task::{Update, branch_settings};
use self::tenancy::Evacuation;
use super::command::Command;
use super::commit::Target;
use super::handle::{Endpoints, ServiceHandle};
use super::jobs::Context;
use super::jobs::admission::Admission;
use super::jobs::containers::ContainerWatch;
use super::jobs::copy::Copier;
use super::jobs::drill::{DrillSettings, Driller};
use super::jobs::durability::Durability;
use super::jobs::guest_channel::GuestChannel;
use super::jobs::host::{Host, ReserveDisk};
use super::jobs::lag::LagMonitor;
use super::jobs::log::LogLeader;
use super::jobs::merge::Helper;
use super::jobs::probe::Prober;
use super::jobs::role_log::RoleLog;
use super::jobs::run_log::RunLog;
use super::jobs::shared_pins::SharedPins;
use super::types::service_health::Meter;
use super::types::sites::Sites;
use super::types::{ProblemKind, Problems, VmSettings};
use super::vm::{VmReport, VmThread};
use crate::clock::{Monotonic, shared_ticks};
use crate::config::comparison::Definition;
use crate::config::{DurabilityMode, ServiceType};
use crate::events::EventLog;
use crate::hosting::Hosting;
use crate::names::Names;
use crate::ops::logs;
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
    pub(crate) hosting: Arc<Hosting>,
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
    /// How long a head may be unavailable before its branch is declared lost, if the operator has set a limit.
    pub(crate) lost_after: Option<crate::config::Duration>,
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
    pub(crate) durability: DurabilityMode,
    /// The guest is the appliance.
    pub(crate) is_compose: bool,
    /// If no reachable node can resume the newest snapshot, the service boots from its disk.
    pub(crate) cold_boot: bool,
    /// A guest that has panicked, or answers neither its probe nor a client on any node, is rebooted.
    pub(crate) auto_reboot: bool,
    /// Fewer than half of the members take over only on `snapctl service take-over`.
    pub(crate) minority_needs_operator: bool,
    /// A durable snapshot survives the loss of the primary's site, if the cluster has another.
    pub(crate) site_durability: bool,
}

struct Driver {
    cx: Context,
    policy: ServicePolicy,
    handle: ServiceHandle,
    hosting: Arc<Hosting>,
    machine: Machine,
    random: StdRng,
    vm: VmThread,
    local: LocalVm,
    /// The last power state that a primary reported.
    known_power: Option<PowerState>,

    control: Control,
    evacuation: Evacuation,
    handover: Handover,
    listing: Lister,
    merging: Merging,
    operations: Operations,
    resignation: Option<Resignation>,
    revival: Revival,
    routing: Routing,
    takeover: Takeover,

    admission: Admission,
    channel: GuestChannel,
    containers: ContainerWatch,
    copier: Copier,
    driller: Driller,
    durability: Durability,
    host: Host,
    lag: LagMonitor,
    log: LogLeader,
    meter: Meter,
    pins: SharedPins,
    prober: Option<Prober>,
    role_log: RoleLog,
    run_log: RunLog,
}

/// The queues that the driver's event loop reads.
struct Queues {
    inbox: mpsc::Receiver<Command>,
    reports: mpsc::Receiver<VmReport>,
}

impl Driver {
    #[expect(clippy::too_many_lines, reason = "one line for each field")]
    fn new(parts: ServiceParts, endpoints: Endpoints) -> io::Result<(Self, Queues)> {
        let clock = Monotonic::start();
        let settings = &parts.vm;
        let (run_log, runs) = RunLog::load(&settings.run);
        let mut machine = Machine::new(parts.machine.clone(), parts.rule, clock.now_ms());
        machine.track_branches(
            branch_settings(settings, parts.helper.is_some(), parts.policy, parts.seed),
            runs,
        );
        let mut random = StdRng::seed_from_u64(parts.seed);
        let (vm, reports) = VmThread::start(settings.clone())?;
        vm.signals().log.set_durability(parts.policy.durability);
        if parts.policy.durability.has_log() {
            machine.sync_mode().enter();
        } else if run_log.has_log().unwrap_or_else(|| logs::exists(&settings.store, &settings.service)) {
            machine.sync_mode().leave(None);
        }
        machine.recall_missed_term(run_log.missed_term());
        if let Some(end) = run_log.replaced_end() {
            machine.sync_mode().note_replaced_end(end);
        }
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
            scrub: settings.scrub.clone(),
            log: vm.signals().log.clone(),
            held: Vec::new(),
            notes: BTreeMap::new(),
            unreadable_logs: BTreeMap::new(),
            problems: Problems::default(),
            events: parts.events,
            inbox: endpoints.sender,
            tasks: parts.tasks,
            cancel: parts.cancel,
        };
        if let Some(problem) = parts.problem {
            cx.show(ProblemKind::Host, problem);
        }
        let driver = Self {
            admission: Admission::new(parts.kind),
            channel: GuestChannel::default(),
            containers: ContainerWatch::default(),
            copier: Copier::new(parts.kind, settings, endpoints.copies.clone()),
            driller: Driller::new(parts.drill, settings, parts.logs.clone(), clock.now_ms(), &mut random),
            durability: Durability::new(parts.standbys, parts.tolerance),
            host: Host::start(parts.definition, settings, parts.disk, vm.hot().clone(), &cx.tasks)?,
            lag: LagMonitor::default(),
            log: LogLeader::new(vm.signals().log.clone(), parts.logs),
            meter: Meter::default(),
            prober: parts.prober,
            role_log: RoleLog::default(),
            run_log,
            operations: Operations::default(),
            resignation: None,
            revival: Revival::default(),
            known_power: None,
            pins: SharedPins::load(&settings.run),
            policy: parts.policy,
            handle: endpoints.handle,
            hosting: parts.hosting,
            control: Control::default(),
            evacuation: Evacuation::default(),
            handover: Handover::default(),
            listing: Lister::Idle,
            local: LocalVm::new(settings),
            merging: Merging::load(settings, parts.helper, parts.lost_after),
            takeover: Takeover::new(settings),
            routing: Routing {
                listen: parts.listen,
                target: endpoints.target,
                serving_node: endpoints.serving_node,
                leader: endpoints.leader,
                newest: endpoints.newest,
                copies: endpoints.copies,
                waiting: endpoints.waiting,
                diversion: None,
            },
            cx,
            machine,
            random,
            vm,
        };
        Ok((driver, Queues { inbox: endpoints.inbox, reports }))
    }

    async fn run(mut self, mut queues: Queues, mut updates: mpsc::Receiver<Update>) {
        self.read_roster();
        self.learn_snapshots().await;
        self.listing.start(&self.cx);
        self.pins.share_all(&self.cx, self.handle.clone());
        let mut ticks = shared_ticks(Duration::from_millis((self.cx.timing.heartbeat_ms / 4).max(1)));
        let mut health = shared_ticks(HEALTH_INTERVAL);
        let mut listings = shared_ticks(LISTING_INTERVAL);
        let mut releases = self.vm.signals().log.releases();
        loop {
            tokio::select! {
                () = self.cx.cancel.cancelled() => break,
                _ = ticks.tick() => self.tick(),
                _ = health.tick() => self.check_health(),
                _ = listings.tick() => self.listing.start(&self.cx),
                Some(command) = queues.inbox.recv() => self.on_command(command),
                Some((parts, done)) = updates.recv() => {
                    self.reconfigure(*parts);
                    let _ = done.send(());
                }
                Ok(()) = releases.changed(), if self.handover.is_active() => self.advance_handover(),
                Some(report) = queues.reports.recv() => self.on_report(report),
            }
        }
        self.hosting.remove(&self.cx.service);
        self.cx.scrub.set_awaits_primary(&self.cx.service, false);
        self.run_log.flush(&self.cx, &self.machine);
        self.takeover.fetcher.abort_takeover();
        self.log.follow(None);
        // The queue is closed first, so that the VM thread cannot block on a report while it is being joined.
        queues.reports.close();
        let vm = self.vm;
        if tokio::task::spawn_blocking(move || vm.join()).await.is_err() {
            tracing::error!("cannot join the VM thread");
        }
    }

    /// Tells the state machine what the store has. This must precede every vote and election, because a service of
    /// which no node reports a snapshot is booted as a new one.
    async fn learn_snapshots(&mut self) {
        let store = self.cx.store.clone();
        let service = self.cx.service.clone();
        let own = self.cx.cluster.node_id();
        match tokio::task::spawn_blocking(move || listing::read_for_election(&store, &service, own)).await {
            Ok(inputs) => {
                for input in inputs {
                    self.input(input);
                }
            }
            Err(error) => {
                tracing::error!(%error, "listing the store's snapshots failed");
                self.input(Input::Readable(false));
            }
        }
    }

    /// Reads the members' sites, and which of them are witnesses. A witness stores no snapshot for any site.
    fn read_roster(&mut self) {
        self.machine.set_witnesses(self.cx.cluster.witnesses());
        self.cx.sites.domains = self.cx.cluster.domains();
        self.cx.sites.domains.retain(|node, _| !self.machine.is_witness(node));
    }

    fn check_health(&mut self) {
        self.read_roster();
        self.merging.conflicts.update(&mut self.cx, &self.machine);
        self.host.follow_hardware(self.hardware());
        self.host.update(&mut self.cx, &self.machine);
        self.leave_sick_disk();
        self.leave_overloaded_host();
        self.leave_lost_lan();
        self.report_tenancy();
        self.leave_drained_host();
        self.update_hot_standby();
        self.cx.scrub.set_awaits_primary(&self.cx.service, !self.machine.has_primary(self.cx.now_ms()));
        let has_service = |peer: &NodeId| self.machine.last_view(peer).is_some();
        self.handle.set_proxies(self.cx.peers.iter().copied().filter(has_service).collect());
    }

    /// Tells the VM thread which snapshot's memory to hold for a takeover.
    fn update_hot_standby(&self) {
        let wanted = match self.machine.hot_memory(self.cx.now_ms(), &self.cx.held) {
            _ if self.hosting.needs_hot_memory_of(&self.cx.service) => None,
            HotMemory::Keep => return,
            HotMemory::Load(snapshot) => Some(snapshot),
            HotMemory::Release => None,
        };
        if self.vm.hot().want(wanted) {
            self.cx.log.wake_vm();
        }
    }

    fn tick(&mut self) {
        self.machine.set_round_trip_ms(self.cx.cluster.round_trip().as_millis().try_into().unwrap_or(0));
        self.input(Input::Tick);
        self.local.send_settings(&self.vm);
        if let Some(greater) = self.log.superseded() {
            self.input(Input::Superseded(greater));
        }
        self.log.tick(&mut self.cx, &self.machine, self.host.disk_trouble().as_deref());
        self.follow_members();
        self.channel.tick(&self.cx, &self.machine, &self.vm);
        self.lag.tick(&mut self.cx, &self.machine);
        self.follow_power();
        self.follow_notes();
        self.advance_resignation();
        self.advance_operation();
        self.tick_order();
        self.leave_with_majority();
        self.advance_handover();
        self.merging.demotion.tick(&self.cx, &self.machine, &self.vm);
        if self.host.manage_reserve(&self.cx, &self.machine, self.handover.is_active()) {
            self.cx.warn("the disk is full: handing the service over to a standby");
            self.begin_handover(None, None);
        }
        self.retry_deferred_level();
        self.tick_resolver();
        let powered_term = if self.is_powered() { self.serving_term() } else { None };
        self.merging.merger.tick(&self.cx, &self.machine, powered_term);
        if let Some(term) = self.merging_term() {
            self.merging.losses.tick(&self.cx, term);
        }
        self.tick_admission();
        self.tick_prober();
        self.tick_containers();
        self.tick_panic();
        self.driller.tick(&self.cx, &self.machine, self.is_powered());
        self.tick_copier();
        self.show_hook_failure();
    }

    fn show_hook_failure(&mut self) {
        let failure = self.handle.hook_failure().lock().clone();
        if self.machine.role() == Role::Server {
            self.cx.problems.clear(&[ProblemKind::StandbyHook]);
            self.cx.track(ProblemKind::Hook, failure);
        } else {
            self.cx.problems.clear(&[ProblemKind::Hook]);
            self.cx.track(ProblemKind::StandbyHook, failure);
        }
    }

    /// This node's term, if it serves clients, can take snapshots and is not handing over.
    fn serving_term(&self) -> Option<Term> {
        let is_serving = self.machine.serves()
            && self.resignation.is_none()
            && !self.local.awaits_remainder()
            && !self.handover.is_active()
            && !self.handover.is_retiring();
        if is_serving { self.machine.primary_term() } else { None }
    }

    /// The serving term, unless the primary is switching branches.
    fn merging_term(&self) -> Option<Term> {
        if self.machine.is_switching() { None } else { self.serving_term() }
    }

    fn tick_resolver(&mut self) {
        let term = self.merging_term();
        self.merging.resolver.tick(&self.cx, &self.machine, &mut self.merging.merger, term);
    }

    fn tick_admission(&mut self) {
        let has_unmerged = self.merging.merger.has_unmerged();
        let has_changed = self.admission.update(&mut self.cx, &self.machine, &self.host, has_unmerged);
        self.cx.log.set_unsaved(self.admission.holds_output());
        // A handover routes the clients itself.
        if has_changed && !self.handover.is_active() {
            self.route_clients(self.machine.following());
        }
        let is_primary = self.machine.role() == Role::Server && !self.handover.is_active();
        self.admission.pause_or_resume(self.cx.now_ms(), &self.vm, is_primary);
    }

    fn tick_prober(&mut self) {
        let is_powered = self.is_powered();
        let Some(prober) = &mut self.prober else { return };
        let has_booted = !self.local.is_off && self.operations.logic().is_some_and(Operation::is_saving);
        if !is_powered && !has_booted {
            // The health of a VM that a command has just started is kept for its first probe.
            if self.local.ports.is_none() || self.operations.logic().is_none() {
                prober.suspend(&mut self.cx);
            }
            return;
        }
        let is_served = self.admission.is_open()
            && !self.handover.is_active()
            && !self.local.is_stalled
            && !self.cx.log.disk.room().is_short()
            && !self.machine.is_switching();
        if is_served {
            prober.tick(&self.cx, &self.machine, self.local.ports.as_ref(), &self.routing.target.borrow());
        }
    }

    fn tick_containers(&mut self) {
        if self.policy.is_compose {
            let has_booted = !self.local.is_off && self.operations.logic().is_some_and(Operation::is_saving);
            let target = if self.is_powered() || has_booted {
                self.routing.target.borrow().clone()
            } else {
                Target::Hold
            };
            self.containers.tick(&mut self.cx, target);
        }
    }

    fn tick_copier(&mut self) {
        let needs_rerouting =
            self.copier.tick(&self.cx, &self.machine, &self.routing.target.borrow(), self.is_powered());
        if needs_rerouting {
            self.route_clients(self.machine.following());
        }
    }
}
