//! Reads a series back, and checks every object against its hash. This needs no key.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::Progress;

use crate::error::ArchiveError;
use crate::layout::Object;
use crate::series::{Needs, Series};

/// What is wrong with each damaged object, by its full name.
type Faults = BTreeMap<String, &'static str>;

/// The result of a verification.
#[derive(Debug, Default, Serialize)]
pub struct Verified {
    /// The number of snapshots that were checked.
    pub snapshots: usize,
    /// The bytes that were read and found intact.
    pub bytes: u64,
    /// The objects that are missing or damaged.
    pub damaged_objects: Faults,
    /// The snapshots that need one of those.
    pub damaged_snapshots: BTreeSet<SnapshotId>,
    /// The services that have such an object.
    pub damaged_services: Vec<ServiceName>,
}

/// Checks all snapshots of a series, and adds the findings to `report`. A node may change the series meanwhile.
///
/// # Errors
/// If the archive is unavailable, or the operation is cancelled.
pub fn verify(
    series: &Series<'_>,
    progress: &dyn Progress,
    report: &mut Verified,
) -> Result<(), ArchiveError> {
    let mut checked = BTreeSet::new();
    let mut faults = Faults::new();
    let mut damaged = BTreeMap::new();
    for id in snapshots(series) {
        let mut own = Faults::new();
        let mut needed = Needs::new();
        note(series.add_needs(id, &mut needed), &mut own)?;
        for object in needed.into_keys() {
            if progress.cancelled() {
                return Err(ArchiveError::Cancelled);
            }
            if checked.insert(object.clone()) {
                note(read(series, &object, progress, report), &mut faults)?;
            }
            if let Some((name, fault)) = faults.get_key_value(&series.name.path(&object)) {
                own.insert(name.clone(), fault);
            }
        }
        report.snapshots += 1;
        if !own.is_empty() {
            damaged.insert(id, own);
        }
    }
    if !damaged.is_empty() {
        // The objects of a snapshot that was pruned meanwhile are rightly missing.
        let remaining = snapshots(&Series::read(series.bucket, &series.name)?);
        damaged.retain(|id, _| remaining.contains(id));
    }
    report.damaged_snapshots.extend(damaged.keys());
    let mut found: Faults = damaged.into_values().flatten().collect();
    found.extend(series.damaged_records.iter().map(|object| (object.clone(), "cannot be decoded")));
    if !found.is_empty() {
        report.damaged_services.push(series.name.service.clone());
    }
    report.damaged_objects.extend(found);
    Ok(())
}

/// Reads one snapshot back, and stops at the first damage.
///
/// # Errors
/// If an object is missing or damaged, the archive is unavailable, or the operation is cancelled.
pub fn verify_snapshot(
    series: &Series<'_>,
    id: SnapshotId,
    progress: &dyn Progress,
) -> Result<(), ArchiveError> {
    let needed = series.needs_of(&[id].into())?;
    progress.total(needed.values().flatten().copied().fold(0, u64::saturating_add));
    for object in needed.keys() {
        if progress.cancelled() {
            return Err(ArchiveError::Cancelled);
        }
        progress.advance(series.get(object)?.len() as u64);
    }
    Ok(())
}

/// The snapshots that a series should have.
fn snapshots(series: &Series<'_>) -> BTreeSet<SnapshotId> {
    let mut all = series.listed_snapshots();
    all.extend(series.latest());
    all
}

fn read(
    series: &Series<'_>,
    object: &Object,
    progress: &dyn Progress,
    report: &mut Verified,
) -> Result<(), ArchiveError> {
    let bytes = series.get(object)?.len() as u64;
    progress.advance(bytes);
    report.bytes += bytes;
    Ok(())
}

/// Records damage, and passes other errors on.
fn note(outcome: Result<(), ArchiveError>, faults: &mut Faults) -> Result<(), ArchiveError> {
    if let Err(ArchiveError::Damaged { object, fault }) = outcome {
        faults.insert(object, fault);
        return Ok(());
    }
    outcome
}
