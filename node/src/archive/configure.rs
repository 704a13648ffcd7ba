//! Changes a node's archive settings, and the retention that its archive records.

use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_archive::{
    ArchiveError, Archived, Bucket, FOLDER_SILENCE_MAX, Keep, Location, Options, Unrecorded, examine_folder,
};
use sustain_base::error_chain;

use super::Archiver;
use super::mounts::{check_mounted, is_same_folder};
use super::round::survey;
use super::settings::{ArchiveSettings, check_keep, write_json};
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;

/// An operator's change of the settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ArchiveChange {
    /// The new settings. Their retention counts only for an archive without snapshots of the cluster's services.
    pub settings: ArchiveSettings,
    /// The number of the newest uploads to keep, if the operator has named it.
    pub keep_last: Option<u32>,
    /// The number of hours of which to keep a snapshot, if the operator has named it.
    pub keep_hourly: Option<u32>,
    /// The number of days of which to keep a snapshot, if the operator has named it.
    pub keep_daily: Option<u32>,
    /// The same for weeks.
    pub keep_weekly: Option<u32>,
    /// The same for months.
    pub keep_monthly: Option<u32>,
    /// The same for years.
    pub keep_yearly: Option<u32>,
    /// Whether only to report the effect.
    pub is_dry_run: bool,
}

/// The effect of a change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ArchiveEffect {
    /// The archive's retention; none if it is unknown, so that nothing is pruned.
    pub keep: Option<Keep>,
    /// The snapshots that a changed retention no longer keeps. Only a dry run lists them.
    pub expiring: Vec<Archived>,
}

impl ArchiveChange {
    /// Whether the operator has named any number of the retention.
    #[must_use]
    pub fn names_retention(&self) -> bool {
        [
            self.keep_last,
            self.keep_hourly,
            self.keep_daily,
            self.keep_weekly,
            self.keep_monthly,
            self.keep_yearly,
        ]
        .iter()
        .any(Option::is_some)
    }

    /// Applies the numbers that the operator has named to the retention that is in force.
    fn keep(&self, in_force: Option<Keep>) -> Option<Keep> {
        if !self.names_retention() {
            return in_force;
        }
        let before = in_force.unwrap_or(self.settings.keep);
        Some(Keep {
            keep_last: self.keep_last.unwrap_or(before.keep_last),
            keep_hourly: self.keep_hourly.unwrap_or(before.keep_hourly),
            keep_daily: self.keep_daily.unwrap_or(before.keep_daily),
            keep_weekly: self.keep_weekly.unwrap_or(before.keep_weekly),
            keep_monthly: self.keep_monthly.unwrap_or(before.keep_monthly),
            keep_yearly: self.keep_yearly.unwrap_or(before.keep_yearly),
        })
    }
}

/// Replaces or removes the settings as a whole. A number of the retention counts as named if it differs from this
/// node's, because the caller repeats the others.
pub(crate) async fn replace(
    archiver: Arc<Archiver>,
    settings: Option<ArchiveSettings>,
) -> Result<(), Failure> {
    let Some(settings) = settings else { return blocking(move || install(&archiver, None, false)).await };
    let before = archiver.settings().map(|current| current.keep).unwrap_or_default();
    let named = |number: fn(&Keep) -> u32| Some(number(&settings.keep)).filter(|new| *new != number(&before));
    let call = ArchiveChange {
        keep_last: named(|keep| keep.keep_last),
        keep_hourly: named(|keep| keep.keep_hourly),
        keep_daily: named(|keep| keep.keep_daily),
        keep_weekly: named(|keep| keep.keep_weekly),
        keep_monthly: named(|keep| keep.keep_monthly),
        keep_yearly: named(|keep| keep.keep_yearly),
        settings,
        is_dry_run: false,
    };
    change(archiver, call).await.map(drop)
}

/// Changes the settings. A new location needs a recovery file, and must pass a test write.
/// A running upload ends, and later resumes.
pub(crate) async fn change(archiver: Arc<Archiver>, call: ArchiveChange) -> Result<ArchiveEffect, Failure> {
    call.settings.check()?;
    let named = call.keep(Some(Keep::NOTHING));
    check_keep(named)?;
    // An older node would prune those snapshots.
    if named.is_some_and(|keep| keep.retention().is_long_term()) {
        archiver.definitions.require_upgrade()?;
    }
    if !archiver.definitions.can_author() {
        return Err(Failure::new(exit::KEY, "this node cannot archive, because it lacks the cluster secret")
            .with_hint("run the command on the nodes that can run services"));
    }
    // An access key that this call replaces must be on record, and its replacement must not.
    if let Err(error) = archiver.definitions.record_removals(archiver.access_key().as_deref()).await {
        tracing::warn!(error = error_chain(&error), "cannot record the keys that a removed node knows");
    }
    if archiver.settings().is_none() {
        // Another node may have recorded an export a moment ago.
        archiver.definitions.refresh().await;
    }
    blocking(move || apply(&archiver, &call)).await
}

