//! The task that drives a service's state machine: it turns the machine's actions into I/O, and I/O into
//! events. It is the only one that touches the machine.

pub(crate) mod actions;
pub(crate) mod branching;
pub(crate) mod commands;
pub(crate) mod fate;
pub(crate) mod handover;
pub(crate) mod notes;
pub(crate) mod status;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_gossip::{Cluster, RemoteSnapshot};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{NodeId, RegionName, ServiceName, SnapshotId, Term};
use sustain_store::Store;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::driver::branching::Branching;
use super::driver::handover::Leaving;
use super::handle::{Command, Ports, ServiceHandle, Target};
use super::jobs::admission::Door;
use super::jobs::conflicts::Conflicts;
use super::jobs::copy::Copier;
use super::jobs::demotion::Standing;
use super::jobs::drill::{DrillSettings, Driller};
use super::jobs::durability::Durable;
use super::jobs::guest_channel::{GuestChannel, LastTimes};
use super::jobs::host::Host;
use super::jobs::host::definition::Definition;
use super::jobs::host::reserve::ReserveDisk;
use super::jobs::lag::DurableGrowth;
use super::jobs::merge::Merger;
use super::jobs::merge::export::Helper;
use super::jobs::merge::losses::Losses;
use super::jobs::merge::resolve::Resolving;
use super::jobs::probe::Probing;
use super::proxy::copies::Copies;
use super::proxy::replay::Newest;
use super::proxy::waiting::WaitingClients;
use super::types::trouble::{Trouble, Troubles};
use super::vm::messages::VmNote;
use super::vm::thread::{VmSettings, VmThread};
use crate::clock::Monotonic;
use crate::config::ServiceType;
use crate::events::EventLog;
use crate::limits;
use crate::logic::branches::{BranchSettings, Input};
use crate::logic::{ElectionRule, Event, Machine, MachineConfig, Timing};
use crate::names::Names;

/// Between two updates of the conflicts and of the standbys' readiness.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// What a service's task is made of.
pub(crate) struct ServiceParts {
    pub(crate) machine: MachineConfig,
    /// Who takes over.
    pub(crate) rule: Box<dyn ElectionRule>,
    pub(crate) vm: VmSettings,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) tolerance: u32,
    pub(crate) kind: ServiceType,
    pub(crate) disk: ReserveDisk,
    pub(crate) definition: Definition,
    /// Candidates besides this node: they are to hold everything.
    pub(crate) warm: Vec<NodeId>,
    pub(crate) cluster: Cluster,
    pub(crate) events: Arc<EventLog>,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
    /// What merges the work of two servers, if the service has such a program.
    pub(crate) helper: Option<Helper>,
    /// How long a state that nobody can rebuild is waited for.
    pub(crate) lost_after: crate::config::Duration,
    /// What the service is asked to see whether it works.
    pub(crate) probing: Option<Probing>,
    /// How snapshots are tried.
    pub(crate) drill: DrillSettings,
    pub(crate) seed: u64,
    pub(crate) names: Names,
    /// Why this machine can't run the service, if so.
    pub(crate) problem: Option<String>,
}

/// Starts the task and the VM's thread.
pub(crate) fn start(parts: ServiceParts, commands: Commands) -> std::io::Result<()> {
    let tasks = parts.tasks.clone();
    let driver = Driver::new(parts, commands)?;
    tasks.spawn(driver.run());
    Ok(())
}

/// The ends of a [`ServiceHandle`] that the task holds.
pub(crate) struct Commands {
    inbox: mpsc::Receiver<Command>,
    own: mpsc::Sender<Command>,
    target: watch::Sender<Target>,
    newest: watch::Sender<Option<Newest>>,
    copies: Arc<Copies>,
    waiting: WaitingClients,
}

