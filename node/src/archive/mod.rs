//! Keeps this node's off-site archive up to date, and reports its state.

pub(crate) mod configure;
pub(crate) mod drill;
mod mounts;
mod repair;
mod round;
pub(crate) mod settings;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_archive::{ArchivedService, Now, Options, Record, Uploaded};
use sustain_gossip::Cluster;
use sustain_proto::ServiceName;
use sustain_store::{Calendar, Store};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::drill::ArchiveDrills;
use self::round::Round;
use self::settings::{ArchiveSettings, read_json, write_json};
use crate::blocking::blocking;
use crate::clock::duration;
use crate::config::{Bytes, Config};
use crate::definitions::Definitions;
use crate::failure::Failure;
use crate::table::ServiceTable;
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
    /// The results of this node's drills of the archive.
    #[serde(default)]
    pub drills: BTreeMap<ServiceName, ArchiveDrills>,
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
    /// Whether to make this cluster and its running branch the owner of its services' series.
    pub is_claim: bool,
}

/// The results of uploading all services.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ArchiveOutcome {
    /// The services that were uploaded.
    pub uploaded: Vec<Uploaded>,
    /// The others.
    pub failed: BTreeMap<ServiceName, Failure>,
    /// A message for each service whose latest snapshot may lack recent writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[derive(Debug, Default)]
struct Shared {
    settings: Option<ArchiveSettings>,
    /// Why the settings could not be loaded.
    load_error: Option<String>,
    records: BTreeMap<ServiceName, Record>,
    drills: BTreeMap<ServiceName, ArchiveDrills>,
    /// The calendar with which this process has seen the retention recorded in the archive, if it has.
    retention_calendar: Option<Calendar>,
    sending: Option<Sending>,
    /// Cancels the running round, and those that wait for their turn with the same settings.
    cancel: CancellationToken,
}

/// The parts of a node that its archive uses.
pub(crate) struct ArchiveParts {
    pub(crate) config: Arc<Config>,
    pub(crate) store: Store,
    pub(crate) cluster: Cluster,
    pub(crate) definitions: Definitions,
    pub(crate) table: ServiceTable,
    /// Cancelled when the node stops.
    pub(crate) cancel: CancellationToken,
}

/// The state that the archive's task shares with the APIs.
pub(crate) struct Archiver {
    config: Arc<Config>,
    store: Store,
    cluster: Cluster,
    definitions: Definitions,
    table: ServiceTable,
    cancel: CancellationToken,
    shared: Mutex<Shared>,
    /// A round holds this lock, and so does a change of the settings.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// A drill holds this lock.
    drill_turn: Arc<tokio::sync::Mutex<()>>,
    /// Keeps a round and a drill from saving the records at once.
    saving: Mutex<()>,
    changed: Notify,
}

fn now() -> Now {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Now { wall_ms: clock::wall_ms(), monotonic_ms: clock::since_ms(*START) }
}

fn drills_path(config: &Config) -> PathBuf {
    config.key_file.with_extension("archive-drills")
}

fn records_path(config: &Config) -> PathBuf {
    config.key_file.with_extension("archive-state")
}

