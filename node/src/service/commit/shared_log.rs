//! The primary's side of a service's checkpoint log, shared by the output gates, the VM thread and the links to the
//! replicas.
//!
//! ```text
//! output is read ─▶ ticket n ─▶ checkpoint n begins ─▶ its entry is appended ─▶ committed ─▶ tickets up to n leave
//! ```
//! In disk mode, output under a lease takes only the ticket of the last flush; see [`DiskHold`].

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_failover::cpu::Demand;
use sustain_failover::throttle::{Backlog, Commit, CommitWindow, ThrottleCause};
use sustain_log::{Leader, Pass, Reply, Request, Route, RouteLoad, RouteSample, TailSize, ToReplica};
use sustain_proto::{DiskChange, Held, NodeId, PackId, Term};
use sustain_vmdriver::{Gateway, OutputHold, Passage, is_test_switch_on};
use tokio::sync::watch;

use super::hold::DiskHold;
use super::waits::Waits;
use crate::clock::since_ms;
use crate::config::DurabilityMode;
use crate::limits::{BACKLOG_DELAY_MS, WIDE_WINDOW_BYTES, WRITE_GRANT_BYTES_MIN};

/// The measurements of which the status shows the median.
const SAMPLES_KEPT: usize = 256;

/// The uncommitted entries that are tracked one by one.
const PENDING_MAX: usize = 256;

/// The uncommitted entries from which only waiting output starts a cut. It thus finds room for one at once.
const UNAWAITED_MAX: usize = 2;

/// Lets output leave at once, to show that a test of the guarantee can fail.
const NO_GATE_VARIABLE: &str = "SUSTAIN_TEST_NO_OUTPUT_GATE";

pub(crate) fn is_gate_disabled() -> bool {
    static IS_DISABLED: OnceLock<bool> = OnceLock::new();
    *IS_DISABLED.get_or_init(|| is_test_switch_on(NO_GATE_VARIABLE))
}

/// Identifies one leader. What was prepared for an earlier one is ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Epoch(u64);

/// Identifies one connection to a replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link(pub(crate) NodeId, u64);

#[derive(Debug, Clone, Default)]
pub(crate) struct Samples(VecDeque<f64>);

impl Samples {
    pub(crate) fn add(&mut self, value: f64) {
        self.0.truncate(SAMPLES_KEPT - 1);
        self.0.push_front(value);
    }

    pub(crate) fn median(&self) -> Option<f64> {
        let mut values = Vec::from(self.0.clone());
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied()
    }
}

/// Figures for the status, since the node started.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogMeter {
    pub(crate) checkpoints: u64,
    pub(crate) checkpoint_bytes: u64,
    pub(crate) pause_ms: Samples,
    pub(crate) capture_ms: Samples,
    pub(crate) sync_ms: Samples,
    /// Why the last checkpoint failed, if it did.
    pub(crate) failure: Option<String>,
    /// Why the guest is slowed down, if it is.
    pub(crate) throttle: Option<ThrottleCause>,
    /// The time for which guests have been slowed down.
    pub(crate) throttled_ms: u64,
    /// The time for which guests have been paused or suspended.
    pub(crate) held: Duration,
    /// The guest's demand for processor time. It counts as light unless checkpoints reach a quorum.
    pub(crate) demand: Demand,
}

/// An uncommitted checkpoint or snapshot.
#[derive(Debug)]
struct Pending {
    index: u64,
    ticket: u64,
    /// The number of its snapshot, or 0.
    seq: u64,
    checkpoint_bytes: u64,
    /// The new bytes of its snapshot, if the log begins anew there.
    snapshot_bytes: u64,
    commit: Commit,
}

/// The time on the clock that the window of commits and the waits use.
fn now_ms() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    since_ms(*START.get_or_init(Instant::now))
}

impl Pending {
    fn new(index: u64, ticket: u64, seq: u64) -> Self {
        let commit = Commit { backlog_bytes: 0, backlog_since_ms: now_ms() };
        Self { index, ticket, seq, checkpoint_bytes: 0, snapshot_bytes: 0, commit }
    }
}

#[derive(Debug, Default)]
struct State {
    leader: Option<Leader>,
    epoch: Epoch,
    /// The last index of earlier leaders. A term may have several, and must not use an index twice.
    last_index: u64,
    pending: VecDeque<Pending>,
    window: CommitWindow,
    route: Route,
    /// The size of the log that the quorum keeps, as of the last change. None while no quorum is connected.
    tail: Option<TailSize>,
    /// The number of the last snapshot whose restore point this leader has committed.
    committed_seq: u64,
    links: BTreeMap<NodeId, u64>,
    links_made: u64,
}