impl ServiceHandle {
    /// A handle, and what the task needs to serve it. Made before the cluster, whose handler uses it.
    pub(crate) fn new(name: ServiceName) -> (Self, Commands) {
        let (commands, inbox) = mpsc::channel(limits::SERVICE_QUEUE);
        let (sender, target) = watch::channel(Target::Nowhere);
        let (newest_sender, newest) = watch::channel(None);
        let copies = Arc::<Copies>::default();
        let (own, known) = (commands.clone(), copies.clone());
        let waiting = WaitingClients::default();
        let ends = Commands {
            inbox,
            own,
            target: sender,
            newest: newest_sender,
            copies: known,
            waiting: waiting.clone(),
        };
        (Self { name, commands, target, newest, copies, waiting }, ends)
    }
}

pub(crate) struct Driver {
    pub(crate) service: ServiceName,
    pub(crate) timing: Timing,
    /// Between two snapshots.
    pub(crate) interval: Duration,
    pub(crate) machine: Machine,
    pub(crate) clock: Monotonic,
    pub(crate) random: StdRng,
    pub(crate) cluster: Cluster,
    pub(crate) peers: Vec<NodeId>,
    pub(crate) store: Store,
    pub(crate) vm: VmThread,
    pub(crate) notes: mpsc::Receiver<VmNote>,
    pub(crate) inbox: mpsc::Receiver<Command>,
    pub(crate) own: mpsc::Sender<Command>,
    pub(crate) target: watch::Sender<Target>,
    pub(crate) newest: watch::Sender<Option<Newest>>,
    pub(crate) ports: Option<Ports>,
    pub(crate) vm_pid: Option<u32>,
    /// The guest stands still, since its disk can't be used now.
    pub(crate) stalled: bool,
    pub(crate) gather: Option<AbortHandle>,
    pub(crate) lazy_regions: Vec<RegionName>,
    /// What was gathered to start from, until the VM is prepared.
    pub(crate) startable: Option<(Term, Arc<RemoteSnapshot>)>,
    /// The restored snapshot, while a part of it is elsewhere.
    pub(crate) rest: Option<Arc<RemoteSnapshot>>,
    pub(crate) pauses_ms: Vec<f64>,
    pub(crate) snapshots_taken: u64,
    pub(crate) taken_at_ms: Option<u64>,
    pub(crate) channel: Option<GuestChannel>,
    pub(crate) last_times: LastTimes,
    /// What the store holds, as last read.
    pub(crate) held: Vec<SnapshotSummary>,
    /// The newest durable snapshot as the server last said.
    pub(crate) durable: Option<Durable>,
    pub(crate) growth: DurableGrowth,
    /// Since when what is durable survives fewer losses than it is to.
    pub(crate) weak_since_ms: Option<u64>,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) tolerance: u32,
    pub(crate) warm: Vec<NodeId>,
    /// Snapshots that were said to be durable.
    pub(crate) said: BTreeSet<SnapshotId>,
    pub(crate) troubles: Troubles,
    pub(crate) leaving: Option<Leaving>,
    pub(crate) standing: Option<Standing>,
    pub(crate) merger: Merger,
    pub(crate) losses: Losses,
    pub(crate) door: Door,
    pub(crate) branching: Branching,
    pub(crate) conflicts: Conflicts,
    pub(crate) resolving: Resolving,
    pub(crate) host: Host,
    pub(crate) waiting: WaitingClients,
    /// A snapshot with enough replicas, its number and its level, until enough peers back this primary.
    pub(crate) deferred_level: Option<(u64, SnapshotId, u32)>,
    pub(crate) probing: Option<Probing>,
    pub(crate) driller: Driller,
    pub(crate) copier: Copier,
    pub(crate) names: Names,
    /// Peers that refused to be asked.
    pub(crate) refusing: BTreeSet<NodeId>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

