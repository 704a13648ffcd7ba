//! The interface through which the rest of the node reaches a service's driver.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_failover::pins::{PinReport, PinTable};
use sustain_failover::{Head, Input};
use sustain_proto::wire::{Ballot, Call, Reply};
use sustain_proto::{Forks, Held, NodeId, ServiceName, SnapshotId, Term, TermOrigin};
use sustain_vmdriver::Vm;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::command::{
    Answer, Command, Downloaded, LossRequest, MergeCommand, PinCommand, RunningBranch, STOPPING,
};
use super::commit::{NewestSnapshot, Target};
use super::proxy::{Copies, SharedEntry, WaitingClients};
use super::status::{DrillOutcome, Fate, Loss, ServiceStatus};
use super::types::requests::{Progress, Request, Response};
use super::types::service_health::ServiceHealth;
use super::vm::VmCommand;
use crate::limits;

/// A handle on a service's driver; clones share it. Methods that return an `Option` return none once the driver has
/// ended, and those that return a `Result` give the reason for a refusal.
#[derive(Clone)]
pub(crate) struct ServiceHandle {
    name: ServiceName,
    commands: mpsc::Sender<Command>,
    target: watch::Receiver<Target>,
    newest: watch::Receiver<Option<NewestSnapshot>>,
    copies: Arc<Copies>,
    waiting: WaitingClients,
    serving_node: watch::Receiver<Option<NodeId>>,
    hook_failure: Arc<Mutex<Option<String>>>,
    leader: watch::Receiver<Option<Term>>,
    primary_clock: Arc<PrimaryClock>,
    vm_calls: Arc<Semaphore>,
    proxies: Arc<Mutex<Vec<NodeId>>>,
    entry: Arc<SharedEntry>,
}

/// The calls of [`ServiceHandle::with_vm`] that may wait in the VM thread's queue, which must keep room for a stop.
const VM_CALLS_MAX: usize = 2;

/// The last reading of a primary's clock, in milliseconds, and when it arrived.
type PrimaryClock = Mutex<Option<(Term, u64, Instant)>>;

/// The driver's ends of a [`ServiceHandle`].
pub(crate) struct Endpoints {
    pub(super) inbox: mpsc::Receiver<Command>,
    pub(super) sender: mpsc::Sender<Command>,
    pub(super) target: watch::Sender<Target>,
    pub(super) newest: watch::Sender<Option<NewestSnapshot>>,
    pub(super) copies: Arc<Copies>,
    pub(super) waiting: WaitingClients,
    pub(super) serving_node: watch::Sender<Option<NodeId>>,
    pub(super) leader: watch::Sender<Option<Term>>,
    pub(super) handle: ServiceHandle,
}

impl ServiceHandle {
    /// The handle exists before the driver, because the cluster's handler needs it and the driver needs the cluster.
    pub(crate) fn new(name: ServiceName) -> (Self, Endpoints) {
        let (sender, inbox) = mpsc::channel(limits::SERVICE_QUEUE);
        let (target, newest) = (watch::Sender::new(Target::Hold), watch::Sender::new(None));
        let (copies, waiting) = (Arc::<Copies>::default(), WaitingClients::default());
        let leader = watch::Sender::new(None);
        let serving_node = watch::Sender::new(None);
        let handle = Self {
            serving_node: serving_node.subscribe(),
            hook_failure: Arc::default(),
            leader: leader.subscribe(),
            primary_clock: Arc::default(),
            vm_calls: Arc::new(Semaphore::new(VM_CALLS_MAX)),
            proxies: Arc::default(),
            entry: Arc::default(),
            name,
            commands: sender.clone(),
            target: target.subscribe(),
            newest: newest.subscribe(),
            copies: copies.clone(),
            waiting: waiting.clone(),
        };
        (
            handle.clone(),
            Endpoints { inbox, sender, target, newest, copies, waiting, serving_node, leader, handle },
        )
    }

    pub(crate) fn name(&self) -> &ServiceName {
        &self.name
    }

    /// Where clients are sent, now and after every change.
    pub(crate) fn target(&self) -> watch::Receiver<Target> {
        self.target.clone()
    }

