//! Removes the snapshots that retention does not keep, and then the objects that no snapshot needs.

use std::collections::BTreeSet;

use sustain_proto::{Held, SnapshotId};
use sustain_store::Retention;

use crate::error::ArchiveError;
use crate::layout::Object;
use crate::limits;
use crate::plan::{self, Taken};
use crate::series::Series;

/// The parameters of a prune.
pub(crate) struct Prune<'a> {
    pub(crate) retention: Retention,
    /// The packs of unfinished uploads, which the next attempt reuses.
    pub(crate) spared: &'a BTreeSet<Object>,
    /// Fails if another node may be changing the series.
    pub(crate) check_lease: &'a dyn Fn() -> Result<(), ArchiveError>,
}

impl Prune<'_> {
    /// Returns the number of removed snapshots. No pack is removed while the needs of a kept snapshot are unknown.
    pub(crate) fn run(&self, series: &mut Series<'_>) -> Result<usize, ArchiveError> {
        let mut kept = plan::retained(self.retention, &taken(series));
        kept.extend(series.latest());
        let is_expired = |id: &SnapshotId| !kept.contains(id) && series.pins_of(*id).is_empty();
        let expired: Vec<Object> =
            series.manifests.keys().copied().filter(is_expired).map(Object::Manifest).collect();
        self.delete(series, &expired)?;

        let remaining = series.listed_snapshots();
        series.manifests.retain(|id, _| remaining.contains(id));
        let mut needed = BTreeSet::new();
        for id in &remaining {
            series.add_needs(*id, &mut needed)?;
        }
        let is_unused = |object: &&Object| match object.owner() {
            Some(snapshot) => !remaining.contains(&snapshot),
            None => !needed.contains(object) && !self.spared.contains(object),
        };
        let unused: Vec<Object> = series.objects.keys().filter(is_unused).cloned().collect();
        self.delete(series, &unused)?;
        series.bucket.delete(&series.partial)?;
        Ok(expired.len())
    }

    fn delete(&self, series: &mut Series<'_>, objects: &[Object]) -> Result<(), ArchiveError> {
        for batch in objects.chunks(limits::DELETE_BATCH_MAX) {
            (self.check_lease)()?;
            let names: Vec<String> = batch.iter().map(|object| series.name.path(object)).collect();
            series.bucket.delete(&names)?;
            for object in batch {
                series.objects.remove(object);
            }
        }
        Ok(())
    }
}

/// The positions and times of a series' snapshots.
pub(crate) fn taken(series: &Series<'_>) -> Vec<Taken> {
    series
        .manifests
        .iter()
        .map(|(id, manifest)| Taken {
            id: *id,
            position: Held { term: manifest.term, seq: manifest.seq },
            time_ms: manifest.time_ms,
        })
        .collect()
}
