//! Tells an operator what is left of a service that waits for its log, before a loss is accepted.

use std::fmt;

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;

use super::report::ServiceReport;
use super::state::AdminState;
use crate::clock;
use crate::clock::duration;

/// The states from which a service could continue without the missing nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fallback {
    /// The age of this node's newest complete snapshot. It is none without one, or if that is dated in the future.
    pub age_ms: Option<u64>,
    /// How the archive compares with that snapshot.
    pub archive: ArchivedState,
    /// The age of the archive's state, when this node last read it.
    pub archive_age_ms: Option<u64>,
}

/// How the newest state in the archive compares with that of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ArchivedState {
    /// The node has no archive.
    Unconfigured,
    /// The node has not read a state from its archive, or its last attempt has failed.
    Unknown,
    /// The archive has a later snapshot.
    Newer,
    /// The archive has the same snapshot or an earlier one.
    NotNewer,
}

impl Fallback {
    pub(super) fn of(state: &AdminState, service: &ServiceName) -> Self {
        let known = state.store.snapshots_known(service).into_iter();
        let stored: Vec<_> = known.filter_map(|(info, is_complete)| is_complete.then_some(info)).collect();
        let newest = stored.iter().max_by_key(|info| (info.term, info.seq));
        let age_ms = newest.and_then(|info| clock::wall_ms().checked_sub(info.time_ms));
        let Some(report) = state.archiver.report() else {
            return Self { age_ms, archive: ArchivedState::Unconfigured, archive_age_ms: None };
        };
        let archived = report.services.iter().find(|archived| archived.service == *service);
        let archive_age_ms = archived.and_then(|archived| archived.age_ms);
        let is_here =
            archived.is_some_and(|archived| stored.iter().any(|info| Some(info.id) == archived.latest));
        let archive = if archive_age_ms.is_none() || (newest.is_some() && age_ms.is_none()) {
            ArchivedState::Unknown
        } else if !is_here && (newest.is_none() || archive_age_ms < age_ms) {
            ArchivedState::Newer
        } else if archived.is_some_and(|archived| archived.error.is_some()) {
            ArchivedState::Unknown
        } else {
            ArchivedState::NotNewer
        };
        Self { age_ms, archive, archive_age_ms }
    }
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.age_ms {
            Some(age_ms) => write!(f, "this node's newest snapshot is {} old, and ", duration(age_ms))?,
            None => f.write_str("this node has no snapshot of a known age, and ")?,
        }
        match (self.archive, self.archive_age_ms) {
            (ArchivedState::Unconfigured, _) => f.write_str("it has no archive"),
            (ArchivedState::NotNewer, _) => f.write_str("the archive has no newer one"),
            (ArchivedState::Newer, Some(age_ms)) => {
                write!(f, "the archive has a newer one, {} old (see `snapctl recover`)", duration(age_ms))
            }
            _ => f.write_str("the archive may have a newer one (see `snapctl archive ls`)"),
        }
    }
}

/// Adds the fallback to the report and the problem of a service that has a log and no primary.
pub(super) fn add_to(state: &AdminState, mut report: ServiceReport) -> ServiceReport {
    if report.has_log() && report.status.power.is_none() {
        let fallback = Fallback::of(state, report.name());
        if let Some(problem) = &mut report.status.problem {
            problem.what = format!("{}; {fallback}", problem.what);
        }
        report.fallback = Some(fallback);
    }
    report
}
