//! Tracks whether this node and its peers could take over a service, and evacuates a primary whose disk is full.

mod disk_probe;
mod monitor;
mod proof;
mod reserve;

use std::sync::Arc;

use procfs::{Current, Uptime};
use sustain_base::error_chain;
use sustain_failover::cpu::CpuHealth;
use sustain_failover::disk_health::{DiskFault, DiskHealth};
use sustain_failover::space::{Level, Room, of_majority};
use sustain_failover::{Machine, Role};
use sustain_proto::wire::{Hardware, Readiness};
use sustain_proto::{Held, NodeId, limits};
use sustain_vmdriver::Accel;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use self::disk_probe::DiskProbe;
use self::monitor::{Findings, Orders, check_machine, monitor_host};
use self::proof::{Demand, Prover, Task};
pub(crate) use self::reserve::ReserveDisk;
use super::Context;
use crate::config::comparison::{Definition, difference};
use crate::service::command::Command;
use crate::service::status::{RestoreProof, Standby};
use crate::service::types::{ProblemKind, VmSettings, with_hardware, with_running_hardware};
use crate::service::vm::HotLink;
use crate::service::vm::proof::{Examination, examine};

/// How long a change to a created service may take to reach this node and the primary's view, without a report.
const DEFINITION_TRANSIT_MS: u64 = 3_000;

/// The bounds of the space that a primary reserves for its last snapshot. Guesses.
const RESERVE_BYTES: (u64, u64) = (64 << 20, 1 << 30);

/// Within these bounds the reserve is this many times the largest snapshot taken here.
const RESERVE_SNAPSHOTS: u64 = 2;

/// How long a guest's writes are limited for lack of space before that is a problem, and before the service moves.
/// Shorter limits end with the next snapshot and its eviction.
const SHORTAGE_SHOWN_MS: u64 = 10_000;
const SHORTAGE_LEFT_MS: u64 = 30_000;

/// How long no write at all is admitted before the disk counts as full. An eviction frees space sooner. A guess.
const EXHAUSTION_LEFT_MS: u64 = 3_000;

/// The primary's problems that every node shows.
const SHARED: [ProblemKind; 10] = [
    ProblemKind::LanLink,
    ProblemKind::Power,
    ProblemKind::Space,
    ProblemKind::Snapshot,
    ProblemKind::Rebase,
    ProblemKind::Merge,
    ProblemKind::Voter,
    ProblemKind::Lag,
    ProblemKind::Containers,
    ProblemKind::Hook,
];

/// The state of this host.
pub(crate) struct Host {
    definition: Definition,
    /// How the definition differed from that of the last primary.
    difference: Option<String>,
    differs_since_ms: Option<u64>,
    configured: VmSettings,
    /// The hardware of the primary's VM, as last heard.
    hardware: Option<Hardware>,
    /// The settings with which a takeover would start the VM.
    settings: watch::Sender<VmSettings>,
    prover: Prover,
    /// False on the primary, and if the service is no VM.
    needs_proof: bool,
    orders: watch::Sender<Orders>,
    findings: watch::Receiver<Findings>,
    hot: Arc<HotLink>,
    disk_probe: DiskProbe,
    disk_health: DiskHealth,
    pub(crate) cpu: CpuHealth,
    disk_fault: Option<DiskFault>,
    /// What the service lost when it left this node's disk, for as long as that is broken.
    pub(crate) disk_loss: Option<String>,
    /// A failure caused by this node, and until when it disqualifies the node.
    failure: Option<(String, u64)>,
    largest_snapshot_bytes: u64,
    /// The last snapshot failed for lack of space.
    pub(crate) is_out_of_space: bool,
    /// Since when the guest's writes have been limited for lack of space.
    short_since_ms: Option<u64>,
    /// Since when none of them has been admitted.
    exhausted_since_ms: Option<u64>,
    /// That has caused the current handover, which itself lifts the limit.
    is_leaving_exhausted: bool,
    /// No other evacuation starts before then.
    evacuated_until_ms: u64,
    /// A guest whose LAN link is down is not moved before then.
    pub(crate) lan_grace_ends_ms: u64,
}

/// Bounds a text from or for a peer, and makes it safe to print.
pub(crate) fn printable(text: &str) -> String {
    let kept = text.char_indices().take_while(|(at, _)| *at < limits::MESSAGE_TEXT_BYTES_MAX);
    kept.map(|(_, character)| if character.is_control() { ' ' } else { character }).collect()
}

/// The time for which the host's processors have been idle, added over all of them; see `proc_uptime(5)`.
fn idle_ms() -> Option<u64> {
    Some((Uptime::current().ok()?.idle * 1e3) as u64)
}

