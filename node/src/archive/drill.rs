//! Drills of the archive: downloads the snapshot that `recover` would return, and runs it isolated from clients.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sustain_archive::{ArchiveError, Bucket, Fetch, Options, Series};
use sustain_base::error_chain;
use sustain_proto::human::Size;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::Store;

use super::round::series_of;
use super::settings::ArchiveSettings;
use super::{Archiver, no_archive, save_records};
use crate::blocking::blocking;
use crate::clock::{self, millis};
use crate::failure::Failure;
use crate::ops::archived::store_for;
use crate::service::{Downloaded, DrillOutcome, ServiceHandle};
use crate::{exit, limits};

/// The store of a drill, in the run directory. No service's name has a dot.
const SCRATCH: &str = "archive.drill";

/// The results of this node's drills of one service's archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveDrills {
    /// When the last one ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// Why it failed; none if it passed.
    pub failure: Option<String>,
    /// When the last one that passed ended.
    pub passed_ms: Option<u64>,
}

impl ArchiveDrills {
    fn is_due(&self, every_ms: u64, now_ms: u64) -> bool {
        let wait_ms =
            if self.failure.is_some() { every_ms.min(limits::ARCHIVE_DRILL_RETRY_MS) } else { every_ms };
        now_ms.abs_diff(self.at_ms) >= wait_ms
    }
}