type Waker = Box<dyn Fn() + Send + Sync>;

/// Finds the file in which this node's replica has collected a pack.
pub(crate) type OwnPacks = Box<dyn Fn(PackId) -> Option<PathBuf> + Send + Sync>;

#[derive(Default)]
pub(crate) struct SharedLog {
    state: Mutex<State>,
    durability: Mutex<DurabilityMode>,
    /// The number of times that the mode was set. It changes only while `durability` is locked.
    mode_changes: AtomicU64,
    pub(crate) disk: DiskHold,
    /// The ticket of the last checkpoint that was requested although no output waits for it.
    requested: AtomicU64,
    /// The tickets of the last checkpoint that began, of the last output, and of the last checkpoint in the log.
    begun: AtomicU64,
    wanted: AtomicU64,
    logged: AtomicU64,
    released: watch::Sender<u64>,
    /// Signals that the leader may have further requests.
    changed: watch::Sender<()>,
    watchers: Mutex<Vec<Weak<dyn Fn() + Send + Sync>>>,
    vm: OnceLock<Waker>,
    pub(crate) own_packs: OnceLock<OwnPacks>,
    /// The output that all gates hold.
    pub(super) held_bytes: AtomicUsize,
    /// The primary's gateway, which holds output too.
    gateway: Mutex<Option<Gateway>>,
    pub(crate) meter: Mutex<LogMeter>,
    pub(crate) waits: Mutex<Waits>,
    /// The connections that pass during an update, and the time until which this node is known to be the primary.
    pub(crate) passage: Mutex<Option<(Passage, Instant)>>,
    /// An update is on trial, so output waits even in a mode without a log.
    is_on_trial: AtomicBool,
    /// So it does while no snapshot can be stored.
    is_unsaved: AtomicBool,
    /// A guest on the LAN has sent data since the driver last cleared this flag.
    pub(crate) has_lan_traffic: AtomicBool,
    /// The other services with which this one shares the node's memory budget.
    other_sharers: AtomicUsize,
}

/// Holds the output of an update that is on trial. Dropping this releases none of it, so it goes with its VM.
pub(crate) struct TrialHold(Arc<SharedLog>);

impl TrialHold {
    /// Lets the output leave: now, or with the next commit of a log.
    pub(crate) fn commit(self) {
        let log = self.0.clone();
        drop(self);
        if !log.durability().has_log() {
            log.release_without_log();
        }
    }
}

impl Drop for TrialHold {
    fn drop(&mut self) {
        self.0.is_on_trial.store(false, SeqCst);
    }
}

impl std::fmt::Debug for SharedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLog").finish_non_exhaustive()
    }
}

impl OutputHold for SharedLog {
    fn ticket(&self) -> u64 {
        if !self.durability().holds_output() {
            return self.ticket_without_log();
        }
        let leased = self.disk.leased();
        if leased.is_some_and(|leased| leased.is_renewal_due) {
            self.request_checkpoint();
        }
        let needed = leased.map_or_else(|| self.begun.load(SeqCst) + 1, |leased| leased.ticket);
        let wanted = self.wanted.fetch_max(needed, SeqCst);
        let ticket = wanted.max(needed);
        if ticket > wanted {
            // A release takes this lock after it has advanced, so it cannot miss the wait.
            let mut waits = self.waits.lock();
            if ticket > self.released() {
                waits.begin(ticket, now_ms());
            }
        }
        if self.wants_checkpoint() {
            self.wake_for_checkpoint();
        }
        // The mode may have ended in between, and its last release with it.
        if self.durability().holds_output() && !is_gate_disabled() {
            ticket
        } else {
            self.ticket_without_log()
        }
    }

    fn released(&self) -> u64 {
        *self.released.borrow()
    }

    fn watch(&self, wake: Weak<dyn Fn() + Send + Sync>) {
        let mut watchers = self.watchers.lock();
        watchers.retain(|watcher| watcher.strong_count() > 0);
        watchers.push(wake);
    }

    fn passage(&self) -> Option<Passage> {
        self.passage.lock().filter(|(_, until)| Instant::now() < *until).map(|(passage, _)| passage)
    }