impl Host {
    /// Starts the host's monitor.
    pub(crate) fn start(
        definition: Definition,
        settings: &VmSettings,
        disk: ReserveDisk,
        hot: Arc<HotLink>,
        tasks: &TaskTracker,
    ) -> std::io::Result<Self> {
        let run = settings.run.parent().unwrap_or(&settings.run).to_owned();
        let disk_probe = DiskProbe::start([settings.store.path().to_owned(), run], disk.clone())?;
        let ((orders, ordered), (found, findings)) =
            (watch::channel(Orders::default()), watch::channel(Findings::default()));
        let configured = settings.clone();
        let (settings, current) = watch::channel(settings.clone());
        tasks.spawn(monitor_host(current, disk, hot.clone(), ordered, found));
        Ok(Self {
            disk_probe,
            disk_health: DiskHealth::default(),
            cpu: CpuHealth::default(),
            disk_fault: None,
            disk_loss: None,
            needs_proof: !configured.driver.regions().is_empty(),
            configured,
            hardware: None,
            settings,
            prover: Prover::default(),
            definition,
            difference: None,
            differs_since_ms: None,
            orders,
            findings,
            hot,
            failure: None,
            largest_snapshot_bytes: 0,
            is_out_of_space: false,
            short_since_ms: None,
            exhausted_since_ms: None,
            is_leaving_exhausted: false,
            evacuated_until_ms: 0,
            lan_grace_ends_ms: 0,
        })
    }

    pub(crate) fn reconfigure(&mut self, definition: Definition, settings: &VmSettings) {
        self.definition = definition;
        self.configured = settings.clone();
        self.publish_settings();
    }

    /// Judges the host by this hardware of the primary's VM from now on, and not by what is pending.
    pub(crate) fn follow_hardware(&mut self, hardware: Option<Hardware>) {
        if hardware.is_some() && hardware != self.hardware {
            self.hardware = hardware;
            self.publish_settings();
        }
    }

    fn is_vm(&self) -> bool {
        !self.configured.driver.regions().is_empty()
    }

    fn publish_settings(&self) {
        let spec = with_running_hardware(&self.configured.spec, self.hardware.clone());
        self.settings.send_replace(VmSettings { spec, ..self.configured.clone() });
    }

    /// Starts the work of the proof that is due. `since_seq` is the first snapshot of the machine that the primary
    /// runs, and none while there is no primary, so that no proof begins beside a takeover.
    pub(crate) fn advance_proof(
        &mut self,
        cx: &Context,
        machine: &Machine,
        since_seq: Option<u64>,
        needs_memory: bool,
    ) {
        let has_vm = machine.role() == Role::Server;
        self.needs_proof = !has_vm && self.is_vm();
        if !self.needs_proof || cx.problems.first_of(&[ProblemKind::Host, ProblemKind::Key]).is_some() {
            return self.prover.forget();
        }
        let Some((since_seq, term)) = since_seq.zip(machine.following()) else { return };
        let is_on_branch = |snapshot| machine.includes(Held { term, seq: u64::MAX }, snapshot);
        let newest = machine.snapshot_to_follow(&cx.held);
        let demand = Demand { since_seq, needs_memory };
        let Some(task) = self.prover.next_task(cx.now_ms(), demand, newest, is_on_branch) else { return };
        let settings = self.configured.clone();
        let work = move || match task {
            Task::Examine(snapshot, earlier) => examine(&settings, snapshot, earlier.as_ref()),
            Task::Recheck(last) => last.proof.as_ref()?.installation.is_current().then_some(last),
        };
        cx.spawn(async move {
            let result = tokio::task::spawn_blocking(work).await.unwrap_or_default();
            Some(Command::Proven(result.map(Box::new)))
        });
    }

    pub(crate) fn proven(&mut self, cx: &Context, result: Option<Examination>) {
        self.prover.finished(cx.now_ms(), result);
    }

    /// Whether this standby has loaded the service. None if it need not.
    pub(crate) fn proof(&self) -> Option<RestoreProof> {
        self.prover.state().filter(|_| self.needs_proof)
    }

    /// Returns a blocking check of whether this host could boot other hardware in place of a VM with `freed_bytes`.
    pub(crate) fn check(
        &self,
        hardware: Hardware,
        freed_bytes: u64,
    ) -> impl FnOnce() -> Result<(), String> + use<> {
        let settings = &self.configured;
        let (driver, spec) = (settings.driver.clone(), with_hardware(&settings.spec, hardware));
        move || check_machine(&*driver, spec, || freed_bytes).map(drop).map_err(|error| error_chain(&error))
    }

