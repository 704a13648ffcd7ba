//! Scrubs a node's store in the background, and repairs damaged packs from peers or from the archive.
//!
//! ```text
//! scrub: compares every pack with its id, slowly ──damaged──▶ quarantine ──┐
//! a restore, a guest's disk, `snapctl verify` ─────damaged──▶ quarantine ──┴─▶ repair: fetch again
//! ```
//! A scrub runs on a thread of the lowest priority, and holds no lock for longer than it takes to open a file.

mod losses;
mod reinstated;
mod status;
mod timing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sustain_proto::human::counted;
use sustain_proto::{PackId, ServiceName};
use sustain_store::{BadPack, Depth, Pace, Progress, Store, VerifyError, VerifyOptions};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::repair::{RepairError, Repairer};
use crate::clock::{self, Monotonic};
use crate::config::ScrubConfig;
use crate::events::{EventLog, Happening};
use crate::failure::Failure;
use crate::limits;

pub use losses::LostData;
use losses::Survey;
pub(crate) use losses::pins_of_losses;
use reinstated::Reinstated;
pub use status::ScrubStatus;
pub(crate) use status::ScrubWatch;
use sustain_base::error_chain;
use timing::{Passes, Retries, rate, wait_ms};

/// Where a pack may still be if no peer supplies it.
pub(crate) trait PackSource: Send + Sync {
    /// Puts a pack into this node's store. Blocks.
    fn fetch(&self, service: &ServiceName, pack: PackId) -> Result<(), Failure>;
}

/// The resources of the scrub and repair tasks.
#[derive(Clone)]
pub(crate) struct Scrubber {
    pub(crate) store: Store,
    pub(crate) repairer: Repairer,
    pub(crate) archive: Arc<dyn PackSource>,
    pub(crate) config: ScrubConfig,
    pub(crate) events: Arc<EventLog>,
    pub(crate) watch: Arc<ScrubWatch>,
    pub(crate) cancel: CancellationToken,
}

/// Starts the tasks. They end when the token is cancelled.
pub(crate) fn start(scrubber: Scrubber, tasks: &TaskTracker) {
    let repairing = scrubber.clone();
    tasks.spawn(async move { repairing.repair().await });
    let surveying = scrubber.clone();
    tasks.spawn(async move { surveying.follow_losses().await });
    if scrubber.config.enabled {
        tasks.spawn(async move { scrubber.passes().await });
    }
}

/// Reports a pass's progress, and cancels it at shutdown.
struct PassProgress(Scrubber);

impl Progress for PassProgress {
    fn total(&self, bytes: u64) {
        self.0.watch.bytes_total.store(bytes, Ordering::Relaxed);
        self.0.watch.bytes_done.store(0, Ordering::Relaxed);
    }

    fn advance(&self, bytes: u64) {
        self.0.watch.bytes_done.fetch_add(bytes, Ordering::Relaxed);
    }

    fn cancelled(&self) -> bool {
        self.0.cancel.is_cancelled()
    }
}

impl Scrubber {
    /// Runs passes until cancelled.
    async fn passes(self) {
        loop {
            let wait = self.blocking(|scrubber| scrubber.wait()).await;
            // The wait is recomputed periodically, because the store grows and the wall clock may be set.
            if self.sleep(wait.min(limits::SCRUB_WAIT_MAX)).await {
                return;
            }
            if wait > limits::SCRUB_WAIT_MAX {
                continue;
            }
            let done = self.blocking(|scrubber| scrubber.pass()).await;
            if !done && self.sleep(limits::SCRUB_WAIT_MAX).await {
                return;
            }
        }
    }

    /// Returns whether the node is stopping.
    async fn sleep(&self, wait: Duration) -> bool {
        tokio::time::timeout(wait, self.cancel.cancelled()).await.is_ok()
    }