fn apply(archiver: &Archiver, call: &ArchiveChange) -> Result<ArchiveEffect, Failure> {
    let mut settings = call.settings.clone();
    let current = archiver.settings();
    let former_mount = current.as_ref().and_then(|current| current.mount_point.as_deref());
    settings.mount_point = match folder_of(&settings.location) {
        Some(folder) => check_mounted(folder, former_mount, &archiver.cancel)?,
        None => None,
    };
    let known = current.filter(|current| is_same_place(archiver, &current.location, &settings.location));
    settings.records_retention = known.as_ref().is_none_or(|known| known.records_retention);
    if known.is_none() && !call.is_dry_run {
        require_recovery_file(archiver)?;
    }
    let Some(bucket) = open(archiver, call, known.as_ref())? else {
        return Ok(ArchiveEffect { keep: call.keep(Some(settings.keep)), expiring: Vec::new() });
    };
    let survey = survey(archiver, &bucket)?;
    let in_force = match known.as_ref().and_then(|known| known.unrecorded) {
        Some(change) if change.from == survey.recorded() => Some(change.to),
        _ => survey.retention(settings.keep, !settings.records_retention),
    };
    let keep = call.keep(in_force);
    check_keep(keep)?;
    if call.is_dry_run {
        let expiring = match keep {
            Some(new) if keep != in_force => survey.expiring(new)?,
            _ => Vec::new(),
        };
        return Ok(ArchiveEffect { keep, expiring });
    }
    settings.unrecorded = None;
    if let Some(keep) = keep {
        settings.keep = keep;
        match survey.record(keep) {
            // A lower retention is how a full archive gets room.
            Err(ArchiveError::Storage { .. }) if known.is_some() && survey.lowers(keep) => {
                settings.unrecorded = Some(Unrecorded { from: survey.recorded(), to: keep });
            }
            outcome => outcome?,
        }
    }
    install(archiver, Some(settings), known.is_some())?;
    Ok(ArchiveEffect { keep, expiring: Vec::new() })
}

/// Refuses a new archive that nobody could read after the loss of the nodes.
fn require_recovery_file(archiver: &Archiver) -> Result<(), Failure> {
    if archiver.definitions.has_recovery_file(&archiver.config)? {
        return Ok(());
    }
    let what = "an archive is unreadable without a recovery file, and no current one has been exported";
    Err(Failure::new(exit::USAGE, what).with_hint(
        "add `--recovery-to FILE`, or first run `snapctl key export --recovery --to FILE`; keep that file away from \
         the nodes",
    ))
}

/// Opens or creates the archive of a change. Returns none if a dry run finds that it would be created.
fn open(
    archiver: &Archiver,
    call: &ArchiveChange,
    known: Option<&ArchiveSettings>,
) -> Result<Option<Bucket>, Failure> {
    let location = &call.settings.location;
    let options = Options { rate_bytes: None, cancel: archiver.cancel.clone() };
    let folder = folder_of(location);
    // An empty mount point must not become the archive, and a full bucket would fail the test write.
    if known.is_some_and(|known| folder.is_some() || known.location == *location) {
        return Ok(Some(Bucket::open(location, options)?));
    }
    if !call.is_dry_run {
        return Ok(Some(Bucket::create(location, options)?));
    }
    if let Some(folder) = folder
        && !examine_folder(folder, FOLDER_SILENCE_MAX, &archiver.cancel, |folder| Ok(folder.exists()))?
    {
        return Ok(None);
    }
    match Bucket::open(location, options) {
        Err(ArchiveError::NoArchive(_)) => Ok(None),
        bucket => Ok(Some(bucket?)),
    }
}

fn folder_of(location: &Location) -> Option<&Path> {
    Some(Path::new(&location.url)).filter(|path| path.is_absolute())
}

fn is_same_place(archiver: &Archiver, former: &Location, new: &Location) -> bool {
    match folder_of(former).zip(folder_of(new)) {
        Some((former, new)) => is_same_folder(former, new, &archiver.cancel),
        None => {
            former.url.trim_end_matches('/') == new.url.trim_end_matches('/')
                && former.endpoint == new.endpoint
        }
    }
}

/// Ends the running round, and saves the settings. The records stay if they describe the same archive.
fn install(
    archiver: &Archiver,
    settings: Option<ArchiveSettings>,
    keeps_records: bool,
) -> Result<(), Failure> {
    archiver.shared.lock().cancel.cancel();
    let _turn = archiver.turn.blocking_lock();
    archiver.shared.lock().cancel = archiver.cancel.child_token();
    write_json(&ArchiveSettings::path(&archiver.config), settings.as_ref())?;
    let mut shared = archiver.shared.lock();
    if !keeps_records {
        shared.records.clear();
        shared.drills.clear();
    }
    for record in shared.records.values_mut() {
        record.unpruned = None;
    }
    shared.settings = settings;
    shared.load_error = None;
    shared.retention_calendar = None;
    archiver.changed.notify_one();
    Ok(())
}
