//! Store maintenance: `snapctl rebase`, `gc`, `pin`, `unpin` and `pins`.

use serde::{Deserialize, Serialize};
use sustain_proto::{PinName, ServiceName};
use sustain_store::{
    FragmentsFreed, GcReport, Growth, NamedPin, Pace, Progress, ReadError, RebaseError, RebaseOptions,
    RebasePolicy, RebaseReport, Retention, Store, UnlistedReport, limits,
};

use crate::clock;
use crate::exit;
use crate::ops::operations::{self, Failure, VERIFY_HINT};

/// The retention rules for older snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Keep {
    /// Keeps this many of the newest.
    pub last: Option<u32>,
    /// Keeps the newest of each of this many hours.
    pub hourly: Option<u32>,
    /// Keeps the newest of each of this many days.
    pub daily: Option<u32>,
    /// Keeps the newest of each of this many weeks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weekly: Option<u32>,
    /// Keeps the newest of each of this many months.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monthly: Option<u32>,
    /// Keeps the newest of each of this many years.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub yearly: Option<u32>,
}

impl Keep {
    /// The store's form of the rules. Without any rule, everything is kept.
    #[must_use]
    pub fn retention(&self) -> Retention {
        if *self == Self::default() {
            return Retention::EVERYTHING;
        }
        Retention {
            keep_last: self.last.unwrap_or(0),
            keep_hourly: self.hourly.unwrap_or(0),
            keep_daily: self.daily.unwrap_or(0),
            keep_weekly: self.weekly.unwrap_or(0),
            keep_monthly: self.monthly.unwrap_or(0),
            keep_yearly: self.yearly.unwrap_or(0),
        }
    }
}

/// A request for a rebase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebaseCall {
    /// The service.
    pub service: ServiceName,
    /// Rebases only if the generation has reached a threshold.
    #[serde(default)]
    pub if_due: bool,
    /// Reports the effect without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of a rebase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum RebaseOutput {
    /// The rebase was done, or would be in a dry run.
    Done(RebaseReport),
    /// No rebase is due.
    NotDue {
        /// How far the generation has grown.
        growth: Growth,
    },
}

/// A request for garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GcCall {
    /// The service; none for all.
    pub service: Option<ServiceName>,
    /// Reports the effect without changing anything.
    pub dry_run: bool,
    /// The retention rules.
    pub keep: Keep,
}

/// The result of a garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct GcOutput {
    /// Whether it was a dry run.
    pub dry_run: bool,
    /// The report for each service.
    pub services: Vec<GcReport>,
    /// Packs that no snapshot lists; none if a daemon may be receiving them.
    pub unlisted: Option<UnlistedReport>,
    /// Fragments that no manifest lists; none if there are no fragments, or a daemon manages them.
    pub fragments: Option<FragmentsFreed>,
    /// Services that were skipped because their primary collects them.
    pub left_to_servers: Vec<ServiceName>,
}

/// Makes the newest snapshot the base of a new generation. `is_followed` is set for a node's store, which peers
/// follow.
///
/// # Errors
/// If there is no snapshot, or the store cannot be written.
pub fn rebase(
    store: &Store,
    call: &RebaseCall,
    is_followed: bool,
    progress: &dyn Progress,
) -> Result<RebaseOutput, Failure> {
    let RebaseCall { service, if_due, dry_run } = call;
    let (now_ms, pace) = (clock::wall_ms(), pace(is_followed));
    let options = RebaseOptions { now_ms, pace, is_followed, ..RebaseOptions::default() };
    if *if_due {
        let growth = store.growth(service, &options).map_err(|error| Failure::of(&error, error.kind()))?;
        if RebasePolicy::default().due(&growth).is_none() {
            return Ok(RebaseOutput::NotDue { growth });
        }
    }
    let failed = |error| failed(store, service, &error);
    let prepared = store.prepare_rebase_with(service, options, progress).map_err(failed)?;
    let report = if *dry_run { prepared.preview() } else { prepared.commit(limits::REBASE_PATIENCE) };
    report.map(RebaseOutput::Done).map_err(failed)
}

/// On a node, maintenance runs at background priority.
fn pace(is_followed: bool) -> Pace {
    if is_followed { Pace::Behind } else { Pace::Full }
}

