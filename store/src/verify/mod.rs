//! Verification, which reads all or part of a store, reports damaged files, and can quarantine them.

pub(crate) mod contents;
pub(crate) mod fragments;
pub(crate) mod plan;
pub(crate) mod run;
pub(crate) mod scrub;
pub(crate) mod scrub_log;

use std::sync::Arc;

use serde::Serialize;
use sustain_proto::{PackId, ServiceName, SnapshotId};

use crate::error::{BadFile, ErrorKind, Fault, ReadError};
use crate::fragments::open::FragmentOpener;
use crate::state::catalog::Catalog;
use crate::sys::parallel::Pace;
use crate::sys::progress::Progress;
use plan::Sample;
use run::Run;

/// A snapshot that needs a missing or damaged file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct DamagedSnapshot {
    /// Its id.
    pub id: SnapshotId,
    /// The service that the snapshot belongs to.
    pub service: ServiceName,
    /// Its sequence number in the lineage.
    pub seq: u64,
}

/// The part of the store to verify.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Scope {
    /// The entire store.
    #[default]
    Everything,
    /// The files that a service's snapshots need.
    Service(ServiceName),
    /// The files that a snapshot needs.
    Snapshot(SnapshotId),
}

/// How thoroughly to verify.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Depth {
    /// Verify packs against their ids, decode and verify every chunk, assemble every snapshot's index, and check the
    /// key files and the journal against the rest.
    #[default]
    Contents,
    /// Verify packs against their ids, which finds any bit that has changed since they were written.
    Packs,
    /// Verify a sample of the packs against their ids.
    Sample(Sample),
}

/// Options for verification.
#[derive(Debug, Clone, Default)]
pub struct VerifyOptions {
    /// The part of the store to verify.
    pub scope: Scope,
    /// How thoroughly to verify.
    pub depth: Depth,
    /// The seed that determines the sample, and the order of packs that were never checked.
    pub seed: u64,
    /// The maximum bytes read per second.
    pub rate_bytes: Option<u64>,
    /// Whether to resume an interrupted run, skipping the packs found intact since it began.
    pub resume: bool,
    /// Whether to quarantine damaged packs and update the scrub log. Otherwise the store is not modified.
    pub set_aside: bool,
    /// The CPU priority.
    pub pace: Pace,
}

/// The result of verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct VerifyReport {
    /// The missing or damaged files.
    pub bad: Vec<BadFile>,
    /// The packs that this run quarantined.
    pub set_aside: Vec<PackId>,
    /// The snapshots in scope that need a missing or damaged pack.
    pub damaged: Vec<DamagedSnapshot>,
    /// The number of snapshots checked.
    pub snapshots: u64,
    /// The number of packs read.
    pub packs: u64,
    /// The number of those that could be verified only by hash, because their key is missing.
    pub packs_sealed: u64,
    /// The number of packs in scope that were skipped: not in the sample, or found intact before the run was resumed.
    pub packs_left_out: u64,
    /// The number of chunks decoded and verified.
    pub chunks: u64,
    /// The number of fragments and standalone fragment manifests found intact.
    pub fragments: u64,
    /// The number of bytes read.
    pub bytes: u64,
}

impl VerifyReport {
    /// Whether no damage was found.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.bad.is_empty()
    }
}

/// An error that ended verification early. Damage is not an error; it is listed in the report.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// Verification was cancelled. Its progress has been saved.
    #[error("verification was cancelled")]
    Cancelled,
    /// There is no such service or snapshot.
    #[error(transparent)]
    Scope(ReadError),
    /// A disk or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl VerifyError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Cancelled => ErrorKind::Failed,
            Self::Scope(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}

/// Implements [`Store::verify_with`](crate::Store::verify_with).
pub(crate) fn verify_with(
    catalog: &Arc<Catalog>,
    opener: &FragmentOpener,
    options: &VerifyOptions,
    progress: &dyn Progress,
) -> Result<VerifyReport, VerifyError> {
    let mut run = Run::begin(catalog, opener, options, progress)?;
    let outcome = run.check();
    // Act on the findings even if the run was cancelled.
    run.end(outcome)
}
