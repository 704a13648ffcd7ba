//! The task that owns the replicator: feeds it events and executes its actions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use sustain_mesh::membership::driver::health::storing_members;
use sustain_mesh::net::peer_score::Violation;
use sustain_proto::wire::Denial;
use sustain_proto::{NodeId, ServiceName, SnapshotId, Term};
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::disk_queue::{DiskQueue, Job};
use super::download::{self, Download};
use super::levels::Level;
use super::member_changes::{MemberChanges, MemberStates};
use super::pending_requests::PendingRequests;
use super::persistence::Step;
use super::reproduction::Origin;
use super::staging::Stage;
use super::wire;
use super::{BranchView, Inbox, Input, Opened, Retain, levels};
use crate::limits;
use crate::replication::driver::Replication;
use crate::replication::logic::codec::Frame;
use crate::replication::logic::{Action, Branch, Catalog, Event, Message, Part, Replicator, Request};
use crate::replication::storage::{PartList, PartReceiver, ReplicaStore};

/// A part's group list, and the download that waits for the part to be opened.
type Opening = (PartList, oneshot::Sender<Opened>);

pub(super) struct EventLoop {
    pub(super) replication: Arc<Replication>,
    pub(super) replicas: Arc<ReplicaStore>,
    pub(super) replicator: Replicator,
    pub(super) random: StdRng,
    pub(super) member_changes: MemberChanges,
    pub(super) pending_requests: PendingRequests,
    /// Cancels each of this node's requests.
    pub(super) flights: BTreeMap<Request, CancellationToken>,
    /// The parts that are being received.
    pub(super) receivers: BTreeMap<Part, Arc<PartReceiver>>,
    pub(super) disk_queue: DiskQueue<Opening>,
    /// Records, and the actions that wait for them to be persisted, in order.
    pub(super) next: VecDeque<Step>,
    /// Whether records are being written.
    pub(super) is_recording: bool,
    /// Whether a check of the stored parts is running.
    pub(super) is_checking_parts: bool,
    /// Whether lists are being read, and whether more may have arrived since that started.
    pub(super) is_reading_lists: bool,
    pub(super) are_lists_due: bool,
    /// The branches whose snapshots are being read from the store.
    pub(super) reading: BTreeMap<(ServiceName, Term), Retain>,
    /// The branches whose primary is this node, each with the request that was published last.
    pub(super) branches: BTreeMap<Branch, Retain>,
    pub(super) stages: BTreeMap<Branch, Stage>,
    /// The number of node losses that each snapshot of those branches survives.
    pub(super) levels: BTreeMap<SnapshotId, Option<u32>>,
    /// The size of `levels` when unlisted snapshots were last removed from it.
    levels_kept: usize,
}

/// Runs until the cluster stops.
pub(super) async fn run(
    replication: Arc<Replication>,
    mut inbox: Inbox,
    (replicator, replicas): (Replicator, ReplicaStore),
    random: StdRng,
) {
    replication.net.tasks.spawn(levels::run(replication.clone()));
    let mut event_loop = EventLoop {
        replicator,
        random,
        member_changes: MemberChanges::default(),
        pending_requests: PendingRequests::default(),
        flights: BTreeMap::new(),
        receivers: BTreeMap::new(),
        disk_queue: DiskQueue::new(limits::MAKES_AT_ONCE),
        next: VecDeque::new(),
        is_recording: false,
        is_checking_parts: false,
        reading: BTreeMap::new(),
        is_reading_lists: false,
        are_lists_due: false,
        stages: BTreeMap::new(),
        levels_kept: 0,
        branches: BTreeMap::new(),
        levels: BTreeMap::new(),
        replication: replication.clone(),
        replicas: Arc::new(replicas),
    };
    event_loop.update_members();
    let mut checks = tokio::time::interval(limits::KEPT_LOOK);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let has_capacity = event_loop.next.len() < limits::ACTIONS_WAITING_MAX;
        let pause_ms = event_loop.replicator.wakes_ms().saturating_sub(event_loop.now_ms());
        tokio::select! {
            biased;
            input = inbox.local.recv() => {
                let Some(input) = input else { return };
                event_loop.take(input);
            }
            _ = checks.tick() => event_loop.check_stored_parts(),
            () = replication.membership.changed.notified() => event_loop.update_members(),
            () = replication.retain_changed.notified() => event_loop.take_requests(),
            input = inbox.messages.recv(), if has_capacity => {
                let Some(input) = input else { return };
                event_loop.take(input);
            }
            () = tokio::time::sleep(Duration::from_millis(pause_ms)), if has_capacity => event_loop.handle(Event::Wake),
        }
    }
}