    /// The node to which this one sends clients.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        self.target.borrow().upstream().map(|upstream| upstream.term.node)
    }

    /// The primary that serves clients, also while it makes them wait for an operator's command. It is never a copy.
    pub(super) fn serving_node(&self) -> watch::Receiver<Option<NodeId>> {
        self.serving_node.clone()
    }

    /// Why the last call of the service's hook has failed, if it has.
    pub(super) fn hook_failure(&self) -> &Mutex<Option<String>> {
        &self.hook_failure
    }

    /// Whether this node refuses clients, as it does while the service is stopped.
    pub(crate) fn refuses_clients(&self) -> bool {
        *self.target.borrow() == Target::Refuse
    }

    /// The peers that are known to accept the service's clients when they are up.
    pub(crate) fn proxies(&self) -> Vec<NodeId> {
        self.proxies.lock().clone()
    }

    pub(super) fn set_proxies(&self, peers: Vec<NodeId>) {
        *self.proxies.lock() = peers;
    }

    /// The term of the live primary, also while it takes over, holds its clients or is powered off.
    pub(crate) fn leader(&self) -> watch::Receiver<Option<Term>> {
        self.leader.clone()
    }

    pub(super) fn primary_clock(&self) -> &PrimaryClock {
        &self.primary_clock
    }

    /// Calls `work` with the primary's VM, which may be powered off, if it is on this node. The call runs on the VM
    /// thread between two snapshots, so it must be brief.
    pub(crate) async fn with_vm<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn Vm) -> T + Send + 'static,
    ) -> Option<T> {
        // The permit stays in the VM thread's queue with the work, also after the caller has given up.
        let permit = self.vm_calls.clone().acquire_owned().await.ok()?;
        self.ask(|answer| {
            Command::ForVm(VmCommand::With(Box::new(move |vm| drop((answer.send(work(vm)), permit)))))
        })
        .await
    }

    /// Passes a raw part to the upload with this ticket, and returns the offset to continue at.
    pub(crate) async fn supply(&self, ticket: u64, offset: u64, bytes: Vec<u8>) -> Option<u64> {
        self.ask(|answer| Command::Supply { ticket, offset, bytes, answer }).await.flatten()
    }

    /// Keeps a peer that sends an upload from also passing the log on.
    pub(crate) async fn spare_uplink(&self, peer: NodeId) {
        self.ask(|answer| Command::SpareUplink { peer, answer }).await;
    }

    /// The newest snapshot that the primary is known to have taken.
    pub(crate) fn newest(&self) -> watch::Receiver<Option<NewestSnapshot>> {
        self.newest.clone()
    }

    pub(crate) fn copies(&self) -> &Arc<Copies> {
        &self.copies
    }

    pub(crate) const fn entry(&self) -> &Arc<SharedEntry> {
        &self.entry
    }

    pub(crate) fn waiting(&self) -> WaitingClients {
        self.waiting.clone()
    }

    /// Queues an event that may be dropped when the inbox is full, such as a heartbeat.
    pub(crate) fn offer(&self, event: Input) {
        if self.commands.try_send(Command::Input(event)).is_err() && !self.commands.is_closed() {
            tracing::warn!(service = %self.name, "the service's task is overloaded; dropping an event");
        }
    }

    /// Reports that the store's snapshots of this service may have changed.
    pub(crate) fn refresh(&self) {
        let _ = self.commands.try_send(Command::Refresh);
    }

    /// Reports how many node losses a snapshot survives now.
    pub(crate) fn level(&self, snapshot: SnapshotId, level: Option<u32>) {
        let _ = self.commands.try_send(Command::Level { snapshot, level });
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(command(answer)).await.ok()?;
        answered.await.ok()
    }

    async fn request<T>(&self, command: impl FnOnce(Answer<T>) -> Command) -> Result<T, String> {
        self.ask(command).await.unwrap_or_else(|| Err(STOPPING.to_owned()))
    }

    /// This node's ballot, for a peer that has lost the primary.
    pub(crate) async fn poll(&self, from: NodeId, lost: Option<Term>) -> Option<Ballot> {
        self.ask(|answer| Command::Poll { from, lost, answer }).await
    }

    /// Reports a peer's claim, and returns the greatest term known here.
    pub(crate) async fn claim(&self, term: Term, origin: Option<TermOrigin>) -> Option<Term> {
        self.ask(|answer| Command::Claim { term, origin, answer }).await.flatten()
    }

    /// The primary of `term` offers the service to this node. Returns whether it can take over.
    pub(crate) async fn accept_handover(&self, term: Term) -> bool {
        self.ask(|answer| Command::Offer { term, answer }).await.unwrap_or(false)
    }

    /// Makes this primary hand the service over to another node. Returns when the handover begins.
    pub(crate) async fn move_to(&self, to: NodeId) -> Result<(), String> {
        self.request(|answer| Command::Move { to, answer }).await
    }

    /// Withdraws this node from elections and, if it is the primary, hands the service over. Returns when the handover
    /// has completed or failed.
    pub(crate) async fn leave(&self) {
        self.ask(|done| Command::Leave { done }).await;
    }

    /// Reports that a peer is shutting down, and returns whether the service lets it go.
    pub(crate) async fn release(&self, peer: NodeId) -> bool {
        self.ask(|answer| Command::Release { peer, answer }).await.unwrap_or(true)
    }

    /// Withdraws this node from elections and, if it is the primary, takes a last snapshot without handing over.
    pub(super) async fn save_last(&self) {
        self.ask(|done| Command::Retire { done }).await;
    }

    /// Tests whether the service would resume on this node, from a downloaded snapshot or else from its own state.
    pub(crate) async fn drill(&self, downloaded: Option<Downloaded>) -> Result<DrillOutcome, String> {
        self.request(|answer| Command::Drill { downloaded, answer }).await
    }

    /// Sets whether this node runs a copy of the service.
    pub(crate) async fn copy(&self, is_wanted: bool) -> Result<(), String> {
        self.request(|answer| Command::Copy { is_wanted, answer }).await
    }

    /// Makes this primary declare the branch that ends in `head` lost.
    pub(crate) async fn declare_lost(&self, head: Head, why: String) -> Result<Loss, String> {
        self.request(|answer| {
            Command::Merge(MergeCommand::DeclareLost(LossRequest { head, why, answer: Some(answer) }))
        })
        .await
    }

    /// The first snapshot of this primary that includes all that the service has done so far.
    pub(crate) async fn mark(&self) -> Result<Held, String> {
        let mark = self.ask(|answer| Command::Mark { answer }).await;
        mark.unwrap_or_else(|| Err("the service does not run here now".to_owned()))
    }

    /// Whether a mark is durable, as far as this node knows.
    pub(crate) async fn fate(&self, mark: Held) -> Option<Fate> {
        self.ask(|answer| Command::Fate { mark, answer }).await
    }

    /// Where the service's branches diverged, as far as this node knows.
    pub(crate) async fn forks(&self) -> Option<Forks> {
        self.ask(|answer| Command::Merge(MergeCommand::GetForks { answer })).await
    }

    /// The stored snapshots that the running service descends from.
    pub(crate) async fn branch(&self) -> Option<BTreeSet<Held>> {
        self.ask(|answer| Command::GetBranch { answer }).await
    }

    /// The running branch; none without a primary, or if the other nodes may have replaced it.
    pub(crate) async fn running_branch(&self) -> Option<RunningBranch> {
        self.ask(|answer| Command::GetRunningBranch { answer }).await.flatten()
    }

    /// Answers an operator's request on this node. The caller has checked that its sender has the service's key.
    pub(crate) async fn operate(&self, request: Request) -> Response {
        let response = self.ask(|answer| Command::Request(request, answer)).await;
        response.unwrap_or_else(|| Ok(Progress::Busy(STOPPING.to_owned())))
    }

    /// Takes the service over from its newest snapshot, even without enough nodes. Returns true when this node is the
    /// primary, and false if there was one already.
    pub(crate) async fn take_over(&self, cold_boot: bool, accepts_loss: bool) -> Result<bool, String> {
        self.request(|answer| Command::TakeOver { cold_boot, accepts_loss, answer }).await
    }

    /// Merges a table of pins into this node's, and returns the result once the store has been updated.
    pub(crate) async fn merge_pins(&self, table: PinTable) -> Option<PinReport> {
        self.ask(|answer| Command::Pins(PinCommand::Merge { table, answer })).await
    }

    /// Compares the shared pins with the store now, instead of within a few seconds.
    pub(crate) async fn check_pins(&self) -> Option<PinReport> {
        self.merge_pins(PinTable::default()).await
    }

    /// Answers a call about this service.
    pub(crate) async fn call(&self, call: Call) -> Reply {
        self.ask(|answer| Command::Call(call, answer))
            .await
            .unwrap_or_else(|| Reply::Refused(STOPPING.to_owned()))
    }

    /// Whether clients are sent to a VM on this node that has a gateway.
    pub(crate) fn has_local_gateway(&self) -> bool {
        matches!(&*self.target.borrow(), Target::Local(_, ports) if ports.gateway().is_some())
    }

    pub(crate) async fn service_health(&self) -> Option<ServiceHealth> {
        self.ask(|answer| Command::ServiceHealth { answer }).await
    }

    pub(crate) async fn status(&self) -> Option<ServiceStatus> {
        self.ask(|answer| Command::Status { answer }).await
    }
}
