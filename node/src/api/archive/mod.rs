//! Keeps this node's off-site archive up to date, and reports its state.

mod round;
pub(crate) mod schedule;
pub(crate) mod settings;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_archive::internal::{ArchiveError, Bucket, Options, Uploaded};
use sustain_proto::ServiceName;
use sustain_store::error_chain;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::round::Round;
use self::schedule::{ArchivedService, Record, poll_ms};
use self::settings::{ArchiveSettings, read_json, write_json};
use super::admin::{AdminState, blocking};
use super::monitor::verdict::duration;
use crate::config::{Bytes, Config};
use crate::failure::{Failure, exit_code};
use crate::{clock, exit};

/// The archive in a node's status. It contains no credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ArchiveReport {
    /// The bucket or folder.
    pub location: String,
    /// The time between two uploads.
    pub every_ms: u64,
    /// The services and pushed files.
    pub services: Vec<ArchivedService>,
    /// The snapshot that this node is sending.
    pub sending: Option<Sending>,
}

/// The progress of one snapshot's upload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sending {
    /// The snapshot's service.
    pub service: ServiceName,
    /// The size of the packs that have arrived.
    pub bytes_done: u64,
    /// The size of the packs that were missing.
    pub bytes_total: u64,
}

/// An operator's request to upload now.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveCall {
    /// The names of damaged objects to replace.
    pub damaged: Vec<String>,
}

/// The results of uploading all services.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ArchiveOutcome {
    /// The services that were uploaded.
    pub uploaded: Vec<Uploaded>,
    /// The others.
    pub failed: BTreeMap<ServiceName, Failure>,
}

#[derive(Debug, Default)]
struct Shared {
    settings: Option<ArchiveSettings>,
    /// Why the settings could not be loaded.
    load_error: Option<String>,
    records: BTreeMap<ServiceName, Record>,
    sending: Option<Sending>,
    /// Cancels the running round, and those that wait for their turn with the same settings.
    cancel: CancellationToken,
}

/// The state that the archive's task shares with the APIs.
#[derive(Debug, Default)]
pub(crate) struct Archiver {
    shared: Mutex<Shared>,
    /// A round holds this lock, and so does a change of the settings.
    turn: Arc<tokio::sync::Mutex<()>>,
    changed: Notify,
}

fn records_path(config: &Config) -> PathBuf {
    config.key_file.with_extension("archive-state")
}

impl Archiver {
    /// Reads the settings. Damaged ones are reported as a problem, and do not keep the node from serving.
    pub(crate) fn load(config: &Config, cancel: &CancellationToken) -> Self {
        let mut shared = Shared { cancel: cancel.child_token(), ..Shared::default() };
        match ArchiveSettings::load(config) {
            Ok(settings) => shared.settings = settings,
            Err(failure) => shared.load_error = Some(failure.error),
        }
        // The first round replaces lost records.
        shared.records = read_json(&records_path(config)).ok().flatten().unwrap_or_default();
        Self { shared: Mutex::new(shared), ..Self::default() }
    }

    /// The state of the archive; none if this node has none.
    pub(crate) fn report(&self) -> Option<ArchiveReport> {
        let shared = self.shared.lock();
        let settings = shared.settings.as_ref()?;
        let now_ms = clock::wall_ms();
        let services =
            shared.records.iter().map(|(service, it)| it.report(service, settings.stale_ms(), now_ms));
        Some(ArchiveReport {
            location: settings.location.url.clone(),
            every_ms: settings.every.as_millis(),
            services: services.collect(),
            sending: shared.sending.clone(),
        })
    }

    /// Describes each stale archive, in words that contain no paths and no text from the server.
    pub(crate) fn stale(&self) -> BTreeMap<ServiceName, String> {
        let mut stale = BTreeMap::new();
        for archived in self.report().into_iter().flat_map(|report| report.services).filter(|it| it.is_stale)
        {
            let mut what = match archived.age_ms {
                _ if archived.is_damaged => "its archive is damaged".to_owned(),
                Some(age_ms) => format!("its archive is {} old", duration(age_ms)),
                None => "it is not in the archive yet".to_owned(),
            };
            if archived.error.is_some() {
                what += ", and the last attempt has failed";
            }
            stale.insert(archived.service, what);
        }
        stale
    }

    /// Records the services in whose archive a verification has found damage, and clears the others.
    pub(crate) fn set_damaged(&self, damaged: &[ServiceName]) {
        for (service, record) in &mut self.shared.lock().records {
            record.is_damaged = damaged.contains(service);
        }
        // The next round saves the records.
        self.changed.notify_one();
    }

