//! The retention of each cluster, which the archive records so that it outlives the nodes.

use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;
use sustain_store::{Calendar, Retention};

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::standing::Members;
use crate::{limits, record};

const DIRECTORY: &str = "retention";

/// The numbers of snapshots that an archive keeps of each service, besides the latest and the pinned ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep {
    /// The number of the newest uploads to keep.
    pub keep_last: u32,
    /// The number of hours of which to keep a snapshot.
    pub keep_hourly: u32,
    /// The number of days of which to keep a snapshot.
    pub keep_daily: u32,
    /// The number of weeks of which to keep a snapshot.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub keep_weekly: u32,
    /// The number of months of which to keep a snapshot.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub keep_monthly: u32,
    /// The number of years of which to keep a snapshot.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub keep_yearly: u32,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl Default for Keep {
    fn default() -> Self {
        Self { keep_last: 3, keep_hourly: 24, keep_daily: 30, ..Self::NOTHING }
    }
}

impl Keep {
    /// Keeps only the latest and the pinned snapshots.
    pub const NOTHING: Self =
        Self { keep_last: 0, keep_hourly: 0, keep_daily: 0, keep_weekly: 0, keep_monthly: 0, keep_yearly: 0 };

    /// A retention that keeps all that either does.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            keep_last: self.keep_last.max(other.keep_last),
            keep_hourly: self.keep_hourly.max(other.keep_hourly),
            keep_daily: self.keep_daily.max(other.keep_daily),
            keep_weekly: self.keep_weekly.max(other.keep_weekly),
            keep_monthly: self.keep_monthly.max(other.keep_monthly),
            keep_yearly: self.keep_yearly.max(other.keep_yearly),
        }
    }

    /// The same numbers, as the store applies them.
    #[must_use]
    pub const fn retention(self) -> Retention {
        let Self { keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly } = self;
        Retention { keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly }
    }
}

/// A change of the retention that a full archive has refused to record. It lapses once the record changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unrecorded {
    /// What the archive had recorded.
    pub from: Option<Keep>,
    /// What the operator has chosen.
    pub to: Keep,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Policy {
    members: Members,
    #[serde(flatten)]
    keep: Keep,
    #[serde(default, skip_serializing_if = "Calendar::is_empty")]
    time_zones: Calendar,
}

/// The forms of a record. Release 0.4 would ignore weeks, months and years, so a record with those has a form that it
/// takes for damage. It then prunes nothing.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Stored {
    LongTerm { long_term: Policy },
    Plain(Policy),
}

impl Stored {
    const fn of(policy: Policy) -> Self {
        if policy.keep.retention().is_long_term() {
            Self::LongTerm { long_term: policy }
        } else {
            Self::Plain(policy)
        }
    }

    fn into_policy(self) -> Policy {
        match self {
            Self::LongTerm { long_term: policy } | Self::Plain(policy) => policy,
        }
    }
}

/// The records of all clusters, each with the node after which it is named. A damaged one has no policy.
#[derive(Debug)]
pub struct Policies(Vec<(NodeId, Option<Policy>)>);

impl Policies {
    /// Reads the records.
    ///
    /// # Errors
    /// If the archive is unavailable.
    pub fn read(bucket: &Bucket) -> Result<Self, ArchiveError> {
        let mut all = Vec::new();
        for listed in bucket.list(DIRECTORY)? {
            let Some(node) = listed.node_in(DIRECTORY) else { continue };
            if all.len() == limits::POLICIES_MAX {
                let fault = "has too many objects";
                return Err(ArchiveError::Damaged { object: DIRECTORY.to_owned(), fault });
            }
            match record::read(bucket, &listed.name) {
                Err(ArchiveError::Damaged { .. }) => all.push((node, None)),
                stored => all.push((node, stored?.map(Stored::into_policy))),
            }
        }
        Ok(Self(all))
    }

    fn records<'a>(&'a self, members: &'a Members) -> impl Iterator<Item = &'a (NodeId, Option<Policy>)> {
        self.0.iter().filter(|(node, policy)| {
            members.contains(node) || policy.as_ref().is_some_and(|it| !it.members.is_disjoint(members))
        })
    }

    /// The retention of a cluster; none if it has no record, or a damaged one. Two nodes can each have made a record.
    #[must_use]
    pub fn of(&self, members: &Members) -> Option<Keep> {
        let all: Option<Vec<Keep>> = self.records(members).map(|(_, it)| Some(it.as_ref()?.keep)).collect();
        all?.into_iter().reduce(Keep::union)
    }

    /// The calendar by which a cluster's retention counts days.
    #[must_use]
    pub fn calendar_of(&self, members: &Members) -> Calendar {
        let policies = self.records(members).filter_map(|(_, policy)| policy.as_ref());
        policies.map(|policy| policy.time_zones.clone()).fold(Calendar::UTC, Calendar::later)
    }

    /// Records the retention of a node's cluster.
    ///
    /// # Errors
    /// If the archive is unavailable or full.
    pub fn record(
        &self,
        bucket: &Bucket,
        node: NodeId,
        members: &Members,
        keep: Keep,
        calendar: &Calendar,
    ) -> Result<(), ArchiveError> {
        let mut names: Vec<NodeId> = self.records(members).map(|(name, _)| *name).collect();
        if names.is_empty() {
            names.push(node);
        }
        let policy = Stored::of(Policy { members: members.clone(), keep, time_zones: calendar.clone() });
        names.iter().try_for_each(|name| record::write(bucket, &format!("{DIRECTORY}/{name}"), &policy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_frozen() {
        let keep = Keep { keep_last: 1, keep_hourly: 2, keep_daily: 3, ..Keep::NOTHING };
        let members = Members::from([NodeId::from_bytes([0x11; 32])]);
        let policy = Policy { members: members.clone(), keep, time_zones: Calendar::UTC };
        let text = record::with_hash(&serde_json::to_string(&Stored::of(policy)).unwrap());
        let bytes = crate::frozen::assert_bytes("archive-retention", &[text.into_bytes()]).remove(0);
        let read = record::decode::<Stored>(&bytes).unwrap().into_policy();
        assert_eq!((read.members, read.keep), (members, keep));
        assert_eq!(DIRECTORY, "retention");
    }

    #[test]
    fn the_record_with_long_periods_and_a_zone_is_frozen() {
        let text = concat!(
            r#"{"long_term":{"members":[],"keep_last":1,"keep_hourly":2,"keep_daily":3,"keep_weekly":4,"#,
            r#""keep_monthly":5,"keep_yearly":6,"time_zones":[{"name":"Europe/Rome","since_ms":7}]}}"#
        );
        let read = serde_json::from_str::<Stored>(text).unwrap().into_policy();
        assert_eq!((read.keep.retention().total(), read.time_zones.name()), (21, "Europe/Rome"));
        assert_eq!(serde_json::to_string(&Stored::of(read)).unwrap(), text);
    }
}
