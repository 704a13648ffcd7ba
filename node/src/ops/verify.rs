//! `snapctl verify`.

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_store::{
    Depth, Pace, Progress, ReadError, Sample, Scope, Store, VerifyError, VerifyOptions, VerifyReport,
};

use crate::exit;
use crate::ops::operations::{self, Failure};

/// The scope and options of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VerifyCall {
    /// A service, or a snapshot selector as for `gather`; none for the entire store.
    pub what: Option<String>,
    /// Checks only a sample of the packs, and only against their ids.
    pub sample: Option<Sample>,
    /// Selects the sample; random if none.
    pub seed: Option<u64>,
    /// The read limit, in bytes per second.
    pub rate_bytes: Option<u64>,
    /// Resumes where the last run stopped.
    pub resume: bool,
    /// Changes nothing: damaged packs are not quarantined.
    pub dry_run: bool,
}

/// Verifies what the call selects, and quarantines damaged packs.
///
/// # Errors
/// If the selector matches nothing, or the store cannot be read at all. Damage is returned in the report.
pub fn verify(
    store: &Store,
    call: &VerifyCall,
    pace: Pace,
    progress: &dyn Progress,
) -> Result<VerifyReport, Failure> {
    match (scope(store, call.what.as_deref())?, call.what.as_deref()) {
        (Scope::Snapshot(_), Some(what)) => operations::with_snapshot(store, what, |snapshot| {
            run(store, call, Scope::Snapshot(snapshot), pace, progress)
        }),
        (scope, _) => run(store, call, scope, pace, progress),
    }
}

fn run(
    store: &Store,
    call: &VerifyCall,
    scope: Scope,
    pace: Pace,
    progress: &dyn Progress,
) -> Result<VerifyReport, Failure> {
    let options = VerifyOptions {
        scope,
        depth: call.sample.map_or(Depth::Contents, Depth::Sample),
        seed: call.seed.unwrap_or_else(rand::random),
        rate_bytes: call.rate_bytes,
        resume: call.resume,
        set_aside: !call.dry_run,
        pace,
    };
    store.verify_with(&options, progress).map_err(|error| match error {
        VerifyError::Cancelled => {
            let failure = Failure::new(exit::INTERRUPTED, "interrupted");
            if call.dry_run || call.sample.is_some() {
                return failure;
            }
            failure.with_hint("`snapctl verify --resume` continues from here")
        }
        error => Failure::of(&error, error.kind()),
    })
}

/// The text counts as a service's name only if that service has snapshots here, since an id prefix may look like a
/// name.
fn scope(store: &Store, what: Option<&str>) -> Result<Scope, Failure> {
    let Some(what) = what else { return Ok(Scope::Everything) };
    let services = store.services().map_err(|error| Failure::of(&error, error.kind()))?;
    let is_name = match ServiceName::new(what) {
        Ok(service) if services.contains(&service) => return Ok(Scope::Service(service)),
        name => name.is_ok(),
    };
    let failure = match operations::resolve(store, what) {
        Ok(snapshot) => return Ok(Scope::Snapshot(snapshot)),
        Err(failure) => failure,
    };
    if is_name && matches!(store.resolve(what), Err(ReadError::NotFound { .. } | ReadError::Selector { .. }))
    {
        return Err(Failure::new(
            exit::NOT_FOUND,
            format!("there is no service and no snapshot {what} here"),
        )
        .with_hint(operations::contents_hint(store, None)));
    }
    Err(failure)
}
