//! Removes the snapshots that retention does not keep, and then the objects that no snapshot needs.

use std::collections::BTreeSet;

use sustain_proto::{Held, NodeId, SnapshotId};
use sustain_store::{Calendar, NoProgress};

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::history::History;
use crate::layout::{Object, SeriesName};
use crate::lease::Lease;
use crate::limits;
use crate::plan::{self, Taken};
use crate::policy::{Keep, Policies};
use crate::series::{Archived, Needs, Series, remove_records, write_histories};
use crate::verify::verify_snapshot;

/// Returns the snapshots of a history that a retention does not keep. The head of every history stays, and nothing
/// expires in a history whose head is lost.
pub(crate) fn expired(
    series: &Series<'_>,
    history: &History,
    keep: Keep,
    calendar: &Calendar,
) -> BTreeSet<SnapshotId> {
    if !series.manifests.contains_key(&history.head.latest) {
        return BTreeSet::new();
    }
    let own = taken(series, history);
    let mut kept = plan::retained(keep.retention(), calendar, &own);
    kept.extend(series.histories.all().iter().map(|history| history.head.latest));
    own.iter().map(|it| it.id).filter(|id| !kept.contains(id) && series.pins_of(*id).is_empty()).collect()
}

/// The positions and times of a history's snapshots.
pub(crate) fn taken(series: &Series<'_>, history: &History) -> Vec<Taken> {
    let mut all = Vec::new();
    for (id, manifest) in &series.manifests {
        if series.histories.of_author(manifest.term.node) == Some(history) {
            let position = Held { term: manifest.term, seq: manifest.seq };
            all.push(Taken { id: *id, position, time_ms: manifest.time_ms });
        }
    }
    all
}

/// The deletions of one prune.
pub(crate) struct Sweep<'a> {
    /// The packs of unfinished uploads, which the next attempt reuses.
    pub(crate) spared: &'a BTreeSet<Object>,
    /// Fails if another node may be changing the series.
    pub(crate) check: &'a dyn Fn() -> Result<(), ArchiveError>,
}

impl Sweep<'_> {
    /// Removes snapshots, and then all that is unused. Fails, before any deletion, unless all others are complete.
    pub(crate) fn run(
        &self,
        series: &mut Series<'_>,
        ids: &BTreeSet<SnapshotId>,
    ) -> Result<(), ArchiveError> {
        let needed = needs_without(series, ids)?;
        if !ids.is_empty() {
            series.check_complete(&needed)?;
        }
        self.remove(series, ids, Some(&needed))
    }

    /// Like [`Self::run`], except that damaged snapshots may go although others are damaged too. Otherwise, each of
    /// two would keep the other from being removed.
    fn give_up(&self, series: &mut Series<'_>, ids: &BTreeSet<SnapshotId>) -> Result<(), ArchiveError> {
        match self.run(series, ids) {
            Err(ArchiveError::Damaged { .. }) if ids.is_empty() || has_damage(series, ids)? => {}
            outcome => return outcome,
        }
        let needed = match needs_without(series, ids) {
            Err(ArchiveError::Damaged { .. }) => None,
            outcome => Some(outcome?),
        };
        self.remove(series, ids, needed.as_ref())
    }

    /// Removes snapshots with their pins. Packs and bases go only if it is known what the others need.
    fn remove(
        &self,
        series: &mut Series<'_>,
        ids: &BTreeSet<SnapshotId>,
        needed: Option<&Needs>,
    ) -> Result<(), ArchiveError> {
        let manifests: Vec<Object> = ids.iter().copied().map(Object::Manifest).collect();
        self.delete(series, &manifests)?;

        let remaining = series.listed_snapshots();
        series.manifests.retain(|id, _| remaining.contains(id));
        let is_unused = |object: &&Object| match (object.owner(), needed) {
            (Some(snapshot), Some(_)) => !remaining.contains(&snapshot),
            (Some(snapshot), None) => ids.contains(&snapshot),
            (None, Some(needed)) => !needed.contains_key(*object) && !self.spared.contains(object),
            (None, None) => false,
        };
        let unused: Vec<Object> = series.objects.keys().filter(is_unused).cloned().collect();
        self.delete(series, &unused)?;
        series.bucket.delete(&series.leftovers)
    }

    fn delete(&self, series: &mut Series<'_>, objects: &[Object]) -> Result<(), ArchiveError> {
        for batch in objects.chunks(limits::DELETE_BATCH_MAX) {
            (self.check)()?;
            let names: Vec<String> = batch.iter().map(|object| series.name.path(object)).collect();
            series.bucket.delete(&names)?;
            for object in batch {
                series.objects.remove(object);
            }
        }
        Ok(())
    }
}

/// Lists the objects that a series needs after the removal of these snapshots.
fn needs_without(series: &Series<'_>, ids: &BTreeSet<SnapshotId>) -> Result<Needs, ArchiveError> {
    let mut kept = &series.listed_snapshots() - ids;
    kept.extend(series.latest());
    series.needs_of(&kept)
}

/// Whether one of these snapshots cannot be read back.
fn has_damage(series: &Series<'_>, ids: &BTreeSet<SnapshotId>) -> Result<bool, ArchiveError> {
    for id in ids {
        match verify_snapshot(series, *id, &NoProgress) {
            Err(ArchiveError::Damaged { .. }) => return Ok(true),
            outcome => outcome?,
        }
    }
    Ok(false)
}

