//! Fetches complete packs from all peers that have them: executes the plan's steps and reports the results to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::wire::{Request, Response};
use sustain_proto::{GroupList, NodeId, PackId, PackRef, Piece, SnapshotId};
use sustain_store::GroupReceiver;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::error::GatherError;
use crate::limits;
use crate::recovery::plan::{Order, OrderId, Plan, PlanLimits, Step, Stuck, Verdict};
use crate::recovery::report::GatherReport;
use crate::transfer::SharedProgress;
use crate::transfer::Transfers;
use crate::transfer::download::{Downloader, Event, Target, Wanted};
use crate::transfer::fan_out::{FanOut, Reply, Scope, Search};

/// Interval between checks for slow peers and for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const PLAN_LIMITS: PlanLimits = PlanLimits {
    orders: limits::ORDERS_PER_PEER,
    pieces: limits::PIECES_AT_ONCE,
    groups: limits::GROUPS_PER_ORDER,
    ranges: sustain_proto::limits::MESSAGE_RANGES_MAX,
    listed_groups: limits::GROUPS_LISTED_AT_ONCE,
    listed_pieces: sustain_proto::limits::MESSAGE_PIECES_MAX,
    tries: limits::PIECE_TRIES_PER_PEER,
};

/// A download of complete packs. Dropping it cancels all transfers.
pub(crate) struct PackDownload {
    id: SnapshotId,
    wanted: BTreeMap<PackId, PackRef>,
    downloader: Downloader,
    events: mpsc::Receiver<Event>,
    plan: Plan,
    tasks: JoinSet<()>,
    orders: BTreeMap<OrderId, (NodeId, AbortHandle)>,
    /// Packs whose lists have arrived and that are not yet opened.
    to_open: Vec<(PackRef, GroupList)>,
    opening: usize,
    receivers: BTreeMap<Piece, Arc<GroupReceiver>>,
    /// Complete packs that wait to be synced.
    complete: Vec<Arc<GroupReceiver>>,
    syncing: usize,
    query: FanOut,
    /// The peers that did not respond. `None` once they have been queried again.
    silent: Option<Vec<NodeId>>,
    answers: usize,
    last_failure: String,
    started: Instant,
}

impl PackDownload {
    pub(crate) fn new(
        transfers: &Arc<Transfers>,
        id: SnapshotId,
        wanted: BTreeMap<PackId, PackRef>,
        progress: SharedProgress,
    ) -> Self {
        let (downloader, events) = Downloader::new(transfers, progress);
        let sizes = wanted.values().map(|pack| (Piece::Pack(pack.id), pack.bytes));
        Self {
            plan: Plan::new(PLAN_LIMITS, sizes),
            query: FanOut::of_all(transfers, Request::HavePacks { ids: wanted.keys().copied().collect() }),
            downloader,
            id,
            wanted,
            events,
            tasks: JoinSet::new(),
            orders: BTreeMap::new(),
            to_open: Vec::new(),
            opening: 0,
            receivers: BTreeMap::new(),
            complete: Vec::new(),
            syncing: 0,
            silent: Some(Vec::new()),
            answers: 0,
            last_failure: String::new(),
            started: Instant::now(),
        }
    }

    pub(crate) async fn run(
        mut self,
        search: &mut Search,
        report: &mut GatherReport,
    ) -> Result<(), GatherError> {
        let outcome = self.fetch(search.scope, report).await;
        search.close(&self.query);
        report.liars.extend(self.plan.liars());
        outcome
    }

