//! The task that owns the replicator: feeds it events and executes its actions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use sustain_proto::wire::Denial;
use sustain_proto::{NodeId, ServiceName, SnapshotId, Term};
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::disk_queue::{Work, Works};
use super::download::{self, Errand};
use super::levels::Level;
use super::member_changes::{Roll, Standing};
use super::pending_requests::Answers;
use super::persistence::Next;
use super::wire;
use super::{BranchView, Inbox, Inlet, Opened, levels};
use crate::limits;
use crate::membership::driver::health::members_of;
use crate::net::peer_score::What;
use crate::replication::driver::Replication;
use crate::replication::logic::{Action, Branch, Catalog, Event, Message, Part, Replicator, Request};
use crate::replication::storage::{PartList, PartReceiver, ReplicaStore};

/// A part's group list, and the download that waits for the part to be opened.
type Opening = (PartList, oneshot::Sender<Opened>);

pub(super) struct Owner {
    pub(super) replication: Arc<Replication>,
    pub(super) depot: Arc<ReplicaStore>,
    pub(super) keeper: Replicator,
    pub(super) random: StdRng,
    pub(super) roll: Roll,
    pub(super) answers: Answers,
    /// Cancels each of this node's requests.
    pub(super) flights: BTreeMap<Request, CancellationToken>,
    /// The parts that are being received.
    pub(super) receivers: BTreeMap<Part, Arc<PartReceiver>>,
    pub(super) works: Works<Opening>,
    /// Records, and the actions that wait for them to be persisted, in order.
    pub(super) next: VecDeque<Next>,
    /// Whether records are being written.
    pub(super) is_recording: bool,
    /// Whether a check of the stored parts is running.
    pub(super) is_looking_at_kept: bool,
    /// The branches whose snapshots are being read from the store.
    pub(super) looking: BTreeSet<(ServiceName, Term)>,
    /// The branches whose primary is this node, each with its fault tolerance.
    pub(super) lines: BTreeMap<Branch, u32>,
    /// The number of node losses that each snapshot of those branches survives.
    pub(super) levels: BTreeMap<SnapshotId, Option<u32>>,
}

/// Runs until the cluster stops.
pub(super) async fn run(
    replication: Arc<Replication>,
    mut inbox: Inbox,
    (keeper, depot): (Replicator, ReplicaStore),
    random: StdRng,
) {
    replication.net.tasks.spawn(levels::run(replication.clone()));
    let mut owner = Owner {
        keeper,
        random,
        roll: Roll::default(),
        answers: Answers::default(),
        flights: BTreeMap::new(),
        receivers: BTreeMap::new(),
        works: Works::new(limits::MAKES_AT_ONCE),
        next: VecDeque::new(),
        is_recording: false,
        is_looking_at_kept: false,
        looking: BTreeSet::new(),
        lines: BTreeMap::new(),
        levels: BTreeMap::new(),
        replication: replication.clone(),
        depot: Arc::new(depot),
    };
    owner.look_at_members();
    let mut looks = tokio::time::interval(limits::KEPT_LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let has_room = owner.next.len() < limits::ACTIONS_WAITING_MAX;
        let pause_ms = owner.keeper.wakes_ms().saturating_sub(owner.now_ms());
        tokio::select! {
            biased;
            inlet = inbox.local.recv() => {
                let Some(inlet) = inlet else { return };
                owner.take(inlet);
            }
            _ = looks.tick() => owner.look_at_kept(),
            () = replication.membership.changed.notified() => owner.look_at_members(),
            () = replication.retain_news.notified() => owner.look_at_store(),
            inlet = inbox.messages.recv(), if has_room => {
                let Some(inlet) = inlet else { return };
                owner.take(inlet);
            }
            () = tokio::time::sleep(Duration::from_millis(pause_ms)), if has_room => owner.handle(Event::Wake),
        }
    }
}

impl Owner {
    /// The replicator's monotonic clock.
    fn now_ms(&self) -> u64 {
        #[cfg(test)]
        if self.replication.is_time_frozen.load(std::sync::atomic::Ordering::Relaxed) {
            return 0;
        }
        self.replication.net.now_ms()
    }

