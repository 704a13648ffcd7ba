//! Rebuilds packs that no peer has complete, from whichever `needed` fragments arrive soonest.
//!
//! ```text
//! locate fragments ─▶ fragment manifests ─▶ fragments, from distinct peers ─▶ packs, verified by id
//!                                              └ slow, gone or corrupt: fetch another fragment
//! ```
//! Each group is verified against its fragment's id, and each extent is decoded as soon as enough of it has arrived.
//! Received data is kept, so a later attempt resumes from it.

pub(crate) mod lanes;
mod round;
pub(crate) mod schedule;
mod survey;
pub(crate) mod work;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::{PackId, PackRef, SnapshotId};
use sustain_store::{FragmentError, Fragments, PackBuilder};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::error::GatherError;
use crate::limits;
use crate::recovery::report::GatherReport;
use crate::recovery::store_job::blocking;
use crate::transfer::SharedProgress;
use crate::transfer::Transfers;
use crate::transfer::fan_out::Search;
use round::{Job, Outcomes, PartialPack, RebuildEvent, Round};
use schedule::{Order, Schedule, Short};
use survey::{SheetCheck, Source, Survey};
use sustain_base::error_chain;
use work::Work;

/// Interval between checks for slow peers and for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(schedule::LOOK_MS);

struct Rebuild<'a> {
    transfers: Arc<Transfers>,
    id: SnapshotId,
    fragments: Fragments,
    progress: SharedProgress,
    report: &'a mut GatherReport,
    survey: Survey,
    schedule: Schedule,
    waiting: VecDeque<(PackRef, Source)>,
    partials: BTreeMap<PackId, Arc<PartialPack>>,
    /// Packs with enough fragments that wait to be finished in a batch, and the number of batches in progress.
    complete: Vec<Arc<PartialPack>>,
    finishing: usize,
    rounds: BTreeMap<u64, AbortHandle>,
    /// Packs whose fragment manifest produced the wrong pack.
    false_manifests: Vec<(PackRef, SheetCheck)>,
    sender: mpsc::Sender<RebuildEvent>,
    inbox: mpsc::Receiver<RebuildEvent>,
    tasks: JoinSet<()>,
    started: Instant,
}

/// Rebuilds packs from the fragments that peers have reported once the search's scope has responded.
pub(crate) async fn rebuild(
    transfers: &Arc<Transfers>,
    search: &mut Search,
    id: SnapshotId,
    packs: BTreeMap<PackId, PackRef>,
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let store = transfers.store.clone();
    let fragments = blocking(transfers, id, "open the fragments", move || {
        store.fragments().map_err(|error| (error.kind().into(), error.into()))
    });
    let fragments = fragments.await?;
    let survey = Survey::take(transfers, search, &packs).await;
    let (sender, inbox) = mpsc::channel(limits::GATHER_EVENTS_MAX);
    let mut rebuild = Rebuild {
        transfers: transfers.clone(),
        id,
        fragments,
        progress,
        report,
        survey,
        schedule: Schedule::default(),
        waiting: VecDeque::new(),
        partials: BTreeMap::new(),
        complete: Vec::new(),
        finishing: 0,
        rounds: BTreeMap::new(),
        false_manifests: Vec::new(),
        sender,
        inbox,
        tasks: JoinSet::new(),
        started: Instant::now(),
    };
    let outcome = rebuild.all(packs).await;
    let liars = rebuild.schedule.lanes.liars();
    rebuild.drain().await;
    report.liars.extend(liars);
    outcome
}

