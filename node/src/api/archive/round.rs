//! One pass over this node's services and pushed files, on a blocking thread.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use sustain_archive::internal::{
    ArchiveError, Bucket, LEASE, Options, SeriesName, Summary, Upload, Uploaded, all_series, read_summary,
    write_summary,
};
use sustain_proto::{Held, ServiceName};
use sustain_store::SnapshotInfo;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::schedule::{Record, Turn};
use super::settings::ArchiveSettings;
use super::{ArchiveCall, ArchiveOutcome, Sending};
use crate::api::admin::AdminState;
use crate::definitions::State;
use crate::definitions::stored::export_definitions;
use crate::failure::Failure;
use crate::logic::Role;
use crate::{clock, exit, limits};

pub(super) struct Round<'a> {
    pub(super) state: &'a AdminState,
    pub(super) settings: ArchiveSettings,
    pub(super) options: Options,
    /// The operator's call, if the schedule has not caused this round.
    pub(super) call: Option<ArchiveCall>,
    pub(super) runtime: Handle,
}

/// What this node could upload of a service.
struct Candidates {
    /// The complete snapshots of the running branch, oldest first. A service without a primary has none.
    branch: Vec<SnapshotInfo>,
    is_primary: bool,
    /// Whether the service has no newer snapshot, and none is overdue.
    is_current: bool,
}

/// Whether a failure passes by itself: the service or the archive is busy, or a rebase has just dropped the snapshot.
const fn is_passing(failure: &Failure) -> bool {
    matches!(failure.exit_code, exit::BUSY | exit::NOT_FOUND)
}

