//! Logic: the 32 bits in which a node tells its peers its [`Flag`]s and its [`ProblemKind`]s. The positions never
//! change.

use sustain_failover::pacing::PaceCause;
use sustain_failover::throttle::ThrottleCause;

use super::problems::ProblemKind;

/// A fact about a service on one node that is no fault by itself. The number is the position of its bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flag {
    /// The node is the primary, and has finished its takeover.
    Established = 0,
    /// The service is leaving its primary on purpose.
    HandingOver = 1,
    /// Part of the restored disk is still on other nodes, and no snapshot is taken until it has arrived.
    Loading = 8,
    /// Only what the guest has synced is protected. A service with a log has no copies, whose problem has this bit too.
    DiskOnly = 14,
    /// Snapshots are further apart than the interval, for one of the reasons of [`PaceCause`].
    Idle = 15,
    SlowCpu = 16,
    SlowDisk = 17,
    SlowReplication = 18,
    /// Part of the restored disk is still on other nodes, so the primary is not a full copy.
    Incomplete = 19,
    /// The nodes outside the primary's site can restore the newest snapshot.
    NewestOffSite = 20,
    /// They can restore the newest durable snapshot, or a later one.
    DurableOffSite = 21,
    /// Durable snapshots must reach such a node, and the primary reaches none.
    NoOtherSite = 22,
    /// The primary of a synchronous service reports its spare voters, which release 0.1 does not.
    VotersCounted = 25,
    /// A healthy majority of the voters remains after the loss of one, and of two.
    SpareVoter = 26,
    SecondSpareVoter = 27,
    /// The guest is slowed down, for one of the reasons of [`ThrottleCause`].
    ThrottledByReplication = 28,
    ThrottledBySnapshots = 29,
    /// The node's host has an idle processor. Standbys report this too.
    SpareCpu = 31,
}

impl From<ThrottleCause> for Flag {
    fn from(cause: ThrottleCause) -> Self {
        match cause {
            ThrottleCause::Replication => Self::ThrottledByReplication,
            ThrottleCause::Snapshots => Self::ThrottledBySnapshots,
        }
    }
}

impl From<PaceCause> for Flag {
    fn from(cause: PaceCause) -> Self {
        match cause {
            PaceCause::Idle => Self::Idle,
            PaceCause::Cpu => Self::SlowCpu,
            PaceCause::Disk => Self::SlowDisk,
            PaceCause::Replication => Self::SlowReplication,
        }
    }
}

/// The value of `HealthReport::conditions`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ConditionBits(pub(crate) u32);

impl From<Flag> for ConditionBits {
    fn from(flag: Flag) -> Self {
        Self(1 << flag as u32)
    }
}

impl From<ProblemKind> for ConditionBits {
    /// Peers cannot tell problems apart that share their bits, and do not learn of those that have none.
    fn from(problem_kind: ProblemKind) -> Self {
        Self(match problem_kind {
            ProblemKind::Power => 1 << 2,
            // A node that does not know bit 3 learns from bit 6 that the service is down.
            ProblemKind::LanLink => (1 << 3) | (1 << 6),
            ProblemKind::Stalled => 1 << 4,
            ProblemKind::Admission => 1 << 5,
            ProblemKind::Unhealthy | ProblemKind::Panic => 1 << 6,
            ProblemKind::Snapshot | ProblemKind::Overdue => 1 << 7,
            ProblemKind::Merge => 1 << 9,
            ProblemKind::Rebase => 1 << 10,
            ProblemKind::Rival => 1 << 11,
            ProblemKind::Duplicate => 1 << 12,
            ProblemKind::Drill => 1 << 13,
            ProblemKind::Copy => 1 << 14,
            ProblemKind::Output => 1 << 23,
            ProblemKind::Log => 1 << 24,
            ProblemKind::Probe => 1 << 30,
            _ => 0,
        })
    }
}

impl ConditionBits {
    /// Whether the bits report this flag or problem.
    pub(crate) fn has(self, wanted: impl Into<Self>) -> bool {
        let Self(mask) = wanted.into();
        mask != 0 && self.0 & mask == mask
    }

    pub(crate) fn with(self, added: impl Into<Self>) -> Self {
        Self(self.0 | added.into().0)
    }

    pub(crate) fn throttle(self) -> Option<ThrottleCause> {
        ThrottleCause::ALL.into_iter().find(|cause| self.has(Flag::from(*cause)))
    }
}

impl<T: Into<Self>> FromIterator<T> for ConditionBits {
    fn from_iter<I: IntoIterator<Item = T>>(all: I) -> Self {
        all.into_iter().fold(Self::default(), Self::with)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_conditions_of_version_6_are_frozen() {
        let bits: [ConditionBits; 7] = [
            Flag::VotersCounted.into(),
            Flag::SpareVoter.into(),
            Flag::SecondSpareVoter.into(),
            Flag::ThrottledByReplication.into(),
            Flag::ThrottledBySnapshots.into(),
            ProblemKind::Probe.into(),
            Flag::SpareCpu.into(),
        ];
        crate::frozen::assert_bytes("condition-6", &bits.map(|it| it.0.to_le_bytes().to_vec()));
    }

    #[test]
    fn the_conditions_of_version_7_are_frozen() {
        let bits: [ConditionBits; 2] = [Flag::DiskOnly.into(), ProblemKind::LanLink.into()];
        crate::frozen::assert_bytes("condition-7", &bits.map(|it| it.0.to_le_bytes().to_vec()));
    }
}