pub(super) fn failed(store: &Store, service: &ServiceName, error: &RebaseError) -> Failure {
    match error {
        RebaseError::Cancelled => Failure::new(
            exit::INTERRUPTED,
            "interrupted; nothing was lost, and the unfinished part is unchanged",
        ),
        RebaseError::Read(ReadError::NotFound { .. }) if !store.snapshots_known(service).is_empty() => {
            Failure::new(
                exit::CORRUPT,
                format!("no snapshot of {service} can be read completely: files are missing or damaged"),
            )
            .with_hint(VERIFY_HINT)
        }
        RebaseError::Read(ReadError::NotFound { .. }) => {
            Failure::new(exit::NOT_FOUND, format!("there is no snapshot of {service} here"))
                .with_hint(operations::contents_hint(store, Some(service.as_str())))
        }
        error => Failure::of(error, error.kind()),
    }
}

/// The options for collecting a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Manner {
    /// Reports the effect without changing anything.
    pub dry_run: bool,
    /// The store is a node's, which peers follow.
    pub is_followed: bool,
}

/// Collects one service.
///
/// # Errors
/// If it has no snapshot, a retained snapshot is damaged, or the store cannot be written.
pub fn collect(
    store: &Store,
    service: &ServiceName,
    (retention, policy): (Retention, RebasePolicy),
    Manner { dry_run, is_followed }: Manner,
    progress: &dyn Progress,
) -> Result<GcReport, Failure> {
    let (now_ms, pace) = (clock::wall_ms(), pace(is_followed));
    let options = RebaseOptions {
        promote: None,
        retention,
        now_ms,
        policy,
        pace,
        is_followed,
        replica_free_bytes: None,
    };
    let failed = |error| failed(store, service, &error);
    let prepared = store.prepare_gc(service, options, progress).map_err(failed)?;
    let report = if dry_run { prepared.preview() } else { prepared.commit(limits::REBASE_PATIENCE) };
    report.map_err(failed)
}

/// Collects a store that no daemon receives into: unlisted packs, then each service, then fragments.
///
/// # Errors
/// At the first service that cannot be collected. The earlier ones stay collected.
pub fn gc(store: &Store, call: &GcCall, progress: &dyn Progress) -> Result<GcOutput, Failure> {
    let services = match &call.service {
        Some(service) => vec![service.clone()],
        None => store.services().map_err(|error| Failure::of(&error, error.kind()))?,
    };
    let unlisted = store.remove_unlisted(call.dry_run).map_err(|fault| Failure::of(&fault, fault.kind()))?;
    let mut output = GcOutput { dry_run: call.dry_run, unlisted: Some(unlisted), ..GcOutput::default() };
    for service in services {
        let rules = (call.keep.retention(), RebasePolicy::default());
        let manner = Manner { dry_run: call.dry_run, is_followed: false };
        output.services.push(collect(store, &service, rules, manner, progress)?);
    }
    // Last, because collecting the services may leave more fragments unlisted.
    let swept = store.sweep_fragments(call.dry_run);
    output.fragments = swept.map_err(|error| Failure::of(&error, error.kind()))?;
    Ok(output)
}

/// A request to pin a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinCall {
    /// The snapshot, in the syntax of [`operations::resolve`].
    pub snapshot: String,
    /// The pin's name; by default the prefix of the snapshot's id.
    #[serde(default)]
    pub name: Option<PinName>,
}

/// A request to remove a pin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnpinCall {
    /// The pin's name.
    pub name: PinName,
}

/// Keeps a snapshot until it is unpinned.
///
/// # Errors
/// If it is not here, the name is taken, or the store cannot be written.
pub fn pin(store: &Store, call: &PinCall) -> Result<NamedPin, Failure> {
    let snapshot = operations::resolve(store, &call.snapshot)?;
    let name = match &call.name {
        Some(name) => name.clone(),
        None => {
            PinName::new(snapshot.short()).map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?
        }
    };
    store.pin(snapshot, &name).map_err(|error| match &error {
        sustain_store::PinError::Exists { .. } => {
            Failure::of(&error, error.kind()).with_hint("choose another name with --name, or unpin that one")
        }
        _ => Failure::of(&error, error.kind()),
    })
}

/// Removes a pin.
///
/// # Errors
/// If there is no such pin, or the store cannot be written.
pub fn unpin(store: &Store, call: &UnpinCall) -> Result<(), Failure> {
    let hint = "`snapctl pins` lists the pins that are here";
    store.unpin(&call.name).map_err(|error| Failure::of(&error, error.kind()).with_hint(hint))
}

/// The pins of a store.
///
/// # Errors
/// If one cannot be read.
pub fn pins(store: &Store) -> Result<Vec<NamedPin>, Failure> {
    store.pins().map_err(|error| Failure::of(&error, error.kind()))
}
