//! Logic: the clusters that have written to a series, and which of them owns it.
//!
//! A recovered cluster cannot know whether the original is gone, so it owns a series only until that writes again.
//!
//! ```text
//! original ── a recovered cluster uploads ─▶ recovered ── the original uploads ─▶ original
//!                                                ▲────────── `archive claim` ──────────┘
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;

use crate::layout::{SeriesName, Summary};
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
    /// The clusters from whose snapshots it may have been recovered.
    #[serde(default)]
    ancestors: Members,
    /// When its first upload began, in milliseconds since 1970.
    #[serde(default)]
    founded_ms: u64,
    /// When its operator last claimed the series.
    #[serde(default)]
    claimed_ms: Option<u64>,
    /// The directories that the cluster has had for earlier services or keys of the same name.
    #[serde(default)]
    replaces: BTreeSet<String>,
    /// Its last upload.
    pub head: Summary,
}

impl History {
    fn new(head: Summary, predecessors: Members) -> Self {
        Self {
            members: [head.node].into(),
            adopted: Members::new(),
            predecessors,
            ancestors: Members::new(),
            founded_ms: head.began_ms,
            claimed_ms: None,
            replaces: BTreeSet::new(),
            head,
        }
    }

    /// Whether another cluster has uploaded since this history began.
    pub(crate) fn is_older_than_head_of(&self, other: &Self) -> bool {
        self.founded_ms < other.head.began_ms
    }