    fn note_lan_traffic(&self) {
        self.has_lan_traffic.store(true, SeqCst);
    }

    fn flush(&self) {
        if !self.disk.follows_flushes() {
            return;
        }
        let ticket = self.begun.load(SeqCst) + 1;
        self.requested.fetch_max(ticket, SeqCst);
        match self.disk.cutter() {
            Some(cutter) => cutter.cut_now(self),
            None => self.wake_vm(),
        }
        self.disk.complete_flush(ticket);
    }

    fn admit(&self, change: DiskChange) -> u64 {
        let bytes = self.disk.admit(change);
        if self.disk.is_disk_only() {
            self.wake_vm();
        }
        bytes
    }

    fn set_pausing(&self, is_pausing: bool) {
        self.disk.set_pausing(is_pausing);
    }

    fn request_bytes_max(&self) -> u64 {
        if self.durability().saves_memory() { u64::MAX } else { WRITE_GRANT_BYTES_MIN }
    }
}

impl SharedLog {
    pub(crate) fn durability(&self) -> DurabilityMode {
        *self.durability.lock()
    }

    /// Changes the mode. A mode without a log ends the leader, and releases all output but that of a trial.
    pub(crate) fn set_durability(&self, durability: DurabilityMode) {
        let mut current = self.durability.lock();
        let before = std::mem::replace(&mut *current, durability);
        self.mode_changes.fetch_add(1, SeqCst);
        drop(current);
        if before.has_log() && !durability.has_log() {
            self.lead(None);
            self.release_without_log();
        }
    }

    pub(crate) fn begin_trial(self: &Arc<Self>) -> TrialHold {
        self.is_on_trial.store(true, SeqCst);
        TrialHold(self.clone())
    }

    /// Holds all output of a guest without a log while it cannot be saved, and releases it afterwards.
    pub(crate) fn set_unsaved(&self, is_unsaved: bool) {
        let was_unsaved = self.is_unsaved.swap(is_unsaved, SeqCst);
        if was_unsaved && !self.durability().has_log() {
            self.release_without_log();
        }
    }

    fn holds_without_log(&self) -> bool {
        self.is_on_trial.load(SeqCst) || self.is_unsaved.load(SeqCst)
    }

    fn ticket_without_log(&self) -> u64 {
        // In this order, the release at the hold's end covers the ticket.
        let next = self.begun.load(SeqCst) + 1;
        if self.holds_without_log() { next } else { 0 }
    }

    fn release_without_log(&self) {
        if !self.holds_without_log() {
            self.release(self.begin());
        }
    }

    /// In disk mode, returns a number that identifies the period since that mode was set.
    pub(crate) fn disk_period(&self) -> Option<u64> {
        let durability = self.durability.lock();
        (!durability.saves_memory()).then(|| self.mode_changes.load(SeqCst))
    }

    /// Records that further checkpoints are cuts. Returns false instead if this period of disk mode is over.
    pub(crate) fn start_cutting(&self, period: u64) -> bool {
        let _durability = self.durability.lock();
        let is_current = self.mode_changes.load(SeqCst) == period;
        if is_current {
            self.disk.start_cutting();
        }
        is_current
    }

    /// Records that further checkpoints have the whole VM, and requests the first.
    pub(crate) fn stop_cutting(&self) {
        if self.disk.stop_cutting(|| self.begun.load(SeqCst) + 1) {
            self.request_checkpoint();
        }
    }

    /// Requests a checkpoint for which no output waits, and returns its ticket.
    pub(crate) fn request_checkpoint(&self) -> u64 {
        let ticket = self.begun.load(SeqCst) + 1;
        if self.requested.fetch_max(ticket, SeqCst) < ticket {
            self.wake_for_checkpoint();
        }
        ticket
    }

    /// Wakes the thread that takes checkpoints.
    fn wake_for_checkpoint(&self) {
        match self.disk.cutter() {
            Some(cutter) => cutter.wake(),
            None => self.wake_vm(),
        }
    }

    /// Begins a cut from the disk's stream, if one is due and the VM's thread allows that. Returns its ticket, and
    /// whether that thread must renew the quota of writes afterwards.
    pub(crate) fn begin_streamed(&self) -> Option<(u64, bool)> {
        let is_due = self.wants_checkpoint() || self.is_request_due();
        if !is_due || self.read(Leader::has_room) != Some(true) {
            return None;
        }
        self.disk.begin_streamed(|| self.begun.fetch_add(1, SeqCst) + 1)
    }