impl Archiver {
    /// Reads the settings. Damaged ones are reported as a problem, and do not keep the node from serving.
    pub(crate) fn load(parts: ArchiveParts) -> Self {
        let ArchiveParts { config, store, cluster, definitions, table, cancel } = parts;
        let mut shared = Shared { cancel: cancel.child_token(), ..Shared::default() };
        match ArchiveSettings::load(&config) {
            Ok(settings) => shared.settings = settings,
            Err(failure) => shared.load_error = Some(failure.error),
        }
        // The first round replaces lost records.
        shared.records = read_json(&records_path(&config)).ok().flatten().unwrap_or_default();
        shared.drills = read_json(&drills_path(&config)).ok().flatten().unwrap_or_default();
        Self {
            config,
            store,
            cluster,
            definitions,
            table,
            cancel,
            shared: Mutex::new(shared),
            turn: Arc::default(),
            drill_turn: Arc::default(),
            saving: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn settings(&self) -> Option<ArchiveSettings> {
        self.shared.lock().settings.clone()
    }

    /// The ID of the access key with which this node uploads.
    pub(crate) fn access_key(&self) -> Option<String> {
        Some(self.settings()?.location.credentials?.id)
    }

    /// The state of the archive; none if this node has none.
    pub(crate) fn report(&self) -> Option<ArchiveReport> {
        let shared = self.shared.lock();
        let settings = shared.settings.as_ref()?;
        let services =
            shared.records.iter().map(|(service, it)| it.report(service, settings.schedule(), now()));
        Some(ArchiveReport {
            location: settings.location.url.clone(),
            every_ms: settings.every.as_millis(),
            services: services.collect(),
            sending: shared.sending.clone(),
            drills: shared.drills.clone(),
        })
    }

    /// Describes each stale archive, in words that contain no paths and no text from the server.
    pub(crate) fn stale(&self) -> BTreeMap<ServiceName, String> {
        let mut stale = BTreeMap::new();
        for archived in self.report().into_iter().flat_map(|report| report.services).filter(|it| it.is_stale)
        {
            let mut what = match archived.age_ms {
                _ if archived.is_damaged => "its archive is damaged".to_owned(),
                _ if archived.rival.is_some_and(|rival| rival.is_owner) => {
                    "another cluster owns its archive".to_owned()
                }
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
        let mut lines = Vec::new();
        if let Some(report) = self.report() {
            for (service, what) in self.stale() {
                let is_damaged = report.services.iter().any(|it| it.service == service && it.is_damaged);
                let step = if is_damaged { "; run `snapctl archive verify --repair`" } else { "" };
                lines.push(format!("{service}: {what}{step}"));
            }
            for archived in report.services.iter().filter(|it| it.rival.is_some_and(|rival| !rival.is_owner))
            {
                lines.push(format!("{}: another cluster also writes to its archive", archived.service));
            }
            for (service, _) in report.drills.iter().filter(|(_, drills)| drills.failure.is_some()) {
                lines.push(format!("{service}: the last drill of its archive has failed"));
            }
        }
        lines.extend(
            self.shared.lock().load_error.iter().map(|error| format!("nothing is archived: {error}")),
        );
        lines
    }
}

/// Uploads and drills on their schedules, for ever.
pub(crate) async fn run(archiver: Arc<Archiver>) {
    let upload = async {
        loop {
            // The records keep any failure.
            let _ = round(archiver.clone(), None).await;
            let schedule = archiver.settings().map(|settings| settings.schedule());
            let pause = schedule.map_or(Duration::MAX, |schedule| Duration::from_millis(schedule.poll_ms()));
            let _ = tokio::time::timeout(pause, archiver.changed.notified()).await;
        }
    };
    tokio::join!(upload, drill::run(archiver.clone()));
}

/// Uploads the services that are due or, for an operator's call, all of them.
pub(crate) async fn round(
    archiver: Arc<Archiver>,
    call: Option<ArchiveCall>,
) -> Result<ArchiveOutcome, Failure> {
    let turn = archiver.turn.clone().lock_owned().await;
    let settings = archiver.settings().ok_or_else(no_archive)?;
    let cancel = archiver.shared.lock().cancel.clone();
    let options = Options { rate_bytes: archiver.config.share.upload.map(Bytes::get), cancel };
    let runtime = tokio::runtime::Handle::current();
    blocking(move || {
        let _turn = turn;
        let outcome = Round { archiver: &archiver, settings, options, call, runtime }.run();
        save_records(&archiver);
        outcome
    })
    .await
}

/// Writes the records of uploads and of drills, if they have changed.
fn save_records(archiver: &Archiver) {
    let _saving = archiver.saving.lock();
    let shared = archiver.shared.lock();
    let records = serde_json::to_value(&shared.records).ok();
    let drills = if shared.drills.is_empty() { None } else { serde_json::to_value(&shared.drills).ok() };
    drop(shared);
    save_if_changed(&records_path(&archiver.config), records.as_ref());
    save_if_changed(&drills_path(&archiver.config), drills.as_ref());
}

fn save_if_changed(path: &Path, value: Option<&serde_json::Value>) {
    if read_json(path).ok().flatten().as_ref() != value
        && let Err(failure) = write_json(path, value)
    {
        tracing::warn!("{}", failure.error);
    }
}

/// The failure of a command that needs an archive, on a node without one.
#[must_use]
pub fn no_archive() -> Failure {
    Failure::new(exit::NOT_FOUND, "this node has no archive")
        .with_hint("`snapctl archive set LOCATION` gives it one")
}
