//! One pass over this node's services and pushed files, on a blocking thread.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use sustain_archive::{
    ArchiveError, Bucket, Histories, LEASE, Lead, Members, Namesake, Now, Options, Record, SeriesName,
    Standing, Survey, Unpruned, Upload, Uploaded, all_series, mark_deleted, read_condition, read_histories,
};
use sustain_proto::{Held, ServiceName};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::settings::{ArchiveSettings, write_json};
use super::{ArchiveCall, ArchiveOutcome, Archiver, Sending, now};
use crate::definitions::State;
use crate::definitions::stored::export_definitions;
use crate::failure::Failure;
use crate::names::members_ever;
use crate::{clock, exit, limits};

pub(super) struct Round<'a> {
    pub(super) archiver: &'a Archiver,
    pub(super) settings: ArchiveSettings,
    pub(super) options: Options,
    /// The operator's call, if the schedule has not caused this round.
    pub(super) call: Option<ArchiveCall>,
    pub(super) runtime: Handle,
}

/// Whether a failure passes by itself: the service or the archive is busy, or a rebase has just dropped the snapshot.
const fn is_passing(failure: &Failure) -> bool {
    matches!(failure.exit_code, exit::BUSY | exit::NOT_FOUND)
}

/// The active services and the pushed files of which this node has the keys.
fn services(archiver: &Archiver) -> Result<BTreeSet<ServiceName>, Failure> {
    let Archiver { store, definitions, .. } = archiver;
    let mut all = BTreeSet::from_iter(store.services().map_err(ArchiveError::from)?);
    all.extend(archiver.table.handles().iter().map(|handle| handle.name().clone()));
    all.retain(|name| definitions.get(name).is_none_or(|it| it.state == State::Active));
    all.retain(|name| store.lacks_key(name).is_none());
    Ok(all)
}

pub(super) fn series_of(archiver: &Archiver, service: &ServiceName) -> Result<SeriesName, Failure> {
    if let Some(definition) = archiver.definitions.get(service) {
        return Ok(SeriesName::created(service.clone(), definition.id.to_string()));
    }
    let keys = archiver.store.keys(service).keys;
    let sealing = keys.iter().find(|key| key.seals).ok_or(ArchiveError::NotRunning)?;
    Ok(SeriesName::keyed(service.clone(), sealing.id))
}

/// Reads what an archive says about this node's cluster.
pub(super) fn survey<'a>(archiver: &Archiver, bucket: &'a Bucket) -> Result<Survey<'a>, Failure> {
    let own: Vec<SeriesName> =
        services(archiver)?.iter().filter_map(|it| series_of(archiver, it).ok()).collect();
    let survey = Survey::of(bucket, archiver.cluster.node_id(), &members_ever(&archiver.cluster), &own)?;
    Ok(survey.with_calendar(archiver.store.calendar()))
}

