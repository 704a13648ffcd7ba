//! Finds out which retention applies to a cluster that begins to use an archive, or changes its settings.

use sustain_proto::NodeId;
use sustain_store::Calendar;

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::layout::SeriesName;
use crate::policy::{Keep, Policies};
use crate::prune::expired;
use crate::series::{Archived, Series, all_series, read_histories};
use crate::standing::Members;

/// What an archive says about the retention of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedent {
    /// The cluster has a record.
    Recorded(Keep),
    /// The cluster continues the services of one that has a record.
    Inherited(Keep),
    /// The cluster's services have snapshots, and no record says for how long they are kept.
    Unknown {
        /// Whether this node has made the last upload of each of them, with version 0.2.0.
        is_uploader: bool,
    },
    /// The cluster's services have no snapshots.
    None,
}

/// An archive, as it concerns one cluster.
pub struct Survey<'a> {
    bucket: &'a Bucket,
    node: NodeId,
    /// The cluster, with the members that only its histories remember.
    members: Members,
    policies: Policies,
    /// The calendar that the record must have.
    calendar: Calendar,
    /// The series in which the cluster has a history.
    written: Vec<SeriesName>,
    /// What the archive says about the cluster's retention.
    pub precedent: Precedent,
}

impl<'a> Survey<'a> {
    /// Reads the records of an archive for a node, whose services have the series `own`.
    ///
    /// # Errors
    /// If the archive is unavailable.
    pub fn of(
        bucket: &'a Bucket,
        node: NodeId,
        members: &Members,
        own: &[SeriesName],
    ) -> Result<Self, ArchiveError> {
        let policies = Policies::read(bucket)?;
        let mut members = members.clone();
        let mut written = Vec::new();
        let mut is_uploader = true;
        let mut earlier: Vec<Option<Keep>> = Vec::new();
        for name in all_series(bucket)? {
            let histories = match read_histories(bucket, &name) {
                Err(_) if !own.contains(&name) && bucket.check().is_ok() => continue,
                outcome => outcome?,
            };
            if let Some(history) = histories.of(&members) {
                is_uploader &= history.head.branch.is_none() && history.head.node == node;
                members.extend(&history.members);
                written.push(name);
                earlier.push(None);
            } else if own.contains(&name) && !bucket.list(&format!("{name}/manifests"))?.is_empty() {
                is_uploader = false;
                earlier.push(histories.owner().and_then(|owner| policies.of(&owner.members)));
            }
        }
        let precedent = match (policies.of(&members), earlier.into_iter().collect::<Option<Vec<Keep>>>()) {
            (Some(keep), _) => Precedent::Recorded(keep),
            (None, Some(all)) => {
                all.into_iter().reduce(Keep::union).map_or(Precedent::None, Precedent::Inherited)
            }
            (None, None) => Precedent::Unknown { is_uploader: is_uploader && !written.is_empty() },
        };
        let calendar = policies.calendar_of(&members);
        Ok(Self { bucket, node, members, policies, calendar, written, precedent })
    }

    /// Takes the node's calendar, unless the archive has a later one.
    #[must_use]
    pub fn with_calendar(self, calendar: Calendar) -> Self {
        Self { calendar: self.calendar.later(calendar), ..self }
    }

    /// The retention in the cluster's record.
    #[must_use]
    pub const fn recorded(&self) -> Option<Keep> {
        if let Precedent::Recorded(keep) = self.precedent { Some(keep) } else { None }
    }

    /// The retention that applies without the operator's word; none if it is unknown. `own` is the node's setting, and
    /// `is_inherited` says whether that has been in force for this archive since version 0.2.0.
    #[must_use]
    pub const fn retention(&self, own: Keep, is_inherited: bool) -> Option<Keep> {
        match self.precedent {
            Precedent::Recorded(keep) | Precedent::Inherited(keep) => Some(keep),
            Precedent::Unknown { is_uploader } if !(is_uploader && is_inherited) => None,
            Precedent::Unknown { .. } | Precedent::None => Some(own),
        }
    }

    /// Whether a retention keeps nothing that the record does not, so that no other node can prune too much without it.
    #[must_use]
    pub fn lowers(&self, keep: Keep) -> bool {
        self.recorded().is_none_or(|recorded| recorded.union(keep) == recorded)
    }

    /// Lists the cluster's snapshots that a retention does not keep.
    ///
    /// # Errors
    /// If the archive is unavailable.
    pub fn expiring(&self, keep: Keep) -> Result<Vec<Archived>, ArchiveError> {
        let mut all = Vec::new();
        for name in &self.written {
            let mut series = Series::read(self.bucket, name)?;
            let authors = series.authors();
            series.histories.attribute(&authors);
            let Some(history) = series.histories.of(&self.members) else { continue };
            let ids = expired(&series, history, keep, &self.calendar);
            all.extend(series.snapshots().into_iter().filter(|it| ids.contains(&it.snapshot)));
        }
        Ok(all)
    }

    /// Records the cluster's retention, unless the archive has it already.
    ///
    /// # Errors
    /// If the archive is unavailable or full.
    pub fn record(&self, keep: Keep) -> Result<(), ArchiveError> {
        if self.recorded() == Some(keep) && self.policies.calendar_of(&self.members) == self.calendar {
            return Ok(());
        }
        self.policies.record(self.bucket, self.node, &self.members, keep, &self.calendar)
    }
}
