//! Logic: the invariants of a simulation. Each checker is a separate type that sees every observation.

mod alarms;
mod audits;
mod bounds;
mod branches;
mod convergence;
mod cost;
mod coverage;
mod durability;
mod egress;
mod liveness;

use sustain_proto::SnapshotId;

use super::NodeNumber;
use super::leadership::Side;
use super::scenario::Scenario;
use super::world::World;
use crate::replication::logic::Part;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The checker that found it.
    pub checker: &'static str,
    /// The virtual time.
    pub at_ms: u64,
    /// A description.
    pub what: String,
}

/// An event that the checkers observe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Observation {
    /// A node has handled an event.
    Handled(NodeNumber),
    /// A node received bytes of a part.
    Fetched(NodeNumber, Part, u64),
    /// A node started to upload bytes of a part.
    Served(NodeNumber, Part, u64),
    /// A node synced a part.
    Synced(NodeNumber),
    /// A node changed its claim.
    Claimed(NodeNumber),
    /// A synced part was dropped.
    Dropped(Part),
    /// A primary reported a new level for this snapshot.
    Level(Side, SnapshotId),
    /// A node deleted a branch's catalog.
    Forgotten(NodeNumber),
    /// A node was reported for misbehaviour.
    Accused(NodeNumber, &'static str),
    /// The primary published a catalog.
    Published,
    /// The first node now considers the second alive (true) or dead.
    Liveness(NodeNumber, NodeNumber, bool),
    /// A node has started.
    Started(NodeNumber),
    /// A node is paused until this time.
    Stalled(NodeNumber, u64),
    /// A node has crashed.
    Crashed(NodeNumber),
    /// A node is lost with its disk.
    Lost(NodeNumber),
    /// Another fault started or ended.
    Fault,
    /// A second has passed.
    Second,
    /// The faults have ended, and the time for convergence has passed.
    Healed,
    /// The run ends.
    Ended,
}

/// An invariant.
pub(super) trait Checker: Send {
    /// The checker's name.
    fn name(&self) -> &'static str;

    /// Checks an observation. An error describes the violation.
    fn observe(&mut self, world: &World, observation: &Observation) -> Result<(), String>;

    /// This checker's value for [`Checks::moved_bytes`], if it measures one.
    fn moved_bytes(&self) -> Option<(u64, u64)> {
        None
    }
}

/// All checkers.
pub(super) struct Checks {
    all: Vec<Box<dyn Checker>>,
}

impl Checks {
    pub(super) fn new(scenario: &Scenario) -> Self {
        Self {
            all: vec![
                Box::new(durability::Durability),
                Box::new(coverage::Coverage::new(scenario)),
                Box::new(cost::Cost::default()),
                Box::new(convergence::Convergence::default()),
                Box::new(alarms::Alarms::default()),
                Box::new(egress::Egress::default()),
                Box::new(bounds::Bounds),
                Box::new(branches::Branches::default()),
                Box::new(liveness::Liveness),
                Box::new(audits::Audits::default()),
            ],
        }
    }

    /// The bytes downloaded because of membership changes, and the sum of the retained data at each change.
    pub(super) fn moved_bytes(&self) -> (u64, u64) {
        self.all.iter().find_map(|checker| checker.moved_bytes()).unwrap_or_default()
    }

    pub(super) fn observe(&mut self, world: &World, observation: &Observation) -> Vec<Violation> {
        let mut found = Vec::new();
        for checker in &mut self.all {
            if let Err(what) = checker.observe(world, observation) {
                found.push(Violation { checker: checker.name(), at_ms: world.now_ms, what });
            }
        }
        found
    }
}

/// The names of all checkers.
#[must_use]
pub fn names() -> [&'static str; 10] {
    [
        "durability",
        "coverage",
        "cost",
        "convergence",
        "alarms",
        "egress",
        "bounds",
        "lines",
        "liveness",
        "audits",
    ]
}
