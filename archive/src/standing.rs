//! Logic: what a node knows of a service, and whether that lets it replace the head of its cluster's history.

use std::collections::BTreeSet;

use sustain_proto::{Held, NodeId, Term};
use sustain_store::SnapshotInfo;

use crate::error::ArchiveError;
use crate::layout::{Branch, Summary};

/// The present and the former members of a cluster. Two such sets belong to one cluster if they intersect.
pub type Members = BTreeSet<NodeId>;

/// Who produces the snapshots of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lead {
    /// The snapshots are pushed files.
    Files,
    /// The node knows of no primary, or only of one that the other nodes may have replaced.
    Absent,
    /// The service runs.
    Running {
        /// The primary's term.
        term: Term,
        /// Whether the node reaches a majority of the members.
        has_majority: bool,
    },
}

/// What a node knows of a service at one moment.
#[derive(Debug, Clone)]
pub struct Standing {
    /// The node.
    pub node: NodeId,
    /// Its cluster.
    pub members: Members,
    /// Who produces the snapshots.
    pub lead: Lead,
    /// The node's complete snapshots of the running branch, oldest first.
    pub branch: Vec<SnapshotInfo>,
    /// Whether the service has no newer snapshot, and none is overdue.
    pub is_current: bool,
}

impl Standing {
    /// The term of the running branch.
    pub(crate) fn term(&self) -> Option<Term> {
        match self.lead {
            Lead::Files => self.branch.last().map(|newest| newest.term),
            Lead::Absent => None,
            Lead::Running { term, .. } => Some(term),
        }
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.term().is_some_and(|term| term.node == self.node)
    }

    /// Whether a head was written in another term than the running one. Version 0.2.0 records only its uploader.
    pub(crate) fn differs_from(&self, head: &Summary) -> bool {
        self.term().is_some_and(|term| match head.branch {
            Some(branch) => branch.term != term,
            None => head.node != term.node,
        })
    }

    /// Whether a head shows that another branch has replaced this node's. A majority overrules that, because a
    /// minority can have the greater term.
    pub(crate) fn is_superseded_by(&self, head: &Summary) -> bool {
        let Some(term) = self.term() else { return false };
        let Some(recorded) = head.branch else {
            // Version 0.2.0 records no term. A minority yields to any other node that has written during its own.
            let first = self.branch.iter().find(|snapshot| snapshot.term == term);
            return matches!(self.lead, Lead::Running { has_majority: false, .. })
                && head.node != term.node
                && head.node != self.node
                && first.is_some_and(|first| first.time_ms < head.began_ms);
        };
        let overrules = match self.lead {
            Lead::Running { has_majority, .. } => has_majority,
            _ => self.branch.last().is_some_and(|newest| newest.time_ms > recorded.time_ms),
        };
        term != recorded.term && term <= recorded.greatest_term && !overrules
    }

    /// When files were first pushed that a head lacks. A node that is cut off keeps calling such a head current.
    pub(crate) fn outdated_ms(&self, head: &Summary) -> Option<u64> {
        if self.lead != Lead::Files {
            return None;
        }
        let recorded = head.branch?;
        let newer = self.branch.iter().find(|it| Held { term: it.term, seq: it.seq } > recorded.position);
        newer.map(|it| it.time_ms)
    }

    /// Returns the head with which an upload that begins at `began_ms` replaces the present one.
    pub(crate) fn next_head(&self, head: Option<&Summary>, began_ms: u64) -> Result<Summary, ArchiveError> {
        let (term, newest) = self.term().zip(self.branch.last()).ok_or(ArchiveError::NotRunning)?;
        let position = Held { term: newest.term, seq: newest.seq };
        let current_ms = if self.is_current { began_ms } else { newest.time_ms.min(began_ms) };
        let mut greatest_term = term;
        if let Some(head) = head {
            if self.is_superseded_by(head) {
                return Err(ArchiveError::Superseded);
            }
            let seems_newer = !self.is_current && (current_ms..=began_ms).contains(&head.current_ms);
            let lags = match head.branch {
                Some(recorded) if recorded.term == term => position < recorded.position || seems_newer,
                Some(_) => newest.term != term && seems_newer,
                None => seems_newer,
            };
            if lags {
                return Err(ArchiveError::NotRunning);
            }
            greatest_term = head.branch.map_or(term, |recorded| recorded.greatest_term.max(term));
        }
        let branch = Some(Branch { term, greatest_term, position, time_ms: newest.time_ms });
        Ok(Summary { latest: newest.id, node: self.node, began_ms, current_ms, is_deleted: false, branch })
    }
}
