//! Finds out which services a surviving store can bring back.

use std::collections::BTreeSet;
use std::path::Path;

use serde::Serialize;
use sustain_archive::Archived;
use sustain_node::config::Consent;
use sustain_node::definitions::{RecoveryFile, State, StoredDefinitions};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::{ErrorKind, KeySource, Store, StoreOptions};

use crate::text;

/// What becomes of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    /// The new node resumes it.
    Resumes,
    /// It stays deleted, and can be restored.
    Deleted,
    /// Its snapshots can be read, but nothing says how to run it.
    DataOnly,
    /// The recovery file lacks its key.
    NoKey,
    /// The store has no complete snapshot of it.
    NoSnapshot,
    /// Its snapshot in the archive is damaged.
    Damaged,
    /// It belongs to another cluster that uses the same archive.
    OtherCluster,
}

/// A service of an archive that does not come back.
#[derive(Debug, Clone)]
pub(super) struct Loss {
    pub(super) service: ServiceName,
    pub(super) outcome: Outcome,
    failure: Failure,
    /// The newest snapshot of it that would work.
    pub(super) fallback: Option<Archived>,
}

impl Loss {
    pub(super) fn new(service: &ServiceName, outcome: Outcome, failure: Failure) -> Self {
        Self { service: service.clone(), outcome, failure, fallback: None }
    }

    /// Describes the cause, and what would work instead.
    fn describe(&self) -> String {
        let Self { service, failure, .. } = self;
        match &self.fallback {
            Some(Archived { snapshot, time_ms, .. }) => {
                let taken = text::date(&jiff::tz::TimeZone::system(), *time_ms);
                format!("{}; `--snapshot {service}@{}` of {taken} is intact", failure.error, snapshot.short())
            }
            None => failure.error.clone(),
        }
    }

    /// The failure of a recovery that has brought back no service.
    pub(super) fn total(all: &[Self]) -> Failure {
        let own = all.iter().filter(|loss| loss.outcome != Outcome::OtherCluster);
        let lines: Vec<String> =
            own.clone().map(|loss| format!("{}: {}", loss.service, loss.describe())).collect();
        let first = own.max_by_key(|loss| loss.failure.exit_code).map(|loss| loss.failure.clone());
        let first = first.unwrap_or_else(|| Failure::new(exit::NOT_FOUND, String::new()));
        Failure { error: format!("no service can be recovered: {}", lines.join("; ")), ..first }
    }
}

/// Lists the services that have not come back from an archive among the others.
pub(super) fn add_losses(all: &mut Vec<Found>, losses: &[Loss]) {
    for loss in losses {
        all.retain(|found| found.service != loss.service);
        all.push(Found {
            service: loss.service.clone(),
            outcome: loss.outcome,
            snapshot: None,
            time_ms: None,
            needs_allow: BTreeSet::new(),
            has_log: false,
            error: Some(loss.describe()),
            fallback: loss.fallback.as_ref().map(|archived| archived.snapshot),
        });
    }
    all.sort_by(|one, other| one.service.cmp(&other.service));
}

/// A service that the store or the recovery file knows.
#[derive(Debug, Serialize)]
pub(super) struct Found {
    pub(super) service: ServiceName,
    pub(super) outcome: Outcome,
    /// The newest complete snapshot.
    snapshot: Option<SnapshotId>,
    time_ms: Option<u64>,
    /// What the new node must allow before the service runs.
    pub(super) needs_allow: BTreeSet<Consent>,
    /// The store has a checkpoint log of it, whose other voters are lost.
    has_log: bool,
    /// Why it has not come back from the archive.
    error: Option<String>,
    /// The newest archived snapshot of it that would work.
    pub(super) fallback: Option<SnapshotId>,
}

fn mismatch(store: &Path) -> Failure {
    Failure::new(exit::KEY, format!("the recovery file does not unlock {}", store.display())).with_hint(
        "use a file of this store's cluster that was exported after the last change of the cluster's secret",
    )
}

/// Reads a store's definitions without changing it, and fails if they belong to another cluster.
pub(super) fn definitions(store: &Path, file: &RecoveryFile) -> Result<StoredDefinitions, Failure> {
    let stored = StoredDefinitions::read(store, file.keys().secrets.as_ref())?;
    if stored.list().next().is_none() && !stored.unreadable().is_empty() {
        return Err(mismatch(store));
    }
    Ok(stored)
}

