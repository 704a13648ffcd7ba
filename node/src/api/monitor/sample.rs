//! Logic: a service's health, with the state of its voters if it is synchronous.

use std::ops::Deref;

use sustain_failover::outlook::voter_count;

use super::cost::LogTotals;
use crate::replica::scrub::LostData;
use crate::service::service_health::ServiceHealth;
use crate::service::{Flag, LogStatus};

/// What a verdict is based on.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    pub(crate) service_health: ServiceHealth,
    /// None if the service is asynchronous.
    pub(super) quorum: Option<Quorum>,
    /// The counters of the service's log; none unless this node leads it.
    pub(super) log: Option<LogTotals>,
    /// The log protects only what the guest has synced.
    pub(crate) is_disk_only: bool,
    /// Nobody has asked for asynchronous mode, and no other setting requires it.
    pub(super) is_async_unasked: bool,
    /// The data that is lost, until an operator has accepted that.
    pub(super) lost: Option<LostData>,
}

/// The voters of a synchronous service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quorum {
    /// Whether a majority follows the log.
    is_following: bool,
    /// How many can be lost while a healthy majority remains.
    spare: usize,
}

impl Quorum {
    /// How many more voters can be lost; none if output already waits.
    pub(super) fn spare(self) -> Option<usize> {
        self.is_following.then_some(self.spare)
    }
}

impl Sample {
    /// A sample of a synchronous service. Only its primary sees the log, and reports the spare voters to the other
    /// nodes. Those also count the healthy members themselves, because the report may be late or absent.
    pub(super) fn synchronous(
        service_health: ServiceHealth,
        is_primary: bool,
        log: Option<&LogStatus>,
    ) -> Self {
        let (voters, following) = match log {
            Some(LogStatus { voters, .. }) => (voters.len(), voters.iter().filter(|it| it.connected).count()),
            None => {
                let voters = voter_count(service_health.members);
                (voters, if is_primary { 0 } else { voters.min(service_health.reachable) })
            }
        };
        let majority = voters / 2 + 1;
        let healthy = following.min(service_health.reachable.saturating_sub(service_health.sick));
        let mut spare = healthy.saturating_sub(majority);
        let conditions =
            service_health.primary.as_ref().map(|primary| primary.conditions).unwrap_or_default();
        if conditions.has(Flag::VotersCounted) {
            let reported = [Flag::SpareVoter, Flag::SecondSpareVoter];
            spare = spare.min(reported.into_iter().filter(|condition| conditions.has(*condition)).count());
        }
        let quorum = Quorum { is_following: following >= majority, spare };
        Self {
            service_health: ServiceHealth { needs_majority: true, ..service_health },
            quorum: Some(quorum),
            log: log.map(LogTotals::from),
            is_disk_only: false,
            is_async_unasked: false,
            lost: None,
        }
    }

    pub(crate) const fn has_log(&self) -> bool {
        self.quorum.is_some()
    }

    /// Whether the settings ask for a log, but the primary has committed nothing in it yet.
    pub(super) fn awaits_commit(&self) -> bool {
        self.has_log() && self.primary.as_ref().is_some_and(|primary| !primary.is_committed)
    }

    /// What requires a majority, as the subject of a sentence.
    pub(super) const fn majority_rule(&self) -> &'static str {
        if self.is_disk_only {
            "disk mode"
        } else if self.has_log() {
            "synchronous mode"
        } else {
            "the service's type"
        }
    }
}

impl From<ServiceHealth> for Sample {
    fn from(service_health: ServiceHealth) -> Self {
        Self {
            service_health,
            quorum: None,
            log: None,
            is_disk_only: false,
            is_async_unasked: false,
            lost: None,
        }
    }
}

impl Deref for Sample {
    type Target = ServiceHealth;

    fn deref(&self) -> &ServiceHealth {
        &self.service_health
    }
}