    pub(crate) fn snapshot_stored(&mut self, bytes: u64) {
        self.largest_snapshot_bytes = self.largest_snapshot_bytes.max(bytes);
        self.is_out_of_space = false;
    }

    /// Keeps this node out of elections until `until_ms`.
    pub(crate) fn disqualify(&mut self, what: String, until_ms: u64) {
        self.failure = Some((what, until_ms));
    }

    /// Ends a disqualification early.
    pub(crate) fn requalify(&mut self) {
        self.failure = None;
    }

    fn definition(&self) -> Definition {
        // The monitor does not check the host of a running VM, which may have booted with another accelerator since.
        let running = self.hardware.is_some().then(|| self.settings.borrow().spec.accel);
        let accel = running.filter(|accel| *accel != Accel::Auto).or(self.findings.borrow().accel);
        let accel = accel.map(|accel| ("accelerator".to_owned(), accel.as_str().to_owned()));
        self.definition.iter().cloned().chain(accel).collect()
    }

    /// Why this node does not stand in elections.
    pub(crate) fn disqualification(&self) -> Option<String> {
        let failure = || self.failure.as_ref().map(|(what, _)| what.clone());
        let broken = self.disk_fault.as_ref().filter(|fault| **fault != DiskFault::Slow);
        let broken = broken.map(|fault| match &self.disk_loss {
            Some(loss) => format!("{fault}; {loss}"),
            None => fault.to_string(),
        });
        broken.or_else(|| self.findings.borrow().disk_shortage.clone()).or_else(failure)
    }

    pub(crate) const fn disk_fault(&self) -> Option<&DiskFault> {
        self.disk_fault.as_ref()
    }

    /// Why this node's disk cannot be relied on to store snapshots and checkpoints.
    pub(crate) fn disk_trouble(&self) -> Option<String> {
        let findings = self.findings.borrow();
        let fault = self.disk_fault.as_ref().map(DiskFault::to_string);
        fault.or_else(|| findings.disk_shortage.clone()).or_else(|| findings.replica_error.clone())
    }

    /// Why it stands only after all others. These findings may be outdated, so they must not keep the service down.
    pub(crate) fn doubt(&self) -> Option<String> {
        self.own_fault().or_else(|| match self.proof() {
            Some(RestoreProof::Failed(why)) => Some(format!("it cannot restore the service: {why}")),
            _ => None,
        })
    }

    /// The doubts that concern this host alone. A failed proof is not among them, because the snapshot may be at fault.
    pub(crate) fn own_fault(&self) -> Option<String> {
        let findings = self.findings.borrow();
        let replica = findings.replica_error.as_ref().map(|why| format!("it cannot store snapshots: {why}"));
        let disk = self.disk_fault.as_ref().map(DiskFault::to_string);
        let driver = findings.lan_error.clone().or_else(|| findings.driver_error.clone());
        let is_short = self.needs_proof && findings.level.is_some_and(|level| level.spare_bytes() == 0);
        let space = is_short.then(|| "its disk has too little space for the guest's writes".to_owned());
        self.difference.clone().or(driver).or(replica).or(disk).or(space)
    }

    /// The memory that the VM needs on this host, or 0 if the driver does not know.
    pub(crate) fn needed_bytes(&self) -> u64 {
        self.findings.borrow().needed_bytes
    }

    /// Why this node cannot connect the guest to its LAN.
    pub(crate) fn lan_error(&self) -> Option<String> {
        self.findings.borrow().lan_error.clone()
    }

    /// Whether this node's disk takes no snapshot.
    pub(crate) const fn cannot_save(&self) -> bool {
        self.is_out_of_space || matches!(self.disk_fault, Some(DiskFault::Failed(_)))
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_out_of_space || self.is_leaving_exhausted || self.findings.borrow().disk_shortage.is_some()
    }

    pub(crate) fn level(&self) -> Option<Level> {
        self.findings.borrow().level
    }

    /// Whether the guest's writes have been limited for lack of space for this long.
    fn is_short_for(&self, now_ms: u64, span_ms: u64) -> bool {
        self.short_since_ms.is_some_and(|since_ms| now_ms >= since_ms + span_ms)
    }