    /// Whether this history may continue what another one had at this time.
    fn descends_from(&self, other: &Self, time_ms: u64) -> bool {
        other.is_of(&self.ancestors) && time_ms <= self.founded_ms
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

    /// Whether a snapshot that a node took at this time belongs to the owner, or to what the owner continues.
    #[must_use]
    pub fn is_main_line(&self, author: NodeId, time_ms: u64) -> bool {
        let Some((owner, history)) = self.owner().zip(self.of_author(author)) else { return true };
        !self.is_displaced(history) || owner.descends_from(history, time_ms)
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
        if at.is_none() {
            own.ancestors = self.owner().map(|owner| &owner.line() | &owner.ancestors).unwrap_or_default();
        }
        if is_claim {
            own.claimed_ms = Some(head.began_ms);
        }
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

    /// Records that this series has taken the place of other directories in a cluster.
    pub(crate) fn replace(&mut self, members: &Members, directories: impl IntoIterator<Item = String>) {
        if let Some(own) = self.0.iter_mut().find(|history| history.is_of(members)) {
            own.replaces.extend(directories);
        }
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

/// One of several series with the same service name.
#[derive(Debug, Clone, Copy)]
pub struct Namesake<'a> {
    /// Its name.
    pub name: &'a SeriesName,
    /// The clusters that have written to it.
    pub histories: &'a Histories,
}

impl<'a> Namesake<'a> {
    /// The oldest history that has replaced the other series by this one.
    fn successor_of(self, other: Self) -> Option<&'a History> {
        let directory = other.name.to_string();
        let all = self.histories.all().iter().filter(|history| history.replaces.contains(&directory));
        all.min_by_key(|history| history.founded_ms)
    }

    /// Whether this series has replaced the other one, and no original cluster has continued that since.
    fn supersedes(self, other: Self) -> Option<bool> {
        let successor = self.successor_of(other)?;
        let Some(former) = other.histories.owner() else { return Some(true) };
        Some(
            self.histories.of(&former.members).is_some()
                || former.head.began_ms <= successor.founded_ms
                || self.histories.owner()?.claimed_ms > former.claimed_ms,
        )
    }

    /// Whether this series has replaced the other one, to which no cluster that keeps its service has written since.
    #[must_use]
    pub fn has_replaced(self, other: Self) -> bool {
        let Some(successor) = self.successor_of(other) else { return false };
        let has_ended = |it: &History| it.head.is_deleted || it.head.began_ms <= successor.founded_ms;
        other.successor_of(self).is_none() && other.histories.all().iter().all(has_ended)
    }

    /// The histories of earlier clusters that may be the real one, while the owner's is only a rehearsal's. Nothing in
    /// an archive tells a rehearsal from a recovery until the original writes again or an operator claims the series.
    #[must_use]
    pub fn contenders(self, namesakes: &[Self]) -> Vec<&'a History> {
        let Some(owner) = self.histories.owner() else { return Vec::new() };
        let mut found: Vec<&History> =
            self.histories.all().iter().filter(|it| owner.follows(&it.members)).collect();
        if owner.claimed_ms.is_some() {
            return found;
        }
        for other in namesakes.iter().filter(|other| other.name != self.name) {
            for history in other.histories.all() {
                let is_earlier = !history.is_of(&owner.members) && history.founded_ms < owner.founded_ms;
                let is_copy = history.follows(&owner.members) || other.histories.is_displaced(history);
                if is_earlier && !is_copy && !history.head.is_deleted {
                    found.push(history);
                }
            }
        }
        found
    }

    /// Whether the records show that `recover` must prefer this series to the other one.
    #[must_use]
    pub fn prevails_over(self, other: Self) -> bool {
        let is_deleted = |it: Self| it.histories.owner().is_some_and(|owner| owner.head.is_deleted);
        match (self.supersedes(other), other.supersedes(self)) {
            (Some(supersedes), None) => supersedes,
            (None, Some(is_superseded)) => !is_superseded,
            // A deleted service has been brought back in place of its successor.
            (Some(_), Some(_)) => is_deleted(other) && !is_deleted(self),
            (None, None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{Held, SnapshotId, Term};

    use super::*;
    use crate::layout::Branch;
    use crate::record;
    use crate::standing::Lead;

    /// Records an upload by the cluster of one node.
    fn upload(histories: &mut Histories, number: u8, began_ms: u64, is_claim: bool) -> NodeId {
        let node = NodeId::from_bytes([number; 32]);
        let standing = Standing {
            node,
            members: [node].into(),
            lead: Lead::Files,
            branch: Vec::new(),
            is_current: true,
        };
        let latest = SnapshotId::from_bytes([number; 32]);
        let head = Summary { latest, node, began_ms, current_ms: began_ms, is_deleted: false, branch: None };
        histories.extend(&standing, head, &Members::new(), is_claim);
        node
    }

    /// Whether the series of a recreated service prevails. Cluster 2 has begun it at time 100, and cluster `writer` has
    /// last written the former series at `written_ms`.
    fn successor_prevails(writer: u8, written_ms: u64, is_claim: bool) -> bool {
        let names = ["1", "2"].map(|id| SeriesName::created("web".parse().unwrap(), id.repeat(32)));
        let mut former = Histories::default();
        upload(&mut former, writer, written_ms, false);
        let mut successor = Histories::default();
        let node = upload(&mut successor, 2, 100, is_claim);
        successor.replace(&[node].into(), [names[0].to_string()]);
        let former = Namesake { name: &names[0], histories: &former };
        let successor = Namesake { name: &names[1], histories: &successor };
        assert_ne!(successor.prevails_over(former), former.prevails_over(successor));
        successor.prevails_over(former)
    }

    #[test]
    fn a_recreated_service_yields_only_to_another_cluster_that_still_writes() {
        assert!(successor_prevails(2, 900, false), "a cut-off node or a wrong clock of the same cluster");
        assert!(successor_prevails(1, 50, false), "the original is gone");
        assert!(!successor_prevails(1, 900, false), "a rehearsal has recreated the service");
        assert!(successor_prevails(1, 900, true), "a former node has returned");
    }

    #[test]
    fn a_recovered_cluster_is_in_doubt_until_the_original_writes_or_it_claims_the_series() {
        let names = ["1", "2"].map(|id| SeriesName::created("web".parse().unwrap(), id.repeat(32)));
        let contenders = |chosen: &Histories, other: &Histories| {
            let all = [
                Namesake { name: &names[0], histories: chosen },
                Namesake { name: &names[1], histories: other },
            ];
            all[0].contenders(&all).iter().map(|history| history.head.node).collect::<Vec<_>>()
        };
        let none = Histories::default();
        let mut histories = Histories::default();
        let original = upload(&mut histories, 1, 50, false);
        assert_eq!(contenders(&histories, &none), []);
        let mut recreated = Histories::default();
        upload(&mut recreated, 2, 100, false);
        assert_eq!(contenders(&recreated, &histories), [original], "a rehearsal has recreated the service");
        assert_eq!(contenders(&histories, &recreated), []);
        upload(&mut histories, 2, 100, false);
        assert_eq!(contenders(&histories, &none), [original]);
        let mut claimed = histories.clone();
        upload(&mut claimed, 2, 150, true);
        assert_eq!(contenders(&claimed, &none), []);
        upload(&mut histories, 1, 150, false);
        assert_eq!(contenders(&histories, &none), []);
    }

    #[test]
    fn a_claim_keeps_the_snapshots_from_before_the_recovery_on_the_main_line() {
        let mut histories = Histories::default();
        let original = upload(&mut histories, 1, 50, false);
        upload(&mut histories, 2, 100, false);
        upload(&mut histories, 1, 150, false);
        let recovered = upload(&mut histories, 2, 200, true);
        assert!(histories.is_main_line(original, 50) && histories.is_main_line(recovered, 200));
        assert!(!histories.is_main_line(original, 150));
    }

    #[test]
    fn the_histories_are_frozen() {
        let node = |number: u8| NodeId::from_bytes([number; 32]);
        let term = Term { counter: 3, node: node(0x11), nonce: 300 };
        let greatest_term = Term { counter: 4, ..term };
        let head = Summary {
            latest: SnapshotId::from_bytes([0x33; 32]),
            node: term.node,
            began_ms: 8,
            current_ms: 9,
            is_deleted: true,
            branch: Some(Branch { term, greatest_term, position: Held { term, seq: 42 }, time_ms: 7 }),
        };
        let history = History {
            members: [term.node].into(),
            adopted: [node(2)].into(),
            predecessors: [node(3)].into(),
            ancestors: [node(4)].into(),
            founded_ms: 5,
            claimed_ms: Some(6),
            replaces: ["web.0102".to_owned()].into(),
            head,
        };
        crate::frozen::assert_values(
            "archive-histories",
            &[Histories(vec![history])],
            |value| record::with_hash(&serde_json::to_string(value).unwrap()).into_bytes(),
            |bytes| record::decode(bytes).unwrap(),
        );
    }
}