    /// Whether a checkpoint has been requested, and would not delay one for which output waits.
    pub(crate) fn is_request_due(&self) -> bool {
        self.requested.load(SeqCst) > self.logged.load(SeqCst).max(self.released())
            && self.state.lock().pending.len() < UNAWAITED_MAX
    }

    /// Whether the voters still lack the snapshot at which this leader's log begins.
    pub(crate) fn awaits_first_snapshot(&self) -> bool {
        let state = self.state.lock();
        state.committed_seq == 0 && state.pending.front().is_some_and(|first| first.snapshot_bytes > 0)
    }

    pub(crate) fn set_vm_waker(&self, wake: Waker) {
        // There is one VM thread.
        let _ = self.vm.set(wake);
    }

    pub(crate) fn wake_vm(&self) {
        self.vm.get().into_iter().for_each(|wake| wake());
    }

    pub(crate) fn releases(&self) -> watch::Receiver<u64> {
        self.released.subscribe()
    }

    fn release(&self, ticket: u64) {
        if self
            .released
            .send_if_modified(|released| std::mem::replace(released, ticket.max(*released)) < ticket)
        {
            self.waits.lock().release(ticket, now_ms());
            self.watchers.lock().iter().filter_map(Weak::upgrade).for_each(|wake| wake());
        }
    }