/// Runs the drills that are due, for ever.
pub(super) async fn run(archiver: Arc<Archiver>) {
    {
        let _turn = archiver.drill_turn.lock().await;
        // A killed node leaves its download behind.
        let scratch = archiver.config.run.join(SCRATCH);
        let _ = tokio::task::spawn_blocking(move || fs::remove_dir_all(scratch)).await;
    }
    loop {
        let mut pause = limits::ARCHIVE_DRILL_POLL;
        if let Some(every) = archiver.settings().and_then(|settings| settings.drill_every) {
            pause = pause.min(Duration::from_millis(every.as_millis()));
            for service in due(&archiver, every.as_millis()) {
                // The records keep the result.
                let _ = drill(archiver.clone(), service).await;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// The archived services whose next drill is due.
fn due(archiver: &Archiver, every_ms: u64) -> Vec<ServiceName> {
    let Some(report) = archiver.report() else { return Vec::new() };
    let archived = report.services.into_iter().filter(|it| it.age_ms.is_some()).map(|it| it.service);
    let is_due = |service: &ServiceName| {
        archiver.table.handle(service).is_some_and(|handle| !handle.refuses_clients())
            && report.drills.get(service).is_none_or(|drills| drills.is_due(every_ms, clock::wall_ms()))
    };
    archived.filter(is_due).collect()
}

/// Drills the archive of a service, and records the result. The drill continues if the caller disconnects.
pub(crate) async fn drill(archiver: Arc<Archiver>, service: ServiceName) -> Result<DrillOutcome, Failure> {
    let settings = archiver.settings().ok_or_else(no_archive)?;
    if handle_of(&archiver, &service)?.refuses_clients() {
        return Err(refusal(&service, "the service is stopped"));
    }
    let Ok(turn) = archiver.drill_turn.clone().try_lock_owned() else {
        return Err(refusal(&service, "a drill of the archive is already running"));
    };
    let runtime = tokio::runtime::Handle::current();
    blocking(move || {
        let _turn = turn;
        let scratch = archiver.config.run.join(SCRATCH);
        let cancel = archiver.shared.lock().cancel.clone();
        let began = Instant::now();
        let options = Options { rate_bytes: None, cancel: cancel.clone() };
        let outcome =
            download(&archiver, &service, &settings, options, &scratch).and_then(|(downloaded, bytes)| {
                let gather_ms = millis(began.elapsed());
                let outcome = runtime.block_on(handle_of(&archiver, &service)?.drill(Some(downloaded)));
                let mut outcome = outcome.map_err(|reason| refusal(&service, &reason))?;
                outcome.report.bytes_fetched = bytes;
                outcome.report.gather_ms = gather_ms;
                Ok(outcome)
            });
        let _ = fs::remove_dir_all(&scratch);
        match &outcome {
            _ if cancel.is_cancelled() => {}
            Ok(outcome) => record(&archiver, &service, outcome.report.failure.clone()),
            Err(failure) if failure.exit_code == exit::BUSY => {}
            Err(failure) => record(&archiver, &service, Some(failure.error.clone())),
        }
        outcome
    })
    .await
}

fn handle_of(archiver: &Archiver, service: &ServiceName) -> Result<ServiceHandle, Failure> {
    archiver.table.handle(service).ok_or_else(|| refusal(service, "this node does not run it"))
}

fn refusal(service: &ServiceName, reason: &str) -> Failure {
    Failure::new(exit::BUSY, format!("cannot drill {service}: {reason}"))
}

fn record(archiver: &Archiver, service: &ServiceName, failure: Option<String>) {
    match &failure {
        Some(why) => tracing::warn!(%service, "a drill of the archive failed: {why}"),
        None => tracing::info!(%service, "a drill of the archive passed"),
    }
    let mut shared = archiver.shared.lock();
    let drills = shared.drills.entry(service.clone()).or_default();
    drills.at_ms = clock::wall_ms();
    if failure.is_none() {
        drills.passed_ms = Some(drills.at_ms);
    }
    drills.failure = failure;
    drop(shared);
    save_records(archiver);
}

/// Downloads the latest snapshot into a new store, as `recover` does. Also returns the size of the download.
fn download(
    archiver: &Archiver,
    service: &ServiceName,
    settings: &ArchiveSettings,
    options: Options,
    scratch: &Path,
) -> Result<(Downloaded, u64), Failure> {
    let keys =
        archiver.config.cluster_keys().map_err(|error| Failure::new(exit::KEY, error_chain(&error)))?;
    let bucket = Bucket::open(&settings.location, options)?;
    let name = series_of(archiver, service)?;
    let attempt = |series: &Series<'_>, snapshot: SnapshotId| -> Result<Store, Failure> {
        let _ = fs::remove_dir_all(scratch);
        let store = store_for(scratch, &keys, series, snapshot)?;
        let progress = |done: u64, total: u64| check_space(scratch, total - done);
        Fetch { store: &store, kept: None, progress: &progress }.snapshot(series, snapshot)?;
        Ok(store)
    };
    let series = Series::read(&bucket, &name)?;
    series.check_head()?;
    let latest = series.latest().map(|id| (id, series.position(id).map_or(0, |position| position.seq)));
    let (snapshot, seq) = latest
        .ok_or_else(|| Failure::new(exit::NOT_FOUND, format!("the archive has no snapshot of {service}")))?;
    match attempt(&series, snapshot) {
        Ok(store) => Ok((Downloaded { store, snapshot, seq }, bucket.received_bytes())),
        Err(failure) if failure.exit_code == exit::CORRUPT && !is_listed(&bucket, &series, snapshot)? => {
            Err(refusal(service, "an upload has replaced the snapshot during its download"))
        }
        Err(failure) => Err(failure),
    }
}

/// Whether a series still has a snapshot, or names it as its latest.
fn is_listed(bucket: &Bucket, series: &Series<'_>, snapshot: SnapshotId) -> Result<bool, ArchiveError> {
    let now = Series::read(bucket, &series.name)?;
    Ok(now.latest() == Some(snapshot) || now.position(snapshot).is_some())
}

/// Fails if a download would take the space that the services need.
fn check_space(scratch: &Path, bytes: u64) -> Result<(), ArchiveError> {
    let failure =
        |reason: String| ArchiveError::Local { action: "download to", path: scratch.to_owned(), reason };
    let space = rustix::fs::statvfs(scratch).map_err(|errno| failure(io::Error::from(errno).to_string()))?;
    let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
    let needed_bytes = bytes.saturating_add(limits::ARCHIVE_DRILL_SPARE_BYTES);
    if free_bytes < needed_bytes {
        return Err(failure(format!(
            "a drill needs {}, and {} are free",
            Size(needed_bytes),
            Size(free_bytes)
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_results_are_frozen() {
        let drills = ArchiveDrills { at_ms: 300, failure: Some("unhealthy".to_owned()), passed_ms: Some(5) };
        crate::frozen::assert_values(
            "archive-drills",
            &[drills],
            |value| serde_json::to_vec(value).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }
}