    async fn fetch(&mut self, scope: Scope, report: &mut GatherReport) -> Result<(), GatherError> {
        let id = self.id;
        self.downloader.progress.total(self.wanted.values().map(|pack| pack.bytes).sum());
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        loop {
            if self.downloader.progress.cancelled() || self.downloader.transfers.net.tasks.stopping() {
                return Err(GatherError::Cancelled { id });
            }
            while let Some(step) = self.plan.next(self.now_ms()) {
                self.take(step);
            }
            self.open();
            match self.plan.verdict() {
                Verdict::Finished => return Ok(()),
                Verdict::Stuck(stuck) if !self.query.awaits(scope) && !self.ask_again(scope) => {
                    return Err(self.failure(stuck));
                }
                Verdict::InProgress | Verdict::Stuck(_) => {}
            }
            tokio::select! {
                _ = poll.tick() => while self.tasks.try_join_next().is_some() {},
                Some(reply) = self.query.next(Scope::All) => self.handle(reply),
                event = self.events.recv() => match event {
                    Some(event) => self.handle_event(event, report)?,
                    None => return Err(GatherError::Cancelled { id }),
                },
            }
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Handles a peer's response to the pack query, or its failure.
    fn handle(&mut self, (peer, answer): Reply) {
        if let Ok(Response::Having { packs }) = answer {
            self.answers += 1;
            self.plan.holds(peer, packs.into_iter().map(Piece::Pack));
        } else if let Some(silent) = &mut self.silent {
            silent.push(peer);
        }
    }

    /// Queries the silent peers once more: one that was briefly busy may have what the failed peers had. Returns true
    /// if there are any.
    fn ask_again(&mut self, scope: Scope) -> bool {
        self.query.again(self.silent.take().unwrap_or_default());
        self.query.awaits(scope)
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Open(piece) => {
                let list = self.bytes_of(piece).and_then(|bytes| GroupList::single(*piece.root(), bytes));
                list.into_iter().for_each(|list| self.note_list(piece, list));
            }
            Step::Cancel(id) => {
                if let Some((_, task)) = self.orders.remove(&id) {
                    task.abort();
                }
            }
            Step::Ask(id, peer, order) => {
                let downloader = self.downloader.clone();
                let task = match order {
                    Order::Lists(pieces) => {
                        let size = |piece: Piece| self.bytes_of(piece).map(|bytes| (piece, bytes));
                        let pieces = pieces.into_iter().filter_map(size).collect();
                        self.tasks.spawn(downloader.lists(id, peer, pieces))
                    }
                    Order::Groups(runs) => {
                        let wanted = runs.into_iter().filter_map(|run| {
                            let receiver = self.receivers.get(&run.piece)?.clone();
                            let target = Target::Pack(receiver);
                            Some(Wanted { piece: run.piece, target, groups: run.groups })
                        });
                        let wanted = wanted.collect();
                        self.tasks.spawn(downloader.groups(id, peer, wanted))
                    }
                };
                self.orders.insert(id, (peer, task));
            }
        }
    }

    fn bytes_of(&self, piece: Piece) -> Option<u64> {
        pack_of(piece).and_then(|id| self.wanted.get(&id)).map(|pack| pack.bytes)
    }

    fn note_list(&mut self, piece: Piece, list: GroupList) {
        if let Some(pack) = pack_of(piece).and_then(|id| self.wanted.get(&id)) {
            self.to_open.push((*pack, list));
        }
    }

    /// Opens the packs whose lists have arrived. They are opened in batches, which leads to fewer orders.
    fn open(&mut self) {
        if self.to_open.is_empty() || self.opening == limits::OPENED_AT_ONCE {
            return;
        }
        self.opening += 1;
        let pieces = std::mem::take(&mut self.to_open);
        let downloader = self.downloader.clone();
        drop(self.downloader.transfers.net.tasks.blocking(move || {
            let store = &downloader.transfers.store;
            // Some packs may have arrived by other means since the download started.
            let (mut receivers, mut here) = (Vec::new(), Vec::new());
            let opened = pieces.into_iter().try_for_each(|(pack, list)| {
                match store.receive_groups(pack, list)? {
                    Some(receiver) => receivers.push(receiver),
                    None => here.push(pack),
                }
                Ok(())
            });
            let event = match opened {
                Ok(()) => Event::Opened { receivers, here },
                Err(error) => Event::store_failure(error),
            };
            let _ = downloader.events.blocking_send(event);
        }));
    }

    fn handle_event(&mut self, event: Event, report: &mut GatherReport) -> Result<(), GatherError> {
        match event {
            Event::Listed(id, piece, list) => {
                if self.plan.listed(id, piece, self.now_ms()) {
                    self.note_list(piece, list);
                }
            }
            Event::Opened { receivers, here } => {
                self.opening -= 1;
                for pack in here {
                    report.bytes_resumed += pack.bytes;
                    self.downloader.progress.advance(pack.bytes);
                    self.plan.opened(Piece::Pack(pack.id), Vec::new());
                    self.plan.kept(Piece::Pack(pack.id));
                }
                receivers.into_iter().for_each(|receiver| self.opened(receiver, report));
            }
            Event::Received(id, groups) => self.received(id, &groups, report),
            Event::Absent(id, peer, piece) => {
                let peer = peer.short();
                tracing::debug!(%peer, ?piece, "a peer lacks a piece that it advertised, or its copy is damaged");
                self.plan.absent(id, piece);
            }
            Event::Invalid(peer, piece, what) => {
                let reason = what.description();
                let node = peer.short();
                tracing::warn!(node, ?piece, reason, "a peer sent invalid data");
                self.downloader.transfers.net.misbehaved(peer, what);
                self.plan.lied(peer, piece);
            }
            Event::Ended(id, failure) => {
                if let (Some((peer, _)), Some(reason)) = (self.orders.remove(&id), failure) {
                    tracing::debug!(peer = %peer.short(), reason, "transfer failed");
                    report.transfers_broken += 1;
                    self.last_failure = reason;
                }
                self.plan.ended(id, self.now_ms());
            }
            Event::Stored(pieces) => {
                self.syncing -= 1;
                report.packs_fetched += pieces.len();
                pieces.into_iter().for_each(|piece| self.plan.kept(piece));
                self.sync_complete();
            }
            Event::Store(kind, source) => {
                return Err(GatherError::Store { id: self.id, action: "store a pack", source, kind });
            }
        }
        Ok(())
    }

    fn opened(&mut self, receiver: Arc<GroupReceiver>, report: &mut GatherReport) {
        let piece = Piece::Pack(receiver.pack().id);
        let here = receiver.here();
        let groups = here.iter().enumerate().filter(|(_, here)| **here);
        let resumed = groups.map(|(group, _)| receiver.group_bytes(group) as u64).sum();
        report.bytes_resumed += resumed;
        self.downloader.progress.advance(resumed);
        self.receivers.insert(piece, receiver);
        if self.plan.opened(piece, here) {
            self.complete(piece);
        }
    }

    fn received(&mut self, id: OrderId, groups: &[u64], report: &mut GatherReport) {
        let bytes: u64 = groups.iter().sum();
        report.bytes_fetched += bytes;
        let Some((peer, _)) = self.orders.get(&id) else { return };
        *report.peers.entry(*peer).or_insert(0) += bytes;
        let before = self.plan.received_bytes();
        for group in groups {
            if let Some(piece) = self.plan.received(id, *group, self.now_ms()) {
                self.complete(piece);
            }
        }
        // An earlier gather may have written some of the data in the meantime. Progress counts what this one waited
        // for.
        self.downloader.progress.advance(self.plan.received_bytes() - before);
    }

    /// Queues a complete piece for syncing.
    fn complete(&mut self, piece: Piece) {
        self.complete.extend(self.receivers.remove(&piece));
        self.sync_complete();
    }

    /// Syncs all complete packs in one batch, which is cheaper per pack.
    fn sync_complete(&mut self) {
        if self.complete.is_empty() || self.syncing == limits::KEPT_AT_ONCE {
            return;
        }
        self.syncing += 1;
        let complete = std::mem::take(&mut self.complete);
        let downloader = self.downloader.clone();
        drop(self.downloader.transfers.net.tasks.blocking(move || {
            let event = match downloader.transfers.store.keep_received(&complete) {
                Ok(()) => {
                    Event::Stored(complete.iter().map(|receiver| Piece::Pack(receiver.pack().id)).collect())
                }
                Err(error) => Event::store_failure(error),
            };
            let _ = downloader.events.blocking_send(event);
        }));
    }

    /// The error for a plan that has no sources left.
    fn failure(&mut self, stuck: Stuck) -> GatherError {
        let (id, asked) = (self.id, self.answers);
        let packs = |pieces: Vec<Piece>| -> Vec<PackId> { pieces.into_iter().filter_map(pack_of).collect() };
        if asked == 0 {
            GatherError::NoPeers { id }
        } else if !stuck.missing.is_empty() {
            GatherError::Missing { id, missing: packs(stuck.missing), asked }
        } else if !stuck.unreachable.is_empty() {
            let reason = std::mem::take(&mut self.last_failure);
            GatherError::Unreachable { id, missing: packs(stuck.unreachable), reason }
        } else {
            GatherError::Damaged { id, damaged: packs(stuck.damaged) }
        }
    }
}

fn pack_of(piece: Piece) -> Option<PackId> {
    match piece {
        Piece::Pack(id) => Some(id),
        Piece::Fragment(_) => None,
    }
}