impl Driver {
    #[expect(clippy::too_many_lines, reason = "one line for each field")]
    fn new(parts: ServiceParts, commands: Commands) -> std::io::Result<Self> {
        let clock = Monotonic::start();
        let (store, interval) = (parts.vm.store.clone(), parts.vm.interval);
        let lazy_regions = parts.vm.driver.lazy_regions(&parts.vm.spec);
        let (has_helper, sees_all_output) = (parts.helper.is_some(), !parts.vm.spec.outbound);
        let (branching, runs) = Branching::load(&parts.vm.run);
        let mut machine = Machine::new(parts.machine.clone(), parts.rule, clock.now_ms());
        machine.track_branches(BranchSettings { has_helper, sees_all_output, incarnation: parts.seed }, runs);
        let merger = Merger::new(parts.helper, &parts.vm);
        let losses = Losses::new(&parts.vm.run, parts.lost_after);
        let mut random = StdRng::seed_from_u64(parts.seed);
        let driller = Driller::new(parts.drill, &parts.vm, clock.now_ms(), &mut random);
        let copier = Copier::new(parts.kind, &parts.vm, commands.copies);
        let (vm, notes) = VmThread::start(parts.vm.clone())?;
        let mut troubles = Troubles::default();
        if let Some(problem) = parts.problem {
            troubles.begin(Trouble::Host, problem, clock.now_ms());
        }
        Ok(Self {
            service: parts.machine.service.clone(),
            timing: parts.machine.timing,
            interval,
            peers: parts.machine.peers.iter().copied().collect(),
            machine,
            branching,
            conflicts: Conflicts::default(),
            resolving: Resolving::load(&parts.vm.run),
            host: Host::watch(parts.definition, &parts.vm, parts.disk, &parts.tasks),
            waiting: commands.waiting,
            deferred_level: None,
            clock,
            random,
            cluster: parts.cluster,
            store,
            vm,
            notes,
            inbox: commands.inbox,
            own: commands.own,
            target: commands.target,
            newest: commands.newest,
            ports: None,
            vm_pid: None,
            stalled: false,
            gather: None,
            lazy_regions,
            startable: None,
            rest: None,
            pauses_ms: Vec::new(),
            snapshots_taken: 0,
            taken_at_ms: None,
            channel: None,
            last_times: LastTimes::default(),
            held: Vec::new(),
            durable: None,
            growth: DurableGrowth::default(),
            weak_since_ms: None,
            listen: parts.listen,
            tolerance: parts.tolerance,
            warm: parts.warm,
            said: BTreeSet::new(),
            troubles,
            leaving: None,
            standing: None,
            merger,
            losses,
            door: Door::new(parts.kind),
            probing: parts.probing,
            driller,
            copier,
            names: parts.names,
            refusing: BTreeSet::new(),
            events: parts.events,
            tasks: parts.tasks,
            cancel: parts.cancel,
        })
    }

    async fn run(mut self) {
        self.refresh();
        let mut ticks = tokio::time::interval(Duration::from_millis((self.timing.heartbeat_ms / 4).max(1)));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut health = tokio::time::interval(HEALTH_INTERVAL);
        health.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.cancel.cancelled() => break,
                _ = ticks.tick() => {
                    self.handle(Event::Tick);
                    self.channel_tick();
                    self.note_lag();
                    self.go_on_leaving();
                    self.go_on_standing();
                    self.manage_reserve();
                    self.retry_level();
                    self.resolve_next();
                    self.merge_next();
                    self.look_for_losses();
                    self.mind_the_door();
                    self.probe_next();
                    self.drill_next();
                    self.copy_next();
                }
                _ = health.tick() => {
                    self.note_conflicts();
                    self.note_readiness();
                }
                Some(command) = self.inbox.recv() => self.obey(command),
                Some(note) = self.notes.recv() => self.noted(note),
            }
        }
        self.save_runs(true);
        if let Some(gather) = self.gather.take() {
            gather.abort();
        }
        // A closed channel keeps the thread from waiting for us while we wait for it.
        self.notes.close();
        let vm = self.vm;
        let ended = tokio::task::spawn_blocking(move || vm.end()).await;
        if ended.is_err() {
            tracing::error!("ending the VM's thread failed");
        }
    }

    pub(crate) fn handle(&mut self, event: Event) {
        self.input(Input::Event(event));
    }
}
