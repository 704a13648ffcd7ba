//! What the jobs of a service have found to be wrong on this node. The monitor judges what that means for the service.

use std::collections::BTreeMap;

use sustain_failover::Input;

use crate::service::status::Problem;

/// The kinds of problem, in rising order of importance. The status shows the most important one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProblemKind {
    /// The newest snapshot is long overdue.
    Overdue,
    /// The guest is paused because its disk cannot be read or written.
    Stalled,
    /// A standby could not take over.
    Standby,
    /// The last drill failed.
    Drill,
    /// This node should run a copy and does not.
    Copy,
    /// The last call of the hook failed, and this node is not the primary.
    StandbyHook,
    /// There is no primary, and this node cannot elect one.
    NoPrimary,
    /// The VM exited, and no other has started.
    Lost,
    /// A snapshot could not be fetched from the peers.
    Gather,
    /// The checkpoint log allows no takeover.
    Log,
    /// The newest durable snapshot survives fewer losses than the tolerance.
    Level,
    /// No new snapshot becomes durable.
    Lag,
    /// A reachable voter does not keep up with the log.
    Voter,
    /// The primary, which is another node, has a problem.
    Primary,
    /// Admission control serves no client.
    Admission,
    /// The service fails its probe, but the guest answers, or the probe is new and may be wrong.
    Probe,
    /// The last call of the hook failed on this node, which is the primary.
    Hook,
    /// A container or Docker itself does not work.
    Containers,
    /// The guest answers neither its probe nor its clients.
    Unhealthy,
    /// The guest's kernel has panicked.
    Panic,
    /// The interface of a guest on the LAN has no link.
    LanLink,
    /// Another branch cannot be merged.
    Merge,
    /// A rebase failed, so older snapshots cannot be dropped.
    Rebase,
    /// No snapshot can be taken.
    Snapshot,
    /// The guest's writes are limited, because there is too little space to save them.
    Space,
    /// Output waits for a commit.
    Output,
    /// The service could not be started here.
    Start,
    /// The service is stopped because it could not be powered on.
    Power,
    /// The key of the newest snapshot is missing.
    Key,
    /// This host cannot run the service.
    Host,
    /// Two processes use the key of one member.
    Duplicate,
    /// Two primaries cannot reach each other.
    Rival,
    /// A conflict or rollback waits for the operator.
    Conflict,
}

impl ProblemKind {
    /// The problems that an event from the VM thread ends.
    pub(crate) fn ended_by(event: &Input) -> &'static [Self] {
        match event {
            Input::Running { .. } => &[Self::Start, Self::Lost, Self::Gather, Self::Drill],
            Input::Gathered { .. } => &[Self::Gather],
            // These problems belong to the VM that is gone.
            Input::Exited { .. } | Input::StartFailed { .. } | Input::Stopped => {
                &[Self::Snapshot, Self::Rebase, Self::Merge]
            }
            _ => &[],
        }
    }
}

/// The description and start time of each current problem.
#[derive(Debug, Clone, Default)]
pub(crate) struct Problems(BTreeMap<ProblemKind, (String, u64)>);

impl Problems {
    /// Adds a problem, or updates its description and keeps its start time.
    pub(crate) fn set(&mut self, kind: ProblemKind, what: String, now_ms: u64) {
        let since_ms = self.0.get(&kind).map_or(now_ms, |(_, since_ms)| *since_ms);
        self.0.insert(kind, (what, since_ms));
    }

    pub(crate) fn has(&self, kind: ProblemKind) -> bool {
        self.0.contains_key(&kind)
    }

    /// The problems and their descriptions, the most important first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ProblemKind, &str)> {
        self.0.iter().rev().map(|(problem_kind, (what, _))| (*problem_kind, what.as_str()))
    }

    /// The description of the first of these that is present.
    pub(crate) fn first_of(&self, kinds: &[ProblemKind]) -> Option<&str> {
        kinds.iter().find_map(|kind| self.0.get(kind)).map(|(what, _)| what.as_str())
    }

    pub(crate) fn clear(&mut self, kinds: &[ProblemKind]) {
        self.0.retain(|kind, _| !kinds.contains(kind));
    }

    /// The most important problem.
    pub(crate) fn worst(&self, now_ms: u64) -> Option<Problem> {
        let (what, since_ms) = self.0.values().next_back()?;
        Some(Problem { what: what.clone(), age_ms: now_ms.saturating_sub(*since_ms) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_important_problem_is_shown_until_it_is_cleared() {
        let mut problems = Problems::default();
        problems.set(ProblemKind::Start, "the start failed".to_owned(), 100);
        problems.set(ProblemKind::NoPrimary, "no primary".to_owned(), 200);
        problems.set(ProblemKind::Start, "the start failed again".to_owned(), 300);
        let shown = problems.worst(1_100).unwrap();
        assert_eq!((shown.what.as_str(), shown.age_ms), ("the start failed again", 1_000));
        problems.clear(&[ProblemKind::Start, ProblemKind::Snapshot]);
        assert_eq!(problems.worst(1_100).unwrap().what, "no primary");
        problems.clear(&[ProblemKind::NoPrimary]);
        assert_eq!(problems.worst(1_100), None);
    }
}