    /// Whether some output is in no checkpoint of the log.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.wanted.load(SeqCst) > self.logged.load(SeqCst).max(self.released())
    }

    pub(crate) fn has_held_output(&self) -> bool {
        self.wanted.load(SeqCst) > self.released()
    }

    /// The VM is gone, and no checkpoint will include its last output.
    pub(crate) fn forget_output(&self) {
        self.disk.reset();
        self.wanted.store(0, SeqCst);
        self.waits.lock().abandon();
        self.meter.lock().throttle = None;
        self.set_gateway(None);
    }

    pub(super) fn set_gateway(&self, gateway: Option<Gateway>) {
        *self.gateway.lock() = gateway;
    }

    pub(super) fn gateway(&self) -> Option<Gateway> {
        self.gateway.lock().clone()
    }

    /// The output that has not reached an entry node.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.load(SeqCst) + self.gateway().map_or(0, |gateway| gateway.output_bytes())
    }

    /// Must be called before the pause of each checkpoint or snapshot. Returns the ticket of the output that it covers.
    pub(crate) fn begin(&self) -> u64 {
        let ticket = self.begun.fetch_add(1, SeqCst) + 1;
        self.disk.begun(ticket);
        ticket
    }

    /// Replaces the leader. The checkpoints that the old one has not committed release nothing.
    pub(crate) fn lead(&self, leader: Option<Leader>) -> Epoch {
        let mut state = self.state.lock();
        state.last_index = state.leader.iter().map(Leader::last_index).fold(state.last_index, u64::max);
        (state.leader, state.epoch.0) = (leader, state.epoch.0 + 1);
        self.disk.reset();
        state.pending.clear();
        state.tail = None;
        state.committed_seq = 0;
        state.links.clear();
        state.route = Route::default();
        self.logged.store(0, SeqCst);
        self.wake_vm();
        state.epoch
    }

    /// The greatest index that any leader of this process has used.
    pub(crate) fn last_index(&self) -> u64 {
        let state = self.state.lock();
        state.leader.iter().map(Leader::last_index).fold(state.last_index, u64::max)
    }

    /// The epoch of the leader of this term, if there is one, and whether it has room for a checkpoint.
    pub(crate) fn epoch(&self, term: Term) -> Option<(Epoch, bool)> {
        let state = self.state.lock();
        state.leader.as_ref().filter(|leader| leader.term() == term).map(|it| (state.epoch, it.has_room()))
    }

    /// What awaits its commit. None without a leader whose quorum is connected.
    pub(crate) fn backlog(&self) -> Option<Backlog> {
        let state = self.state.lock();
        let tail = state.tail?;
        let oldest_bytes = state.pending.front().map_or(0, |oldest| oldest.checkpoint_bytes);
        let now_ms = now_ms();
        Some(Backlog {
            checkpoint_bytes: state.pending.iter().map(|one| one.checkpoint_bytes).sum(),
            snapshot_bytes: state.pending.iter().map(|one| one.snapshot_bytes).sum(),
            window_bytes: state.window.bytes(now_ms),
            sent_bytes: state.window.sent_bytes(now_ms, oldest_bytes),
            ahead_bytes: state.window.ahead_bytes(now_ms, tail.bytes - tail.sealed_bytes),
            tail_bytes: tail.bytes,
            copied_bytes: tail.copied_bytes,
        })
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Leader) -> T) -> Option<T> {
        self.state.lock().leader.as_ref().map(read)
    }

    /// Whether the primary may report its snapshot as durable, after which older ones are pruned. A log that lacks its
    /// restore point may win the next election, and would then need one of those.
    pub(crate) fn covers(&self, seq: u64) -> bool {
        !self.durability().has_log() || seq <= self.state.lock().committed_seq
    }

    /// Changes the leader, if the state `is_current`, and acts on what that commits.
    fn update(
        &self,
        is_current: impl FnOnce(&State) -> bool,
        change: impl FnOnce(&mut Leader) -> Option<Pending>,
    ) {
        let mut guard = self.state.lock();
        let is_current = is_current(&guard);
        let State { leader: Some(leader), pending, committed_seq, window, tail, route, .. } = &mut *guard
        else {
            return;
        };
        if !is_current {
            return;
        }
        let had_room = leader.has_room();
        if let Some(mut added) = change(leader) {
            // Without a quorum only snapshots are added. The newest stands for those before it.
            if pending.len() >= PENDING_MAX
                && let Some(last) = pending.pop_back()
            {
                added.seq = added.seq.max(last.seq);
                added.checkpoint_bytes += last.checkpoint_bytes;
                added.snapshot_bytes += last.snapshot_bytes;
            }
            let earlier_bytes = pending.iter().map(|one| one.checkpoint_bytes).sum();
            let tail_bytes = tail.map_or(0, |tail| tail.bytes - tail.sealed_bytes);
            added.commit = window.appended(now_ms(), added.checkpoint_bytes, earlier_bytes, tail_bytes);
            self.logged.store(added.ticket, SeqCst);
            pending.push_back(added);
        }
        let (done, mut ticket) =
            (pending.iter().take_while(|one| one.index <= leader.committed()).count(), 0);
        *tail = leader.quorum_tail();
        // The delay behind a snapshot says nothing about the link's rate or its round trip.
        let is_measured = pending.iter().take(done).all(|one| one.snapshot_bytes == 0);
        for committed in pending.drain(..done) {
            if is_measured {
                window.committed(now_ms(), committed.commit);
                let sample = RouteSample {
                    delay_ms: now_ms().saturating_sub(committed.commit.backlog_since_ms),
                    bytes: committed.checkpoint_bytes,
                    is_wide: window.bytes(now_ms()) >= WIDE_WINDOW_BYTES,
                    are_voters_level: leader.are_voters_level(),
                };
                route.committed(now_ms(), sample);
            }
            (ticket, *committed_seq) = (committed.ticket, committed.seq.max(*committed_seq));
        }
        let has_room_again = !had_room && leader.has_room();
        drop(guard);
        if done > 0 && self.disk.commit(ticket) {
            self.wake_vm();
        }
        self.release(ticket);
        self.changed.send_replace(());
        if has_room_again || (done > 0 && self.is_request_due()) {
            self.wake_for_checkpoint();
        }
    }

    /// Records the size of the pages that the next checkpoint copies.
    pub(crate) fn count_copies(&self, bytes: u64) {
        if let Some(leader) = &mut self.state.lock().leader {
            leader.count_copies(bytes);
        }
    }

    /// Appends the checkpoint that began with `ticket`. `snapshot` is written from its state.
    pub(crate) fn append(&self, epoch: Epoch, ticket: u64, payload: Vec<u8>, snapshot: Option<Held>) {
        let seq = snapshot.map_or(0, |snapshot| snapshot.seq);
        let checkpoint_bytes = payload.len() as u64;
        let append = |leader: &mut Leader| {
            let index = leader.append(payload, snapshot)?;
            Some(Pending { checkpoint_bytes, ..Pending::new(index, ticket, seq) })
        };
        self.update(|state| state.epoch == epoch, append);
    }

    /// Begins the log anew at the stored snapshot that began with `ticket`, and added `snapshot_bytes` to the store.
    pub(crate) fn restart_at(&self, epoch: Epoch, ticket: u64, snapshot: Held, snapshot_bytes: u64) {
        let restart = |leader: &mut Leader| {
            Some(Pending {
                snapshot_bytes,
                ..Pending::new(leader.restart_at(snapshot), ticket, snapshot.seq)
            })
        };
        self.update(|state| state.epoch == epoch, restart);
    }

    /// Tells the leader the members, and those of them whose disks are `sick`.
    pub(crate) fn tick(&self, now_ms: u64, members: &[sustain_log::Member], sick: Vec<NodeId>) {
        let tick = |leader: &mut Leader| {
            leader.set_sick(sick);
            leader.tick(now_ms, members);
            None
        };
        self.update(|_| true, tick);
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Replaces the link to a replica. `why` explains that it is not connected yet.
    pub(crate) fn link(&self, node: NodeId, why: &str) -> Link {
        let mut state = self.state.lock();
        state.links_made += 1;
        let link = Link(node, state.links_made);
        state.links.insert(node, link.1);
        state.leader.iter_mut().for_each(|leader| leader.disconnected(node, why.to_owned()));
        link
    }

    pub(crate) fn request_for(&self, Link(node, number): Link) -> Option<Request> {
        let mut state = self.state.lock();
        let is_current = state.links.get(&node) == Some(&number);
        state.leader.as_mut().filter(|_| is_current)?.request_for(node)
    }

    /// Chooses the route of further entries among these voters.
    pub(crate) fn choose_route(&self, voters: Vec<NodeId>) {
        let mut state = self.state.lock();
        let Some(last_index) = state.leader.as_ref().map(Leader::last_index) else { return };
        state.route.choose(now_ms(), voters, last_index);
    }

    /// The number by which this service divides its bounds on memory.
    pub(crate) fn sharers(&self) -> usize {
        1 + self.other_sharers.load(SeqCst)
    }

    pub(crate) fn set_sharers(&self, sharers: usize) {
        self.other_sharers.store(sharers.saturating_sub(1), SeqCst);
        if let Some(leader) = &mut self.state.lock().leader {
            leader.share_memory(self.sharers());
        }
    }

    /// See [`Route::is_narrow`].
    pub(super) fn has_narrow_link(&self) -> bool {
        self.state.lock().route.is_narrow()
    }

    /// See [`Route::spare`].
    pub(crate) fn spare_uplink(&self, node: NodeId) {
        self.state.lock().route.spare(now_ms(), node);
    }

    /// Returns the message that carries a request. `start` gets the entries that take the route, in the log's order.
    pub(crate) fn route(
        &self,
        node: NodeId,
        request: Request,
        round_trip_ms: u64,
        start: impl FnOnce(Pass),
    ) -> ToReplica {
        let mut state = self.state.lock();
        let backlog_bytes: u64 = state.pending.iter().map(|one| one.checkpoint_bytes).sum();
        let hop_ms = round_trip_ms + backlog_bytes * BACKLOG_DELAY_MS / state.window.carried_bytes(now_ms());
        let (message, pass) = state.route.send(node, request, RouteLoad { bytes: backlog_bytes, hop_ms });
        if let Some(pass) = pass {
            start(pass);
        }
        message
    }

    /// Passes on a replica's reply, or the end of the connection with its reason.
    pub(crate) fn replied(&self, Link(node, number): Link, reply: Result<Reply, String>) {
        if reply == Ok(Reply::Rejected) {
            tracing::debug!(peer = %node.short(), "a replica has rejected entries");
            self.state.lock().route.rejected(now_ms(), node);
        }
        let pass = |leader: &mut Leader| {
            match reply {
                Ok(reply) => leader.replied(node, reply),
                Err(why) => leader.disconnected(node, why),
            }
            None
        };
        self.update(|state| state.links.get(&node) == Some(&number), pass);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_trial_leaves_only_with_its_commit_whatever_the_mode() {
        for mode in [DurabilityMode::Async, DurabilityMode::Sync] {
            let log = Arc::<SharedLog>::default();
            log.set_durability(mode);
            let trial = log.begin_trial();
            let undone = log.ticket();
            log.set_durability(DurabilityMode::Async);
            drop(trial);
            assert!(undone > log.released() && log.ticket() == 0);

            let trial = log.begin_trial();
            let committed = log.ticket();
            assert!(committed > log.released());
            trial.commit();
            assert!(committed <= log.released() && log.ticket() == 0);
        }
    }
}