/// Opens `path`, which is the store `original` or its copy, and lists its services. Fails if none can be read.
pub(super) fn services(
    path: &Path,
    original: &Path,
    file: &RecoveryFile,
    stored: &StoredDefinitions,
) -> Result<Vec<Found>, Failure> {
    let options = StoreOptions { key: KeySource::Cluster(file.keys().clone()), ..StoreOptions::default() };
    let store = Store::open(path, options).map_err(|error| match error.kind() {
        ErrorKind::Key => mismatch(original),
        kind => Failure::of(&error, kind),
    })?;
    stored.unlock(&store);
    let failed = |error: sustain_store::ReadError| Failure::of(&error, error.kind());
    let mut names: BTreeSet<ServiceName> = store.services().map_err(failed)?.into_iter().collect();
    names.extend(stored.list().map(|definition| definition.name.clone()));
    names.extend(file.services().map(|service| service.name.clone()));
    let mut all = Vec::new();
    for service in names {
        let newest = store.snapshots(Some(&service)).map_err(failed)?.pop();
        let outcome = match stored.list().find(|it| it.name == service).map(|it| it.state) {
            _ if newest.is_none() => Outcome::NoSnapshot,
            _ if store.lacks_key(&service).is_some() => Outcome::NoKey,
            Some(State::Active) => Outcome::Resumes,
            Some(_) => Outcome::Deleted,
            None if file.services().any(|known| known.name == service) => Outcome::Resumes,
            None => Outcome::DataOnly,
        };
        let (snapshot, time_ms) = newest.map(|newest| (newest.id, newest.time_ms)).unzip();
        let has_log = path.join(format!("logs/{service}.log")).exists();
        let needs_allow = BTreeSet::new();
        all.push(Found {
            service,
            outcome,
            snapshot,
            time_ms,
            needs_allow,
            has_log,
            error: None,
            fallback: None,
        });
    }
    if all.iter().any(|found| !found.is_lost()) {
        return Ok(all);
    }
    if all.iter().any(|found| found.outcome == Outcome::NoKey) {
        return Err(mismatch(original));
    }
    Err(Failure::new(exit::NOT_FOUND, format!("{} has no complete snapshot", original.display()))
        .with_hint("use another node's store; in a cluster of more than nine nodes, that of a primary"))
}

impl Found {
    /// Whether the service is lost, or waits for a consent on a node that the command has installed.
    pub(super) fn falls_short(&self, is_installed: bool) -> bool {
        let waits = self.outcome == Outcome::Resumes && !self.needs_allow.is_empty();
        self.is_lost() || (is_installed && waits)
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.outcome, Outcome::NoKey | Outcome::NoSnapshot | Outcome::Damaged)
    }
}

pub(super) fn describe(all: &[Found]) -> String {
    let mut rows = vec![["service", "newest snapshot", "result"].map(str::to_owned).to_vec()];
    let zone = jiff::tz::TimeZone::system();
    for Found { service, outcome, snapshot, time_ms, needs_allow, has_log, error, .. } in all {
        let taken =
            snapshot.zip(*time_ms).map(|(id, ms)| format!("{} of {}", id.short(), text::date(&zone, ms)));
        let result = match outcome {
            Outcome::Resumes => steps_to_resume(service, needs_allow, *has_log),
            Outcome::Deleted => format!("is deleted; `snapctl service undelete {service}` restores it"),
            Outcome::DataOnly => {
                "data only: use `snapctl gather`, or `snapctl service add` to run it".to_owned()
            }
            Outcome::OtherCluster => "left out: it belongs to another cluster".to_owned(),
            Outcome::NoKey => {
                format!("NOT RECOVERED: {}", error.as_deref().unwrap_or("the recovery file lacks its key"))
            }
            Outcome::NoSnapshot | Outcome::Damaged => {
                format!(
                    "NOT RECOVERED: {}",
                    error.as_deref().unwrap_or("this store has no complete snapshot")
                )
            }
        };
        rows.push(vec![service.to_string(), taken.unwrap_or_else(|| "-".to_owned()), result]);
    }
    text::table(&rows)
}

/// What the operator must do before a recovered service runs.
fn steps_to_resume(service: &ServiceName, needs_allow: &BTreeSet<Consent>, has_log: bool) -> String {
    let take_over = format!("`snapctl service take-over {service} --accept-data-loss`");
    let names: Vec<&str> = needs_allow.iter().map(|consent| consent.as_str()).collect();
    let allow = format!("WAITS: run `sudo snapctl allow {}`", names.join(" "));
    match (names.is_empty(), has_log) {
        (true, false) => "resumes".to_owned(),
        (true, true) => format!("resumes; if synchronous, after {take_over}"),
        (false, false) => allow,
        (false, true) => format!("{allow}; if synchronous, then run {take_over}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consent_and_takeover_are_each_named_when_they_are_needed() {
        for (needs_consent, has_log) in [(false, false), (false, true), (true, false), (true, true)] {
            let found = Found {
                service: "db".parse().unwrap(),
                outcome: Outcome::Resumes,
                snapshot: None,
                time_ms: None,
                needs_allow: needs_consent.then_some(Consent::Outbound).into_iter().collect(),
                has_log,
                error: None,
                fallback: None,
            };
            assert_eq!([found.falls_short(true), found.falls_short(false)], [needs_consent, false]);
            let text = describe(&[found]);
            assert_eq!(text.contains("snapctl allow outbound"), needs_consent, "{text}");
            assert_eq!(text.contains("take-over db --accept-data-loss"), has_log, "{text}");
        }
    }
}
