//! Logic: the clusters that have written to a series, and which of them owns it.
//!
//! A recovered cluster cannot know whether the original is gone, so it owns a series only until that writes again.
//!
//! ```text
//! original ── a recovered cluster uploads ─▶ recovered ── the original uploads ─▶ original
//!                                                ▲────────── `archive claim` ──────────┘
//! ```

use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;

use crate::layout::Summary;
use crate::standing::{Members, Standing};

/// The part of a series that one cluster has written. Its snapshots are those that the cluster's nodes have taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The cluster.
    pub members: Members,
    /// Further nodes whose snapshots it has uploaded, such as those of the cluster whose disk it was recovered from.
    adopted: Members,
    /// The clusters that take the series back by writing to it.
    predecessors: Members,
    /// Its last upload.
    pub head: Summary,
}

impl History {
    fn new(head: Summary, predecessors: Members) -> Self {
        Self { members: [head.node].into(), adopted: Members::new(), predecessors, head }
    }

    /// Whether the history belongs to this cluster.
    #[must_use]
    pub fn is_of(&self, members: &Members) -> bool {
        !self.members.is_disjoint(members)
    }

    /// Whether this history continues that of a cluster which has not written since.
    #[must_use]
    pub fn follows(&self, members: &Members) -> bool {
        !self.predecessors.is_disjoint(members)
    }

    /// The predecessors of a cluster that takes over from this one.
    fn line(&self) -> Members {
        &self.members | &self.predecessors
    }
}

/// The histories of a series. The first is the owner's, whose head `recover` returns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histories(Vec<History>);

impl Histories {
    /// Adds what the series' summary says beyond the recorded histories. Version 0.2.0 writes only the summary.
    pub(crate) fn with_summary(mut self, summary: Option<Summary>) -> Self {
        let Some(summary) = summary else { return self };
        let is_copy = summary.branch.is_some() && !self.0.is_empty();
        if is_copy || self.0.iter().any(|history| history.head == summary) {
            return self;
        }
        let writer = match self.position_of_author(summary.node) {
            Some(at) => History { head: summary, ..self.0.remove(at) },
            None => History::new(summary, self.owner().map(History::line).unwrap_or_default()),
        };
        self.0.insert(0, writer);
        self
    }

    /// All histories, beginning with the owner's.
    #[must_use]
    pub fn all(&self) -> &[History] {
        &self.0
    }

    /// The history whose head `recover` returns.
    #[must_use]
    pub fn owner(&self) -> Option<&History> {
        self.0.first()
    }

    /// The history of a cluster.
    #[must_use]
    pub fn of(&self, members: &Members) -> Option<&History> {
        self.0.iter().find(|history| history.is_of(members))
    }

    /// The history to which the snapshots of a node belong.
    #[must_use]
    pub fn of_author(&self, node: NodeId) -> Option<&History> {
        self.0.get(self.position_of_author(node)?)
    }

    fn position_of_author(&self, node: NodeId) -> Option<usize> {
        let as_member = self.0.iter().position(|history| history.members.contains(&node));
        as_member.or_else(|| self.0.iter().position(|history| history.adopted.contains(&node)))
    }

    /// Whether a history is a copy that has lost the series to its original, or has never had it.
    #[must_use]
    pub fn is_displaced(&self, history: &History) -> bool {
        self.owner().is_some_and(|owner| !owner.is_of(&history.members) && !owner.follows(&history.members))
    }

    /// Whether a node's cluster owns the series after its next upload.
    pub(crate) fn may_own(&self, standing: &Standing) -> bool {
        let Some(owner) = self.owner() else { return true };
        if let Some(own) = self.of(&standing.members) {
            return !self.is_displaced(own);
        }
        // An owner that has written since the recovered cluster began to run is not gone.
        let first = standing.branch.iter().find(|snapshot| standing.members.contains(&snapshot.term.node));
        first.is_none_or(|first| first.time_ms >= owner.head.began_ms)
    }

    /// Attributes the snapshots of unknown nodes to an owner that ran version 0.2.0, which recorded no members.
    pub(crate) fn attribute(&mut self, authors: &Members) {
        let unknown: Members =
            authors.iter().copied().filter(|node| self.of_author(*node).is_none()).collect();
        if let Some(owner) = self.0.first_mut().filter(|owner| owner.head.branch.is_none()) {
            owner.adopted.extend(unknown);
        }
    }

    /// Records an upload. `authors` are the nodes of which the series had snapshots before it.
    pub(crate) fn extend(&mut self, standing: &Standing, head: Summary, authors: &Members, is_claim: bool) {
        let owns = is_claim || self.may_own(standing);
        let at = self.0.iter().position(|history| history.is_of(&standing.members));
        let mut own = match (at, self.owner()) {
            (Some(at), _) => self.0.remove(at),
            (None, Some(owner)) if owns => History::new(head, owner.line()),
            (None, _) => History::new(head, Members::new()),
        };
        own.head = head;
        own.members.extend(&standing.members);
        // A summary of version 0.2.0 from a new member has looked like another cluster's.
        for part in self.0.iter().filter(|history| history.is_of(&standing.members)) {
            own.members.extend(&part.members);
            own.adopted.extend(&part.adopted);
        }
        self.0.retain(|history| !history.is_of(&standing.members));
        let inherited = standing.branch.iter().map(|snapshot| snapshot.term.node);
        own.adopted
            .extend(inherited.filter(|node| !authors.contains(node) && self.of_author(*node).is_none()));
        own.adopted = &own.adopted - &own.members;
        own.predecessors = if is_claim { Members::new() } else { &own.predecessors - &own.members };
        let at = if owns { 0 } else { at.unwrap_or(self.0.len()).min(self.0.len()) };
        self.0.insert(at, own);
    }

    /// Records that a cluster has deleted its service. Returns whether that is news.
    pub(crate) fn mark_deleted(&mut self, members: &Members) -> bool {
        match self.0.iter_mut().find(|history| history.is_of(members)) {
            Some(own) => !std::mem::replace(&mut own.head.is_deleted, true),
            None => false,
        }
    }

    /// Removes a history that is not the owner's.
    pub(crate) fn forget(&mut self, forgotten: &History) {
        if let Some(at) = self.0.iter().skip(1).position(|history| history == forgotten) {
            self.0.remove(at + 1);
        }
    }
}