    /// Whether a ready standby has room that this node lacks. A node of release 0.4.0 does not tell its space.
    pub(crate) fn has_roomy_successor(&self, cx: &Context, machine: &Machine) -> bool {
        let own = match self.level() {
            Some(own) if !self.is_out_of_space => own,
            // A quota or a limit of the file system is not in its numbers.
            _ => Level { free_bytes: 0, reserve_bytes: 0 },
        };
        machine.views(cx.now_ms()).any(|(peer, view)| {
            let theirs = cx.notes.get(&peer).and_then(|notes| notes.space);
            view.readiness.obstacle.is_none() && theirs.is_none_or(|theirs| theirs.is_better_than(own))
        })
    }

    /// Tells the guest's disk how much space the peers have, and reports a lasting limit of its writes.
    fn follow_space(&mut self, cx: &mut Context, machine: &Machine) {
        let now_ms = cx.now_ms();
        let reachable = cx.peers.iter().filter(|peer| machine.reaches(peer));
        let levels = reachable.map(|peer| cx.notes.get(peer)?.space).collect();
        let level = if machine.is_logging() { of_majority(levels, cx.peers.len()) } else { None };
        cx.log.disk.set_majority_level(level);
        let room = if machine.role() == Role::Server { cx.log.disk.room() } else { Room::default() };
        self.short_since_ms = room.is_short().then_some(self.short_since_ms.unwrap_or(now_ms));
        self.exhausted_since_ms =
            (room == Room::Exhausted).then_some(self.exhausted_since_ms.unwrap_or(now_ms));
        let what = "the guest can hardly write, because there is too little space to save more";
        cx.track(ProblemKind::Space, self.is_short_for(now_ms, SHORTAGE_SHOWN_MS).then(|| what.to_owned()));
    }

    /// This node's readiness, as reported to peers.
    pub(crate) fn readiness(&self, cx: &Context) -> Readiness {
        let lasting = cx.problems.first_of(&[ProblemKind::Host, ProblemKind::Key]).map(str::to_owned);
        let obstacle = lasting.or_else(|| self.disqualification()).or_else(|| self.doubt());
        let obstacle = obstacle.or_else(|| cx.problems.first_of(&[ProblemKind::Start]).map(str::to_owned));
        Readiness {
            obstacle: obstacle.as_deref().map(printable),
            is_full: self.disk_trouble().is_some(),
            problem: cx.problems.first_of(&SHARED).map(printable),
            definition: self.definition(),
            is_hot: self.hot.state().is_hot,
            loaded_seq: self.hot.state().loaded_seq,
            stays_cold: self.hot.state().has_failed,
            ..Readiness::default()
        }
    }

    /// All standbys by name, this node included.
    pub(crate) fn standbys(&self, cx: &Context, machine: &Machine) -> Vec<Standby> {
        let (own, primary) = (cx.cluster.node_id(), machine.live_primary(cx.now_ms()));
        let obstacle = |id: NodeId| match machine.last_view(&id) {
            _ if id == own => self.readiness(cx).obstacle,
            _ if !machine.reaches(&id) => Some("it is unreachable".to_owned()),
            view => view?.readiness.obstacle.as_deref().map(printable),
        };
        let is_hot = |id: NodeId| match machine.last_view(&id) {
            _ if id == own => self.hot.state().is_hot,
            view => machine.reaches(&id) && view.is_some_and(|view| view.readiness.is_hot),
        };
        let proof = |id: NodeId| {
            if id == own {
                return self.proof();
            }
            let followed = machine.last_view(&id)?.primary;
            match cx.notes.get(&id)?.proof.as_ref() {
                Some(RestoreProof::Failed(why)) => Some(RestoreProof::Failed(printable(why))),
                // The peer has spoken of another primary's machine, or was the primary itself.
                _ if self.is_vm() && followed.map(|term| term.run()) != primary.map(|term| term.run()) => {
                    Some(RestoreProof::Pending)
                }
                Some(RestoreProof::Passed(program)) => Some(RestoreProof::Passed(printable(program))),
                other => other.cloned(),
            }
        };
        let nodes = cx.peers.iter().copied().chain([own]);
        let nodes =
            nodes.filter(|id| primary.is_none_or(|term| term.node != *id) && !machine.is_storage_only(id));
        let mut standbys: Vec<Standby> = nodes
            .map(|id| Standby {
                id,
                node: cx.names.of(&id),
                obstacle: obstacle(id),
                hot: is_hot(id),
                proof: proof(id),
            })
            .collect();
        standbys.sort_by(|one, other| one.node.cmp(&other.node));
        standbys
    }