impl EventLoop {
    /// The replicator's monotonic clock.
    fn now_ms(&self) -> u64 {
        #[cfg(test)]
        if self.replication.is_time_frozen.load(std::sync::atomic::Ordering::Relaxed) {
            return 0;
        }
        self.replication.net.now_ms()
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Event(event) => self.handle(event),
            Input::Message { from, frame, .. } => self.receive(from, frame),
            Input::Asked { from, ask, answer } => {
                let event = self.pending_requests.asked(from, &ask, answer);
                self.handle(event);
            }
            Input::Open { part, list, answer } => match self.receivers.get(&part) {
                // Fails if the download was cancelled.
                Some(receiver) => drop(answer.send(Ok(receiver.clone()))),
                None => {
                    self.open(part, list, answer);
                    self.start_jobs();
                }
            },
            Input::JobFinished(result) => self.job_finished(result),
            Input::Listed { retain, staged, listed } => self.listed(retain, staged.as_ref(), listed),
            Input::Stage(branch, packs, waiter) => self.stage(&branch, Some((packs, waiter))),
            Input::Progress(service, answer) => {
                _ = answer.send(self.replicator.progress(self.now_ms(), &service))
            }
            Input::Status(answer) => {
                // Fails if the caller has timed out.
                let _ = answer.send(self.status());
            }
            Input::Acknowledgements(answer) => {
                _ = answer.send((self.replicator.claimed(), self.replicas.clone()))
            }
            Input::Purged(service, keys, answer) => {
                self.replicator.remove_empty_catalogs(&service);
                self.replicator.set_purged_keys(keys);
                self.replication.site_copies.lock().remove(&service);
                self.handle(Event::Wake);
                let _ = answer.send(self.replicas.clone());
            }
            Input::Catalogs(service, answer) => {
                _ = answer.send(self.replicator.catalogs(&service).cloned().collect())
            }
            Input::Branches(service, answer) => {
                let view =
                    |known: &Arc<Catalog>| BranchView::of(known, self.replicator.spread_to(&known.line()));
                let _ = answer.send(self.replicator.catalogs(&service).map(view).collect());
            }
        }
    }

    fn receive(&mut self, from: NodeId, frame: Frame) {
        let is_report = matches!(frame, Frame::Receipt(_) | Frame::Message(Message::Report(_)));
        match frame {
            Frame::Message(message) => self.handle(Event::Message { from, message }),
            Frame::Receipt(receipt) => {
                let actions =
                    self.replicator.handle_receipt(self.now_ms(), (from, receipt), &mut self.random);
                let mut events = VecDeque::new();
                self.act(actions, &mut events);
                self.handle_all(events);
            }
        }
        if is_report {
            self.note_capped();
        }
    }

    /// Handles the requests to publish, and to remove staged packs.
    fn take_requests(&mut self) {
        let unstaged = std::mem::take(&mut *self.replication.unstaged.lock());
        unstaged.iter().for_each(|branch| self.stage(branch, None));
        self.read_retained();
    }

    pub(super) fn handle(&mut self, event: Event) {
        self.handle_all(VecDeque::from([event]));
    }

    pub(super) fn handle_all(&mut self, mut events: VecDeque<Event>) {
        while let Some(event) = events.pop_front() {
            let actions = self.replicator.handle(self.now_ms(), event, &mut self.random);
            self.act(actions, &mut events);
        }
        let replicator = &self.replicator;
        self.flights.retain(|request, end| {
            let is_awaited = replicator.awaits(*request);
            if !is_awaited {
                end.cancel();
            }
            is_awaited
        });
        self.start_jobs();
    }

    /// Executes an action other than a record.
    pub(super) fn act_now(&mut self, action: Action, events: &mut VecDeque<Event>) {
        match action {
            Action::Keep { .. } | Action::Remember { .. } | Action::Forget { .. } => {}
            Action::Send { to, message } => self.send(to, message, events),
            Action::Serve { to, request, part, range } => {
                let pack = self.replicator.pack(&part.pack);
                let is_staged = self.replicator.is_staged(&part.pack);
                let is_given = pack.is_some_and(|pack| {
                    self.pending_requests.grant(to, request, (pack, is_staged), (&self.replicas, part, range))
                });
                if !is_given {
                    events.push_back(Event::Served { to, request });
                }
            }
            Action::Sync { part } => self.disk_queue.push(part, Job::Sync),
            Action::Make { part, from } => self.disk_queue.push(part, Job::Make(from)),
            Action::Drop { part } => self.disk_queue.push(part, Job::Drop),
            Action::Level { service, id, level } => self.note_level(service, id, level),
            Action::Misbehaved { node, what } => {
                tracing::warn!(peer = %node.short(), what, "a peer sent invalid data");
                self.replication.net.misbehaved(node, Violation::Improper);
            }
            Action::TooMuch { service, term, what } => {
                tracing::warn!(%service, %term, what, "a limit prevents complete replication");
            }
        }
    }

    fn note_level(&mut self, service: ServiceName, id: SnapshotId, level: Option<usize>) {
        if self.levels.len() >= 2 * self.levels_kept + limits::ENTRIES_MAX {
            let listed: BTreeSet<SnapshotId> = self.replicator.entry_ids().collect();
            self.levels.retain(|id, _| listed.contains(id));
            self.levels_kept = self.levels.len();
        }
        let level = level.map(|level| u32::try_from(level).unwrap_or(u32::MAX));
        self.levels.insert(id, level);
        let copies = self.replicator.site_copies(&service);
        let is_permitted = copies.permits(&id);
        self.replication.site_copies.lock().insert(service.clone(), copies);
        if self.is_staged_entry(&service, id) {
            return self.release_stages();
        }
        let of_service = self.branches.iter().filter(|(branch, _)| branch.service == service);
        let tolerance = of_service.map(|(_, retain)| retain.tolerance).max().unwrap_or(u32::MAX);
        self.replication.levels.put(service, id, Level { level, tolerance, is_permitted });
    }

    fn send(&mut self, to: NodeId, message: Message, events: &mut VecDeque<Event>) {
        match message {
            Message::Ask { request, part, missing, is_stuck } => {
                let Some(pack) = self.replicator.pack(&part.pack) else {
                    return events.push_back(Event::Failed { request });
                };
                if self.replication.transfers.in_flight.has(&part.pack) {
                    // Recovery is already fetching this pack. `Busy` makes the replicator retry later.
                    return events.push_back(wire::denied(to, request, Denial::Busy));
                }
                let receiver = self.receivers.get(&part).cloned();
                let origin =
                    self.replicator.catalogs_of(&pack).find_map(|catalog| Origin::of(&pack, catalog));
                let download = Download { request, to, pack, part, missing, is_stuck, receiver, origin };
                let end = CancellationToken::new();
                self.flights.insert(request, end.clone());
                let work = download::run(self.replication.clone(), self.replicas.clone(), download);
                self.replication.net.tasks.spawn(async move {
                    end.run_until_cancelled_owned(work).await;
                });
            }
            // The response to `Action::Serve` already carries the grant.
            Message::Grant { .. } => {}
            Message::Refuse { request, why } => self.pending_requests.refuse(to, request, why),
            message => self.replication.post(&to, message),
        }
    }

    fn note_capped(&self) {
        let capped = self.branches.keys().flat_map(|branch| self.replicator.capped(branch)).collect();
        *self.replication.capped.lock() = capped;
    }

    fn update_members(&mut self) {
        let membership = &self.replication.membership;
        let with_liveness = |(node, label)| (node, (label, membership.is_alive(&node)));
        let standing: MemberStates = storing_members(membership).into_iter().map(with_liveness).collect();
        for event in self.member_changes.changes(standing) {
            self.handle(event);
        }
    }
}