impl Round<'_> {
    pub(super) fn run(&self) -> Result<ArchiveOutcome, Failure> {
        let services = self.services()?;
        self.state.archiver.shared.lock().records.retain(|service, _| services.contains(service));
        for service in &services {
            self.record(service, |_| ());
        }
        let bucket = Bucket::open(&self.settings.location, self.options.clone()).map_err(Failure::from);
        if let Err(failure) = &bucket {
            for service in &services {
                self.record_failure(service, failure);
            }
        }
        let bucket = bucket?;
        let mut outcome = ArchiveOutcome::default();
        for service in services {
            match self.upload_patiently(&bucket, &service) {
                Ok(uploaded) => {
                    self.record(&service, |record| record.failing = None);
                    outcome.uploaded.extend(uploaded);
                }
                Err(failure) => {
                    if !is_passing(&failure) {
                        self.record_failure(&service, &failure);
                    }
                    outcome.failed.insert(service, failure);
                }
            }
        }
        if let Err(failure) = self.mark_deleted(&bucket) {
            if !self.options.cancel.is_cancelled() {
                tracing::warn!("cannot mark deleted services in the archive: {}", failure.error);
            }
        }
        Ok(outcome)
    }

    /// The active services and the pushed files of which this node has the keys.
    fn services(&self) -> Result<BTreeSet<ServiceName>, Failure> {
        let AdminState { store, definitions, .. } = self.state;
        let mut all = BTreeSet::from_iter(store.services().map_err(ArchiveError::from)?);
        all.extend(self.state.services().iter().map(|handle| handle.name().clone()));
        all.retain(|name| definitions.get(name).is_none_or(|it| it.state == State::Active));
        all.retain(|name| store.lacks_key(name).is_none());
        Ok(all)
    }

    fn record<T>(&self, service: &ServiceName, access: impl FnOnce(&mut Record) -> T) -> T {
        let mut shared = self.state.archiver.shared.lock();
        access(shared.records.entry(service.clone()).or_insert_with(|| Record::new(clock::wall_ms())))
    }

    fn record_failure(&self, service: &ServiceName, failure: &Failure) {
        if !self.options.cancel.is_cancelled() {
            tracing::warn!(%service, "cannot archive: {}", failure.error);
            self.record(service, |record| record.fail(clock::wall_ms(), failure.error.clone()));
        }
    }

    /// An operator's call waits for an election, or for the lease of a dead node to lapse.
    fn upload_patiently(&self, bucket: &Bucket, service: &ServiceName) -> Result<Option<Uploaded>, Failure> {
        let began = Instant::now();
        loop {
            let may_wait =
                self.call.is_some() && began.elapsed() <= LEASE && !self.options.cancel.is_cancelled();
            match self.upload_if_due(bucket, service) {
                Err(failure) if may_wait && is_passing(&failure) => {
                    std::thread::sleep(limits::ARCHIVE_BUSY_PAUSE)
                }
                outcome => return outcome,
            }
        }
    }

    fn upload_if_due(&self, bucket: &Bucket, service: &ServiceName) -> Result<Option<Uploaded>, Failure> {
        let series = self.series(service)?;
        let summary = read_summary(bucket, &series)?;
        self.record(service, |record| record.current_ms = summary.map(|summary| summary.current_ms));
        self.record(service, |record| record.latest = summary.map(|summary| summary.latest));
        let candidates = self.candidates(service);
        let turn = Turn {
            node: self.state.cluster.node_id(),
            is_primary: candidates.is_primary,
            has_failed: self.record(service, |record| record.failing.is_some()),
            every_ms: self.settings.every.as_millis(),
        };
        let began_ms = clock::wall_ms();
        if self.call.is_none() && !turn.is_due(summary.as_ref(), began_ms) {
            return Ok(None);
        }
        let newest = candidates.branch.last().ok_or_else(|| not_ready(service))?;
        let current_ms = if candidates.is_current { began_ms } else { newest.time_ms.min(began_ms) };
        // A node that lags must not replace a newer snapshot.
        if !candidates.is_current
            && summary.is_some_and(|it| (current_ms..=began_ms).contains(&it.current_ms))
        {
            return Err(not_ready(service));
        }
        let summary = Summary { latest: newest.id, node: turn.node, began_ms, current_ms, is_deleted: false };
        self.upload(bucket, &series, summary, &candidates.branch).map(Some)
    }

    fn upload(
        &self,
        bucket: &Bucket,
        series: &SeriesName,
        summary: Summary,
        branch: &[SnapshotInfo],
    ) -> Result<Uploaded, Failure> {
        let AdminState { store, archiver, .. } = self.state;
        let service = &series.service;
        let upload = Upload {
            store,
            series,
            summary,
            branch,
            definitions: &export_definitions(store.path(), service)?,
            retention: self.settings.retention(),
            backfill_max: Duration::from_millis(self.settings.every.as_millis() / 4),
            damaged: self.call.as_ref().map_or(&[], |call| &call.damaged),
            progress: &|bytes_done, bytes_total| {
                archiver.shared.lock().sending =
                    Some(Sending { service: service.clone(), bytes_done, bytes_total });
            },
        };
        let outcome = upload.run(bucket);
        archiver.shared.lock().sending = None;
        let uploaded = outcome?;
        self.record(service, |record| record.current_ms = Some(summary.current_ms));
        tracing::info!(%service, snapshot = %uploaded.latest.short(), bytes = uploaded.sent_bytes, "archived");
        Ok(uploaded)
    }

    fn series(&self, service: &ServiceName) -> Result<SeriesName, Failure> {
        if let Some(definition) = self.state.definitions.get(service) {
            return Ok(SeriesName::created(service.clone(), definition.id.to_string()));
        }
        let keys = self.state.store.keys(service).keys;
        let sealing = keys.iter().find(|key| key.seals).ok_or_else(|| not_ready(service))?;
        Ok(SeriesName::keyed(service.clone(), sealing.id))
    }

    fn candidates(&self, service: &ServiceName) -> Candidates {
        let complete = || self.state.store.snapshots(Some(service)).unwrap_or_default();
        if !self.state.is_service(service) {
            let branch = complete();
            let is_primary = branch.last().is_some_and(|it| it.term.node == self.state.cluster.node_id());
            let keeping = self.ask(self.state.cluster.keeping()).unwrap_or_default();
            let announced = keeping.newest.iter().filter(|it| it.level.service == *service);
            let is_current = branch.last().map(|it| it.seq) >= announced.map(|it| it.level.seq).max();
            return Candidates { branch, is_primary, is_current };
        }
        let answers = self.ask(async {
            let handle = self.state.table.handle(service)?;
            Some((handle.status().await?, handle.branch().await?))
        });
        let Some((status, running)) = answers else {
            return Candidates { branch: Vec::new(), is_primary: false, is_current: false };
        };
        let mut branch = complete();
        branch.retain(|it| running.contains(&Held { term: it.term, seq: it.seq }));
        branch.sort_by_key(|it| (it.term, it.seq));
        let has_newest = status.running_seq.is_some() && branch.last().map(|it| it.seq) >= status.running_seq;
        Candidates {
            branch,
            is_primary: status.role == Role::Server,
            is_current: has_newest && !status.snapshot_late,
        }
    }

    fn ask<T>(&self, answer: impl Future<Output = Option<T>>) -> Option<T> {
        let bounded = async { timeout(limits::ARCHIVE_ASK_TIMEOUT, answer).await.ok()? };
        self.runtime.block_on(self.options.cancel.run_until_cancelled(bounded))?
    }

    /// Marks the series of this cluster's deleted services, so that a recovery does not start them unasked.
    fn mark_deleted(&self, bucket: &Bucket) -> Result<(), Failure> {
        for series in all_series(bucket)? {
            let active = self.state.definitions.get(&series.service).filter(|it| it.state == State::Active);
            if active.is_some_and(|it| SeriesName::created(it.name, it.id.to_string()) == series) {
                continue;
            }
            let files = export_definitions(self.state.store.path(), &series.service)?;
            if files.iter().all(|(file, _)| *file != series.to_string()) {
                continue;
            }
            if let Some(summary) = read_summary(bucket, &series)?.filter(|summary| !summary.is_deleted) {
                write_summary(bucket, &series, &Summary { is_deleted: true, ..summary })?;
            }
        }
        Ok(())
    }
}

fn not_ready(service: &ServiceName) -> Failure {
    Failure::new(exit::BUSY, format!("{service} has no primary, or this node lacks its recent snapshots"))
        .with_hint("`snapctl status` shows the cause")
}