impl Rebuild<'_> {
    async fn all(&mut self, mut left: BTreeMap<PackId, PackRef>) -> Result<(), GatherError> {
        let mut tried: BTreeMap<PackId, BTreeSet<SheetCheck>> = BTreeMap::new();
        while !left.is_empty() {
            let sources = self.survey.sheets(&self.transfers, &left, &tried).await;
            if let Some(pack) = left.keys().find(|pack| !sources.contains_key(pack)) {
                return Err(self.too_few(*pack, self.survey.found(pack), None));
            }
            self.waiting = sources.into_iter().filter_map(|(pack, s)| Some((*left.get(&pack)?, s))).collect();
            self.run().await?;
            // Retry with other fragment manifests, if there are any.
            left.clear();
            for (pack, check) in std::mem::take(&mut self.false_manifests) {
                tried.entry(pack.id).or_default().insert(check);
                left.insert(pack.id, pack);
            }
        }
        Ok(())
    }

    /// Waits for writers of unfinished packs. A fragment has one receiver at a time, so the next attempt would
    /// otherwise consider it unavailable.
    async fn drain(mut self) {
        self.inbox.close();
        self.tasks.shutdown().await;
        self.complete.clear();
        let is_in_use = |partial: &Arc<PartialPack>| {
            Arc::strong_count(partial) > 1 || Arc::strong_count(&partial.builder) > 1
        };
        while self.partials.values().any(is_in_use) && !self.transfers.net.tasks.stopping() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn too_few(&self, pack: PackId, found: usize, needed: Option<usize>) -> GatherError {
        GatherError::TooFew { id: self.id, pack, found, needed, asked: self.survey.answered.len() }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    async fn run(&mut self) -> Result<(), GatherError> {
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        loop {
            if self.progress.cancelled() || self.transfers.net.tasks.stopping() {
                return Err(GatherError::Cancelled { id: self.id });
            }
            self.begin().await?;
            self.place()?;
            if self.partials.is_empty() && self.waiting.is_empty() {
                return Ok(());
            }
            tokio::select! {
                _ = poll.tick() => {
                    while self.tasks.try_join_next().is_some() {}
                    self.schedule.doubt(self.now_ms());
                }
                event = self.inbox.recv() => match event {
                    Some(event) => self.handle(event)?,
                    None => return Err(GatherError::Cancelled { id: self.id }),
                },
            }
        }
    }

    /// Starts as many packs as the limits allow.
    async fn begin(&mut self) -> Result<(), GatherError> {
        if !self.schedule.wants_packs() {
            return Ok(());
        }
        while let Some((pack, source)) = self.waiting.front() {
            if !self.schedule.has_room(*pack, source.sheet.cut) {
                return Ok(());
            }
            let Some((pack, source)) = self.waiting.pop_front() else { return Ok(()) };
            let (fragments, sheet) = (self.fragments.clone(), source.sheet.clone());
            let opened = self.transfers.net.tasks.blocking(move || {
                let held = fragments.of_pack(&sheet.service, &sheet.pack.id).into_iter();
                let ours = held.filter(|held| held.cut == sheet.cut && held.sheet_check == source.check);
                let done: BTreeSet<u8> = ours.filter_map(|held| held.index).collect();
                fragments.build_pack(&sheet).map(|builder| (builder, done, sheet))
            });
            let (builder, done, sheet) = match opened.await {
                Ok(Ok(opened)) => opened,
                Ok(Err(error)) => return Err(self.store_failure(error)),
                Err(_) => return Err(GatherError::Cancelled { id: self.id }),
            };
            self.schedule.works.insert(pack.id, Work::new(pack, sheet.cut, source.holders, done));
            let partial = PartialPack { sheet, check: source.check, builder: Arc::new(builder) };
            self.partials.insert(pack.id, Arc::new(partial));
            self.finish_if_ready(pack.id);
        }
        Ok(())
    }

    fn store_failure(&self, error: FragmentError) -> GatherError {
        let kind = error.kind().into();
        GatherError::Store { id: self.id, action: "rebuild a pack", source: Box::new(error), kind }
    }

    /// Requests the missing fragments.
    fn place(&mut self) -> Result<(), GatherError> {
        let orders = self.schedule.place(self.now_ms());
        let orders =
            orders.map_err(|Short { pack, found, needed }| self.too_few(pack, found, Some(needed)))?;
        for Order { round: number, peer, fragments } in orders {
            let job = |(pack, index)| Some(Job { partial: self.partials.get(&pack)?.clone(), index });
            let jobs = fragments.into_iter().filter_map(job).collect();
            let (transfers, progress, sender) =
                (self.transfers.clone(), self.progress.clone(), self.sender.clone());
            let round = Round { transfers, progress, number, peer, sender };
            self.rounds.insert(number, self.tasks.spawn(round.run(jobs)));
        }
        Ok(())
    }

    fn handle(&mut self, event: RebuildEvent) -> Result<(), GatherError> {
        let now_ms = self.now_ms();
        match event {
            RebuildEvent::Received { round, bytes } => {
                self.report.bytes_fetched += bytes;
                if let Some(peer) = self.schedule.received(round, bytes, now_ms) {
                    *self.report.peers.entry(peer).or_insert(0) += bytes;
                }
            }
            RebuildEvent::Done { round, pack, index, resumed } => {
                self.report.bytes_resumed += resumed;
                self.schedule.done(round, (pack, index), resumed, now_ms);
                self.finish_if_ready(pack);
            }
            RebuildEvent::Unfit { round, pack, index, lied } => {
                self.schedule.unfit(round, (pack, index), lied)
            }
            RebuildEvent::Ended { round, failure } => {
                self.rounds.remove(&round);
                if let (Some(peer), Some(reason)) = (self.schedule.ended(round, now_ms), failure) {
                    tracing::debug!(peer = %peer.short(), reason, "transfer failed");
                    self.report.transfers_broken += 1;
                    self.schedule.lanes.failed(peer);
                }
            }
            RebuildEvent::Made(outcomes) => return self.on_built(outcomes),
            RebuildEvent::Store(kind, source) => {
                return Err(GatherError::Store { id: self.id, action: "store a fragment", source, kind });
            }
        }
        Ok(())
    }

    fn finish_if_ready(&mut self, pack: PackId) {
        let Some(work) = self.schedule.works.get_mut(&pack) else { return };
        if work.is_finishing || !work.is_enough() {
            return;
        }
        work.is_finishing = true;
        self.complete.extend(self.partials.get(&pack).cloned());
        self.finish_next();
    }

    /// Finishes the ready packs in one batch. Packs that become ready in the meantime form the next batch.
    fn finish_next(&mut self) {
        if self.finishing >= limits::KEPT_AT_ONCE || self.complete.is_empty() {
            return;
        }
        self.finishing += 1;
        let (complete, sender) = (std::mem::take(&mut self.complete), self.sender.clone());
        drop(self.transfers.net.tasks.blocking(move || {
            let builders: Vec<&PackBuilder> = complete.iter().map(|partial| &*partial.builder).collect();
            let outcomes = PackBuilder::finish_all(&builders);
            let packs = complete.iter().map(|partial| partial.sheet.pack.id);
            let _ = sender
                .blocking_send(RebuildEvent::Made(outcomes.map(|outcomes| packs.zip(outcomes).collect())));
        }));
    }

    fn on_built(&mut self, outcomes: Outcomes) -> Result<(), GatherError> {
        self.finishing -= 1;
        for (pack, outcome) in outcomes.map_err(|error| self.store_failure(error))? {
            self.on_pack_built(pack, outcome)?;
        }
        self.finish_next();
        for round in self.schedule.abandon_unneeded(self.now_ms()) {
            self.rounds.remove(&round).into_iter().for_each(|task| task.abort());
        }
        Ok(())
    }

    fn on_pack_built(
        &mut self,
        pack: PackId,
        outcome: Result<PackRef, FragmentError>,
    ) -> Result<(), GatherError> {
        match outcome {
            Ok(_) => {
                let Some(work) = self.schedule.works.remove(&pack) else { return Ok(()) };
                self.partials.remove(&pack);
                self.report.packs_fetched += 1;
                self.report.packs_rebuilt += 1;
                self.progress.advance(work.pack_bytes);
            }
            // A locally stored fragment could not be read. Fetch one more.
            Err(FragmentError::Incomplete { .. }) => {
                let Some(work) = self.schedule.works.get_mut(&pack) else { return Ok(()) };
                work.is_finishing = false;
                work.needed += 1;
            }
            Err(error) if error.kind() == sustain_store::ErrorKind::Corrupt => {
                let Some(work) = self.schedule.works.remove(&pack) else { return Ok(()) };
                let error = error_chain(&error);
                tracing::warn!(%pack, error, "a fragment manifest produced the wrong pack");
                for peer in work.holders.values().flatten() {
                    self.schedule.lanes.lied(*peer);
                }
                self.false_manifests
                    .extend(self.partials.remove(&pack).map(|partial| (partial.sheet.pack, partial.check)));
            }
            Err(error) => return Err(self.store_failure(error)),
        }
        Ok(())
    }
}