    async fn blocking<T: Send + Default + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let scrubber = self.clone();
        tokio::task::spawn_blocking(move || work(&scrubber)).await.unwrap_or_default()
    }

    fn wait(&self) -> Duration {
        let scrubbed = self.store.scrubbed();
        let passes = Passes { began_ms: scrubbed.began_ms, full_ms: scrubbed.full_ms };
        let pace = (self.config.every.as_millis(), self.config.rate.get());
        Duration::from_millis(wait_ms(passes, self.store.packs_bytes(), pace, clock::wall_ms()))
    }

    /// Runs one pass, or resumes an interrupted one. Returns whether it completed and was recorded.
    fn pass(&self) -> bool {
        let rate = rate(self.store.packs_bytes(), self.config.every.as_millis(), self.config.rate.get());
        let options = VerifyOptions {
            depth: Depth::Packs,
            seed: rand::random(),
            rate_bytes: Some(rate),
            resume: true,
            set_aside: true,
            pace: Pace::Behind,
            ..VerifyOptions::default()
        };
        let began_ms = clock::wall_ms();
        let outcome = self.store.verify_with(&options, &PassProgress(self.clone()));
        // On a full or read-only disk the record stays as it was, so the next pass would be due at once.
        let scrubbed = self.store.scrubbed();
        let is_recorded = scrubbed.began_ms.is_none() && scrubbed.full_ms >= Some(began_ms);
        match outcome {
            Ok(report) => {
                let bad = report.set_aside.len();
                tracing::info!(packs = report.packs, bytes = report.bytes, bad, "the store was scrubbed");
                is_recorded
            }
            Err(VerifyError::Cancelled) => false,
            Err(error) => {
                let what = format!("cannot scrub the store: {}", error_chain(&error));
                self.events.add(Happening::Problem { service: None, what });
                false
            }
        }
    }

    /// Repairs damaged packs, whichever reader found them.
    async fn repair(self) {
        let (mut retries, clock) = (Retries::default(), Monotonic::start());
        let mut reachable = 0;
        let mut reinstated = Reinstated::default();
        while !self.sleep(limits::SCRUB_MEND_LOOK).await {
            // A peer that returns may have a good copy, which it keeps only until it has caught up.
            let count = self.repairer.cluster.peers().iter().filter(|peer| peer.reachable).count();
            if count > std::mem::replace(&mut reachable, count) {
                retries.hasten();
            }
            let bad = self.blocking(|scrubber| scrubber.store.bad_packs()).await;
            let ids: Vec<PackId> = bad.iter().map(|bad| bad.id).collect();
            self.watch.unrepaired.lock().retain(|pack| ids.contains(pack));
            let due: BTreeSet<PackId> = retries.due(&ids, clock.now_ms()).into_iter().collect();
            for pack in bad.into_iter().filter(|pack| due.contains(&pack.id)) {
                let id = pack.id;
                let outcome = self.blocking(|scrubber| scrubber.repair_pack(pack)).await;
                if let Some(what) = outcome
                    && retries.failed(id, clock.now_ms())
                {
                    self.events.add(what);
                }
            }
            reinstated = self
                .blocking(|scrubber| {
                    reinstated.update(&scrubber.store, &scrubber.watch);
                    reinstated
                })
                .await;
        }
    }

    /// Keeps the status of lost data current.
    async fn follow_losses(self) {
        let mut surveys = BTreeMap::new();
        while !self.sleep(limits::SCRUB_LOSS_LOOK).await {
            surveys = self.blocking(|scrubber| scrubber.survey(surveys)).await;
        }
    }

    fn survey(&self, mut earlier: BTreeMap<ServiceName, Survey>) -> BTreeMap<ServiceName, Survey> {
        let mut surveys = BTreeMap::new();
        let mut lost = Vec::new();
        for service in self.store.services().unwrap_or_default() {
            let mut survey = earlier.remove(&service).unwrap_or_default();
            match survey.renew(&self.store, &service) {
                Ok(found) => lost.extend(found),
                Err(failure) => {
                    tracing::debug!(%service, error = failure.error, "cannot look for lost data");
                    lost.extend(self.watch.lost.lock().iter().find(|lost| lost.service == service).cloned());
                }
            }
            surveys.insert(service, survey);
        }
        *self.watch.lost.lock() = lost;
        surveys
    }

    /// Tries to repair a pack. Returns the problem to report if the repair failed.
    fn repair_pack(&self, pack: BadPack) -> Option<Happening> {
        let service = pack.services.first().cloned();
        let snapshot = *pack.snapshots.iter().find(|id| self.store.manifest(**id).is_ok())?;
        // The repair of one pack fetches all that its snapshot lacks.
        let is_bad = || !self.store.has_pack(&pack.id) && self.store.is_listed(&pack.id);
        let outcome = if is_bad() { self.repairer.pack(snapshot, pack.id) } else { Ok(()) };
        let mut of_archive = String::new();
        for service in pack.services.iter().take_while(|_| is_bad()) {
            if let Err(failure) = self.archive.fetch(service, pack.id) {
                of_archive = format!("; no archive does either: {}", failure.error);
            }
        }
        if !is_bad() {
            self.watch.mended.fetch_add(1, Ordering::Relaxed);
            self.events.add(Happening::Mended { service, pack: pack.id, reason: pack.reason });
            return None;
        }
        // A slow peer may still supply it.
        if !matches!(outcome, Err(RepairError::Timeout)) {
            self.watch.unrepaired.lock().insert(pack.id);
        }
        let cause = outcome
            .err()
            .map_or_else(|| "the replacement was damaged".to_owned(), |error| error_chain(&error));
        let snapshots = counted(pack.snapshots.len() as u64, "snapshot needs", "snapshots need");
        let (short, reason) = (pack.id.short(), pack.reason);
        let what = format!(
            "pack {short} is damaged ({reason}), {snapshots} it, and no peer supplies it: {cause}{of_archive}"
        );
        Some(Happening::Problem { service, what })
    }
}