    /// The lines for `snapctl status --check`.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.stale().iter().map(|(service, what)| format!("{service}: {what}")).collect();
        lines.extend(
            self.shared.lock().load_error.iter().map(|error| format!("nothing is archived: {error}")),
        );
        lines
    }
}

/// Uploads on the schedule, for ever.
pub(crate) async fn run(state: Arc<AdminState>) {
    loop {
        // The records keep any failure.
        let _ = round(state.clone(), None).await;
        let every = state.archiver.shared.lock().settings.as_ref().map(|settings| settings.every);
        let pause = every.map_or(Duration::MAX, |every| Duration::from_millis(poll_ms(every.as_millis())));
        let _ = tokio::time::timeout(pause, state.archiver.changed.notified()).await;
    }
}

/// Uploads the services that are due or, for an operator's call, all of them.
pub(crate) async fn round(
    state: Arc<AdminState>,
    call: Option<ArchiveCall>,
) -> Result<ArchiveOutcome, Failure> {
    let turn = state.archiver.turn.clone().lock_owned().await;
    let settings = state.archiver.shared.lock().settings.clone().ok_or_else(no_archive)?;
    let cancel = state.archiver.shared.lock().cancel.clone();
    let options = Options { rate_bytes: state.config.share.upload.map(Bytes::get), cancel };
    let runtime = tokio::runtime::Handle::current();
    blocking(move || {
        let _turn = turn;
        let outcome = Round { state: &state, settings, options, call, runtime }.run();
        let records = state.archiver.shared.lock().records.clone();
        let path = records_path(&state.config);
        if read_json(&path).ok().flatten().as_ref() != Some(&records) {
            if let Err(failure) = write_json(&path, Some(&records)) {
                tracing::warn!("{}", failure.error);
            }
        }
        outcome
    })
    .await
}

/// Replaces or removes the settings. A new location must pass a test write. A running upload ends, and later resumes.
pub(crate) async fn configure(
    state: Arc<AdminState>,
    settings: Option<ArchiveSettings>,
) -> Result<(), Failure> {
    if let Some(settings) = settings.clone() {
        settings.check()?;
        if !state.definitions.can_author() {
            return Err(Failure::new(
                exit::KEY,
                "this node cannot archive, because it lacks the cluster secret",
            )
            .with_hint("run the command on the nodes that can run services"));
        }
        let options = Options { rate_bytes: None, cancel: state.cancel.clone() };
        let is_known =
            state.archiver.shared.lock().settings.as_ref().is_some_and(|it| it.location == settings.location);
        // The retention of a full bucket must be changeable, and an empty mount point must not become the archive.
        let check = if is_known { Bucket::open } else { Bucket::create };
        blocking(move || Ok(check(&settings.location, options).map(drop)?)).await?;
    }
    blocking(move || {
        state.archiver.shared.lock().cancel.cancel();
        let _turn = state.archiver.turn.blocking_lock();
        state.archiver.shared.lock().cancel = state.cancel.child_token();
        write_json(&ArchiveSettings::path(&state.config), settings.as_ref())?;
        let place =
            |settings: &ArchiveSettings| (settings.location.url.clone(), settings.location.endpoint.clone());
        let mut shared = state.archiver.shared.lock();
        if shared.settings.as_ref().map(place) != settings.as_ref().map(place) {
            shared.records.clear();
        }
        shared.settings = settings;
        shared.load_error = None;
        state.archiver.changed.notify_one();
        Ok(())
    })
    .await
}

/// The failure of a command that needs an archive, on a node without one.
#[must_use]
pub fn no_archive() -> Failure {
    Failure::new(exit::NOT_FOUND, "this node has no archive")
        .with_hint("`snapctl archive set LOCATION` gives it one")
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Self {
        let hint = match &error {
            ArchiveError::Storage { object, .. } if object.starts_with('/') => {
                "check that the folder is mounted, has space and belongs to the node's user; the packaged unit must \
                 also list it in ReadWritePaths (docs/operations/archive.md)"
            }
            ArchiveError::Storage { .. } => {
                "check the endpoint and its certificate, the region, the credentials, and that the bucket has space"
            }
            ArchiveError::NoArchive(_) => {
                "check the endpoint, the bucket and the prefix, or that the folder's disk is mounted"
            }
            ArchiveError::Damaged { .. } => "`snapctl archive verify` lists the snapshots that are affected",
            ArchiveError::Key { .. } => {
                "use a recovery file of this archive's cluster that has the secret from the time of the snapshot"
            }
            ArchiveError::Invalid(_) => "`snapctl help archive set` has examples",
            _ => return Self::of(&error, error.kind()),
        };
        Self::new(exit_code(error.kind()), error_chain(&error)).with_hint(hint)
    }
}