    /// Judges this node's host, and updates the problems that concern other nodes. Call this twice a second.
    pub(crate) fn update(&mut self, cx: &mut Context, machine: &Machine) {
        self.disk_fault =
            self.disk_health.look(&self.disk_probe.look(machine.state().kept_reign().is_some()));
        if self.disk_fault.is_none() {
            self.disk_loss = None;
        }
        self.follow_space(cx, machine);
        let (now_ms, own) = (cx.now_ms(), cx.cluster.node_id());
        self.cpu.note_idle_time(now_ms, idle_ms().unwrap_or(0));
        // A full disk explains the failure, and disqualifies the node only for as long as it lasts.
        let is_explained = self.findings.borrow().disk_shortage.is_some();
        self.failure.take_if(|(_, until_ms)| is_explained || now_ms >= *until_ms);
        let primary = machine.live_primary(now_ms).map(|term| term.node);
        // A failed takeover is history once the service runs elsewhere and this node may try again.
        if primary.is_some_and(|node| node != own) && machine.eligible(now_ms) {
            cx.problems.clear(&[ProblemKind::Start, ProblemKind::Gather, ProblemKind::Lost]);
        }
        let theirs = primary.and_then(|node| machine.last_view(&node)).map(|view| &view.readiness);
        if primary.is_some() {
            let found = theirs.and_then(|theirs| difference(&self.definition(), &theirs.definition));
            self.differs_since_ms = found.as_ref().map(|_| self.differs_since_ms.unwrap_or(now_ms));
            let is_in_transit = self.configured.spec.self_contained
                && self.differs_since_ms.is_some_and(|since_ms| now_ms < since_ms + DEFINITION_TRANSIT_MS);
            let found = found.filter(|_| !is_in_transit);
            self.difference = found.map(|what| format!("its definition differs from the primary's: {what}"));
        }
        let problem = primary.zip(theirs.and_then(|theirs| theirs.problem.as_deref()));
        let problem =
            problem.map(|(node, what)| format!("on the primary {}: {}", cx.names.of(&node), printable(what)));
        cx.track(ProblemKind::Primary, problem);
        // The cluster has logged it.
        match cx.cluster.duplicate_identities().pop() {
            Some(what) => cx.show(ProblemKind::Duplicate, what),
            None => cx.problems.clear(&[ProblemKind::Duplicate]),
        }
        // An unreachable node is the cluster's problem, until it makes this service less durable.
        let reachable =
            self.standbys(cx, machine).into_iter().filter(|one| one.id == own || machine.reaches(&one.id));
        let unready: Vec<String> = reachable
            .filter_map(|one| Some(format!("{} cannot take over: {}", one.node, one.obstacle?)))
            .collect();
        cx.track(ProblemKind::Standby, (!unready.is_empty()).then(|| unready.join("; ")));
    }

    /// Keeps the reserve while the VM runs. When the disk fills and a standby has room, releases the reserve for a last
    /// snapshot and returns true: the driver must then hand the service over.
    pub(crate) fn manage_reserve(&mut self, cx: &Context, machine: &Machine, is_handing_over: bool) -> bool {
        let now_ms = cx.now_ms();
        let is_serving = machine.role() == Role::Server && !is_handing_over && !machine.is_switching();
        self.is_leaving_exhausted &= is_handing_over;
        let is_exhausted =
            self.exhausted_since_ms.is_some_and(|since_ms| now_ms >= since_ms + EXHAUSTION_LEFT_MS);
        let is_full = self.is_disk_full() || is_exhausted || self.is_short_for(now_ms, SHORTAGE_LEFT_MS);
        let evacuates = is_serving
            && is_full
            && now_ms >= self.evacuated_until_ms
            && self.has_roomy_successor(cx, machine);
        if evacuates {
            self.is_leaving_exhausted = is_exhausted;
            self.evacuated_until_ms = now_ms + 2 * cx.timing.penalty_ms;
            if self.disqualification().is_none() {
                let what = "no space left for a snapshot".to_owned();
                self.disqualify(what, now_ms + cx.timing.claim_ms + cx.timing.penalty_ms);
            }
        } else if !is_serving && !is_handing_over && !self.is_disk_full() {
            self.evacuated_until_ms = 0;
        }
        let wanted_bytes = self.largest_snapshot_bytes.saturating_mul(RESERVE_SNAPSHOTS);
        let orders = Orders {
            reserve_bytes: if is_serving && !evacuates {
                wanted_bytes.clamp(RESERVE_BYTES.0, RESERVE_BYTES.1)
            } else {
                0
            },
            has_evacuated: now_ms < self.evacuated_until_ms,
            has_vm: machine.state().kept_reign().is_some(),
        };
        self.orders.send_if_modified(|before| std::mem::replace(before, orders) != orders);
        evacuates
    }
}