/// An operator's prune, which needs no node.
#[derive(Debug, Clone, Copy)]
pub enum Prune {
    /// Applies the recorded retention of each cluster.
    Expired,
    /// Removes the history of this node's cluster, unless that owns the series.
    Forget(NodeId),
    /// Removes one snapshot with its pins, unless it is the latest of a cluster.
    Snapshot(SnapshotId),
    /// Removes the whole series of a deleted service.
    Deleted,
    /// Removes a whole series, of which the caller has established that another has replaced it.
    Replaced,
}

impl Prune {
    /// Lists the snapshots that the prune would remove.
    #[must_use]
    pub fn select(self, series: &Series<'_>, policies: &Policies) -> Vec<Archived> {
        let mut ids = BTreeSet::new();
        match self {
            Self::Expired => {
                for history in series.histories.all() {
                    if let Some(keep) = policies.of(&history.members) {
                        ids.extend(expired(series, history, keep, &policies.calendar_of(&history.members)));
                    }
                }
            }
            Self::Forget(node) => ids = forgotten(series, node),
            Self::Snapshot(id) if series.is_a_head(id) => {}
            Self::Snapshot(id) => _ = ids.insert(id),
            Self::Deleted | Self::Replaced => ids = series.listed_snapshots(),
        }
        series.snapshots().into_iter().filter(|it| ids.contains(&it.snapshot)).collect()
    }

    /// Removes those of the `confirmed` snapshots that the prune still selects, and returns them. `holder` names the
    /// lease, and must be the ID of no node.
    ///
    /// # Errors
    /// If a snapshot that would stay is incomplete, a node is writing, the archive is unavailable, or the key may not
    /// delete.
    pub fn run(
        self,
        bucket: &Bucket,
        name: &SeriesName,
        holder: NodeId,
        confirmed: &[Archived],
    ) -> Result<Vec<Archived>, ArchiveError> {
        let lease = Lease::new(bucket, name, holder);
        lease.hold(|| {
            let mut series = Series::read(bucket, name)?;
            let mut removed = self.select(&series, &Policies::read(bucket)?);
            let selected = removed.len();
            removed.retain(|it| confirmed.iter().any(|other| other.snapshot == it.snapshot));
            let spared = std::mem::take(&mut series.recent_packs);
            let sweep = Sweep { spared: &spared, check: &|| lease.renew() };
            let ids = removed.iter().map(|it| it.snapshot).collect();
            match self {
                Self::Expired => sweep.run(&mut series, &ids)?,
                Self::Forget(_) => sweep.give_up(&mut series, &ids)?,
                Self::Snapshot(id) if series.is_a_head(id) => return Err(ArchiveError::Busy),
                Self::Snapshot(id) => sweep.give_up(&mut series, &[id].into())?,
                // A cluster has taken the series up again.
                Self::Deleted if !series.is_deleted() => return Err(ArchiveError::Busy),
                Self::Deleted | Self::Replaced if removed.len() < selected => return Err(ArchiveError::Busy),
                Self::Deleted | Self::Replaced => {
                    let ids = series.listed_snapshots();
                    Sweep { spared: &BTreeSet::new(), ..sweep }.remove(
                        &mut series,
                        &ids,
                        Some(&Needs::new()),
                    )?;
                    remove_records(bucket, name)?;
                }
            }
            if let Self::Forget(node) = self {
                forget(&mut series, node)?;
            }
            Ok(removed)
        })
    }
}

/// The snapshots of a node's cluster, or of that node alone if no history names it. The owner's stay, and so do the
/// heads and the pins of all other clusters.
fn forgotten(series: &Series<'_>, node: NodeId) -> BTreeSet<SnapshotId> {
    let histories = &series.histories;
    let history = histories.of_author(node);
    if history == histories.owner() {
        return BTreeSet::new();
    }
    let mut ids: BTreeSet<SnapshotId> = match history {
        Some(history) => taken(series, history).iter().map(|it| it.id).collect(),
        None => series.manifests.iter().filter(|(_, it)| it.term.node == node).map(|(id, _)| *id).collect(),
    };
    for other in histories.all().iter().filter(|other| Some(*other) != history) {
        ids.remove(&other.head.latest);
        for (snapshot, _, _) in series.pins().filter(|(_, by, _)| histories.of_author(*by) == Some(other)) {
            ids.remove(&snapshot);
        }
    }
    ids
}

/// Removes the record and the pins of a node's cluster, whose snapshots are gone.
fn forget(series: &mut Series<'_>, node: NodeId) -> Result<(), ArchiveError> {
    let Some(history) = series.histories.of_author(node).cloned() else { return Ok(()) };
    if series.histories.owner() == Some(&history) {
        return Ok(());
    }
    let mut pins = Vec::new();
    for (snapshot, by, name) in series.pins().filter(|(_, by, _)| history.members.contains(by)) {
        pins.push(series.name.path(&Object::Pin { snapshot, node: by, name: name.clone() }));
    }
    series.bucket.delete(&pins)?;
    series.histories.forget(&history);
    write_histories(series.bucket, &series.name, &series.histories)
}