    fn take(&mut self, inlet: Inlet) {
        match inlet {
            Inlet::Event(event) => self.handle(event),
            Inlet::Heard { event, .. } => {
                let is_report = matches!(event, Event::Message { message: Message::Report(_), .. });
                self.handle(event);
                if is_report {
                    self.note_capped();
                }
            }
            Inlet::Asked { from, ask, answer } => {
                let event = self.answers.asked(from, &ask, answer);
                self.handle(event);
            }
            Inlet::Open { part, list, answer } => match self.receivers.get(&part) {
                // Fails if the download was cancelled.
                Some(receiver) => drop(answer.send(Ok(receiver.clone()))),
                None => {
                    self.open(part, list, answer);
                    self.begin_works();
                }
            },
            Inlet::Worked(worked) => self.worked(worked),
            Inlet::Listed { retain, listed } => self.listed(retain, listed),
            Inlet::Status(answer) => {
                // Fails if the caller has timed out.
                let _ = answer.send(self.status());
            }
            Inlet::Said(answer) => _ = answer.send((self.keeper.said(), self.depot.clone())),
            Inlet::Lines(service, answer) => {
                let view = |known: &Arc<Catalog>| BranchView::of(known, self.keeper.spread_to(&known.line()));
                let _ = answer.send(self.keeper.catalogs(&service).map(view).collect());
            }
        }
    }

    pub(super) fn handle(&mut self, event: Event) {
        self.handle_all(VecDeque::from([event]));
    }

    pub(super) fn handle_all(&mut self, mut events: VecDeque<Event>) {
        while let Some(event) = events.pop_front() {
            let actions = self.keeper.handle(self.now_ms(), event, &mut self.random);
            self.act(actions, &mut events);
        }
        let keeper = &self.keeper;
        self.flights.retain(|request, end| {
            let is_awaited = keeper.awaits(*request);
            if !is_awaited {
                end.cancel();
            }
            is_awaited
        });
        self.begin_works();
    }

    /// Executes an action other than a record.
    pub(super) fn act_now(&mut self, action: Action, events: &mut VecDeque<Event>) {
        match action {
            Action::Keep { .. } | Action::Remember { .. } | Action::Forget { .. } => {}
            Action::Send { to, message } => self.send(to, message, events),
            Action::Serve { to, request, part, range } => {
                let pack = self.keeper.pack(&part.pack);
                let is_given = pack
                    .is_some_and(|pack| self.answers.grant(to, request, pack, (&self.depot, part, range)));
                if !is_given {
                    events.push_back(Event::Served { to, request });
                }
            }
            Action::Sync { part } => self.works.push(part, Work::Sync),
            Action::Make { part, from } => self.works.push(part, Work::Make(from)),
            Action::Drop { part } => self.works.push(part, Work::Drop),
            Action::Level { service, id, level } => {
                let of_service = self.lines.iter().filter(|(line, _)| line.service == service);
                let tolerance = of_service.map(|(_, tolerance)| *tolerance).max().unwrap_or(u32::MAX);
                let level = level.map(|level| u32::try_from(level).unwrap_or(u32::MAX));
                self.levels.insert(id, level);
                self.replication.levels.put(service, id, Level { level, tolerance });
            }
            Action::Misbehaved { node, what } => {
                tracing::warn!(peer = %node.short(), what, "a peer sent invalid data");
                self.replication.net.misbehaved(node, What::Improper);
            }
            Action::TooMuch { service, term, what } => {
                tracing::warn!(%service, %term, what, "a limit prevents complete replication");
            }
        }
    }

    fn send(&mut self, to: NodeId, message: Message, events: &mut VecDeque<Event>) {
        match message {
            Message::Ask { request, part, missing, is_stuck } => {
                let Some(pack) = self.keeper.pack(&part.pack) else {
                    return events.push_back(Event::Failed { request });
                };
                if self.replication.transfers.in_flight.has(&part.pack) {
                    // Recovery is already fetching this pack. `Busy` makes the replicator retry later.
                    return events.push_back(wire::denied(to, request, Denial::Busy));
                }
                let receiver = self.receivers.get(&part).cloned();
                let errand = Errand { request, to, pack, part, missing, is_stuck, receiver };
                let end = CancellationToken::new();
                self.flights.insert(request, end.clone());
                let work = download::run(self.replication.clone(), errand);
                self.replication.net.tasks.spawn(async move {
                    end.run_until_cancelled_owned(work).await;
                });
            }
            // The response to `Action::Serve` already carries the grant.
            Message::Grant { .. } => {}
            Message::Refuse { request, why } => self.answers.refuse(to, request, why),
            message => self.replication.post(&to, message),
        }
    }

    fn note_capped(&self) {
        let capped = self.lines.keys().flat_map(|line| self.keeper.capped(line)).collect();
        *self.replication.capped.lock() = capped;
    }

    fn look_at_members(&mut self) {
        let membership = &self.replication.membership;
        let with_liveness = |(node, label)| (node, (label, membership.is_alive(&node)));
        let standing: Standing = members_of(membership).into_iter().map(with_liveness).collect();
        for event in self.roll.changes(standing) {
            self.handle(event);
        }
    }
}