impl Round<'_> {
    pub(super) fn run(&mut self) -> Result<ArchiveOutcome, Failure> {
        let services = services(self.archiver)?;
        let mut shared = self.archiver.shared.lock();
        shared.records.retain(|service, _| services.contains(service));
        shared.drills.retain(|service, _| services.contains(service));
        drop(shared);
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
        if let Err(failure) = self.settle_retention(&bucket) {
            tracing::warn!("cannot record the archive's retention: {}", failure.error);
        }
        let mut outcome = ArchiveOutcome::default();
        let listed = all_series(&bucket).map_err(Failure::from);
        for service in services {
            match listed.clone().and_then(|listed| self.upload_patiently(&bucket, &service, &listed)) {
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
        if let Err(failure) = self.mark_deleted(&bucket, &listed.unwrap_or_default())
            && !self.options.cancel.is_cancelled()
        {
            tracing::warn!("cannot mark deleted services in the archive: {}", failure.error);
        }
        Ok(outcome)
    }

    /// Records the cluster's retention, if the archive lacks it and this node knows it.
    fn settle_retention(&mut self, bucket: &Bucket) -> Result<(), Failure> {
        let archiver = self.archiver;
        let calendar = Some(archiver.store.calendar());
        if archiver.shared.lock().retention_calendar == calendar {
            return Ok(());
        }
        let survey = survey(self.archiver, bucket)?;
        let keep = match self.settings.unrecorded {
            Some(change) if change.from == survey.recorded() => Some(change.to),
            _ => survey.retention(self.settings.keep, !self.settings.records_retention),
        };
        for record in archiver.shared.lock().records.values_mut() {
            if keep.is_none() {
                record.unpruned = Some(Unpruned::UnknownRetention);
            } else if record.unpruned == Some(Unpruned::UnknownRetention) {
                record.unpruned = None;
            }
        }
        let Some(keep) = keep else { return Ok(()) };
        survey.record(keep)?;
        if self.settings.unrecorded.take().is_some() {
            write_json(&ArchiveSettings::path(&self.archiver.config), Some(&self.settings))?;
            archiver.shared.lock().settings = Some(self.settings.clone());
        }
        archiver.shared.lock().retention_calendar = calendar;
        Ok(())
    }

    fn record<T>(&self, service: &ServiceName, access: impl FnOnce(&mut Record) -> T) -> T {
        let mut shared = self.archiver.shared.lock();
        access(shared.records.entry(service.clone()).or_insert_with(|| Record::new(clock::wall_ms())))
    }

    fn record_failure(&self, service: &ServiceName, failure: &Failure) {
        if !self.options.cancel.is_cancelled() {
            tracing::warn!(%service, "cannot archive: {}", failure.error);
            self.record(service, |record| record.fail(clock::wall_ms(), failure.error.clone()));
        }
    }

    /// An operator's call waits for an election, or for the lease of a dead node to lapse.
    fn upload_patiently(
        &self,
        bucket: &Bucket,
        service: &ServiceName,
        listed: &BTreeSet<SeriesName>,
    ) -> Result<Option<Uploaded>, Failure> {
        let began = Instant::now();
        loop {
            let may_wait =
                self.call.is_some() && began.elapsed() <= LEASE && !self.options.cancel.is_cancelled();
            match self.upload_if_due(bucket, service, listed) {
                Err(failure) if may_wait && is_passing(&failure) => {
                    std::thread::sleep(limits::ARCHIVE_BUSY_PAUSE)
                }
                outcome => return outcome,
            }
        }
    }

    fn upload_if_due(
        &self,
        bucket: &Bucket,
        service: &ServiceName,
        listed: &BTreeSet<SeriesName>,
    ) -> Result<Option<Uploaded>, Failure> {
        let series = series_of(self.archiver, service)?;
        let schedule = self.settings.schedule();
        let histories = read_histories(bucket, &series)?;
        let condition = read_condition(bucket, &series)?;
        self.record(service, |record| record.has_recorded_damage = !condition.damaged.is_empty());
        let mut namesakes = Vec::new();
        for name in listed.iter().filter(|name| name.service == *service && **name != series) {
            // An unreadable directory of a former service must not keep the present one from being archived.
            namesakes.extend(read_histories(bucket, name).ok().map(|histories| (name, histories)));
        }
        let observe = |record: &mut Record, histories: &Histories, standing: &Standing, now: Now| {
            record.observe(histories, standing, schedule, now);
            let own = Namesake { name: &series, histories };
            for (name, histories) in &namesakes {
                record.compare(own, Namesake { name, histories }, schedule, now);
            }
        };
        // The time is read first, so that a snapshot that was the newest afterwards was also the newest then.
        let began = now();
        let standing = self.standing(service);
        let is_due = self.record(service, |record| {
            observe(record, &histories, &standing, began);
            schedule.is_due(&histories, &standing, record, began.wall_ms)
        });
        if self.call.is_none() && !is_due {
            return Ok(None);
        }
        let uploaded = self.upload(bucket, &series, &standing, began.wall_ms)?;
        let histories = read_histories(bucket, &series)?;
        self.record(service, |record| {
            observe(record, &histories, &standing, now());
            record.unpruned = uploaded.unpruned;
            record.has_recorded_damage = uploaded.damaged_objects > 0;
        });
        if uploaded.unpruned == Some(Unpruned::UnknownRetention) {
            self.archiver.shared.lock().retention_calendar = None;
        }
        Ok(Some(uploaded))
    }

    fn upload(
        &self,
        bucket: &Bucket,
        series: &SeriesName,
        standing: &Standing,
        began_ms: u64,
    ) -> Result<Uploaded, Failure> {
        let archiver = self.archiver;
        let store = &archiver.store;
        let service = &series.service;
        let upload = Upload {
            store,
            series,
            standing,
            recheck: &|| self.standing(service),
            began_ms,
            is_claim: self.call.as_ref().is_some_and(|call| call.is_claim),
            definitions: &export_definitions(store.path(), service)?,
            unrecorded: self.settings.unrecorded,
            backfill_max: Duration::from_millis(self.settings.every.as_millis() / 4),
            damaged: self.call.as_ref().map_or(&[], |call| &call.damaged),
            has_failed_verification: self.record(service, |record| record.is_damaged),
            has_recovery_file: archiver.definitions.has_recovery_file(&archiver.config).unwrap_or(false),
            progress: &|bytes_done, bytes_total| {
                archiver.shared.lock().sending =
                    Some(Sending { service: service.clone(), bytes_done, bytes_total });
            },
        };
        let outcome = upload.run(bucket);
        archiver.shared.lock().sending = None;
        let uploaded = outcome?;
        let snapshot = uploaded.latest.short();
        tracing::info!(%service, %snapshot, bytes = uploaded.sent_bytes, pruned = uploaded.pruned, "archived");
        Ok(uploaded)
    }

    fn standing(&self, service: &ServiceName) -> Standing {
        let Archiver { store, cluster, table, .. } = self.archiver;
        let mut standing = Standing {
            node: cluster.node_id(),
            members: members_ever(cluster),
            lead: Lead::Absent,
            branch: Vec::new(),
            is_current: false,
        };
        if table.get(service).is_none() && self.archiver.definitions.get(service).is_none() {
            standing.lead = Lead::Files;
            standing.branch = store.snapshots(Some(service)).unwrap_or_default();
            if let Some(keeping) = self.ask(cluster.keeping()) {
                let announced = keeping.newest.iter().filter(|it| it.level.service == *service);
                standing.is_current =
                    standing.branch.last().map(|it| it.seq) >= announced.map(|it| it.level.seq).max();
            }
        } else if let Some(running) = self.ask(async { table.handle(service)?.running_branch().await }) {
            standing.lead = Lead::Running { term: running.term, has_majority: running.has_majority };
            standing.branch = store.snapshots(Some(service)).unwrap_or_default();
            standing.branch.retain(|it| running.stored.contains(&Held { term: it.term, seq: it.seq }));
            standing.branch.sort_by_key(|it| (it.term, it.seq));
            let newest_seq = standing.branch.last().map(|it| it.seq);
            standing.is_current = running.current_seq.is_some_and(|seq| newest_seq >= Some(seq));
        }
        standing
    }

    fn ask<T>(&self, answer: impl Future<Output = Option<T>>) -> Option<T> {
        let bounded = async { timeout(limits::ARCHIVE_ASK_TIMEOUT, answer).await.ok()? };
        self.runtime.block_on(self.options.cancel.run_until_cancelled(bounded))?
    }

    /// Marks the series of this cluster's deleted services, so that a recovery does not start them unasked. A minority
    /// may have missed an undelete.
    fn mark_deleted(&self, bucket: &Bucket, listed: &BTreeSet<SeriesName>) -> Result<(), Failure> {
        let cluster = &self.archiver.cluster;
        let members: Members = members_ever(cluster);
        let peers = cluster.peers();
        if 2 * (peers.iter().filter(|peer| peer.reachable).count() + 1) < peers.len() + 1 {
            return Ok(());
        }
        for series in listed {
            let ended = self.archiver.definitions.ended(&series.service);
            if ended.iter().any(|id| SeriesName::created(series.service.clone(), id.to_string()) == *series) {
                mark_deleted(bucket, series, cluster.node_id(), &members)?;
            }
        }
        Ok(())
    }
}
