//! Logic: a service's vitals, with the state of its voters if it is synchronous.

use std::ops::Deref;

use crate::service::LogStatus;
use crate::service::vitals::Vitals;

/// The most voters that a log keeps, and so the most that a node which cannot see them assumes.
const VOTERS_ASSUMED_MAX: usize = 5;

/// What a verdict is based on.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    pub(crate) vitals: Vitals,
    /// None if the service is asynchronous.
    pub(super) quorum: Option<Quorum>,
}

/// The voters of a synchronous service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quorum {
    pub(super) voters: usize,
    pub(super) following: usize,
}

impl Quorum {
    /// How many more voters can be lost; none if output already waits.
    pub(super) const fn spare(self) -> Option<usize> {
        self.following.checked_sub(self.voters / 2 + 1)
    }
}

impl Sample {
    /// A sample of a synchronous service. Only its primary sees the log. The other nodes assume that the voters are
    /// among the reachable members, as they are soon after a loss.
    pub(super) fn synchronous(vitals: Vitals, is_primary: bool, log: Option<&LogStatus>) -> Self {
        let voters = if vitals.members == 4 { 3 } else { vitals.members.min(VOTERS_ASSUMED_MAX) };
        let quorum = match log {
            Some(LogStatus { voters, .. }) => {
                Quorum { voters: voters.len(), following: voters.iter().filter(|it| it.connected).count() }
            }
            None if is_primary => Quorum { voters, following: 0 },
            None => Quorum { voters, following: voters.min(vitals.reachable) },
        };
        Self { vitals: Vitals { needs_majority: true, ..vitals }, quorum: Some(quorum) }
    }

    pub(crate) const fn is_sync(&self) -> bool {
        self.quorum.is_some()
    }

    /// What requires a majority, as the subject of a sentence.
    pub(super) const fn majority_rule(&self) -> &'static str {
        if self.is_sync() { "synchronous mode" } else { "the service's type" }
    }
}

impl From<Vitals> for Sample {
    fn from(vitals: Vitals) -> Self {
        Self { vitals, quorum: None }
    }
}

impl Deref for Sample {
    type Target = Vitals;

    fn deref(&self) -> &Vitals {
        &self.vitals
    }
}
