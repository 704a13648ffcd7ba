//! Lists a service's snapshots in the store.

use std::collections::BTreeSet;

use sustain_failover::Input;
use sustain_gossip::BranchView;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, NodeId, ServiceName, Stored, Term};
use sustain_store::{SnapshotInfo, Store};

use crate::names::members_ever;
use crate::service::command::{Command, Listing};
use crate::service::jobs::Context;

/// The task that lists the store. Only one runs at a time, however fast snapshots arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Lister {
    #[default]
    Idle,
    Running,
    /// The store has changed since the running task began.
    Outdated,
}

impl Lister {
    /// Lists the service's snapshots in the background. The result arrives as [`Command::Listed`].
    pub(super) fn start(&mut self, cx: &Context) {
        if *self != Self::Idle {
            *self = Self::Outdated;
            return;
        }
        *self = Self::Running;
        let store = cx.store.clone();
        let service = cx.service.clone();
        let inbox = cx.inbox.clone();
        let cluster = cx.cluster.clone();
        cx.spawn(async move {
            let branches = cluster.lines(&service).await;
            let name = service.clone();
            let members = members_ever(&cluster);
            let merged = branches.iter().flat_map(|branch| &branch.merged).copied().collect();
            let list = move || {
                let list = store.snapshots_usable(&name);
                let inherited = inherited(&store, &list, &members);
                Listing {
                    has_manifests: !list.is_empty() || !store.snapshots_known(&name).is_empty(),
                    stored: list.into_iter().map(listed).collect(),
                    merged,
                    inherited,
                    missing_key: store.lacks_key(&name),
                }
            };
            match tokio::task::spawn_blocking(list).await {
                Ok(listing) => {
                    for branch in branches.iter().filter(|branch| branch.server == cluster.node_id()) {
                        if let Some(last) = unlisted_last(branch, &listing.stored) {
                            let _ = inbox.send(Command::Unlisted(last)).await;
                        }
                    }
                    return Some(Command::Listed(Some(listing)));
                }
                Err(error) => tracing::error!(%error, "listing the store's snapshots failed"),
            }
            Some(Command::Listed(None))
        });
    }

    /// Records the end of a listing, and starts another if the store has changed meanwhile.
    pub(super) fn finished(&mut self, cx: &Context) {
        if std::mem::take(self) == Self::Outdated {
            self.start(cx);
        }
    }
}

/// Reads what the state machine must know of the store before it votes or elects. Blocks.
pub(super) fn read_for_election(store: &Store, service: &ServiceName, own: NodeId) -> [Input; 3] {
    let held: Vec<_> = store.snapshots_usable(service).into_iter().map(|one| listed(one).summary).collect();
    [
        Input::Readable(store.lacks_key(service).is_none()),
        Input::HasManifests(!held.is_empty() || !store.snapshots_known(service).is_empty()),
        Input::Known(offered(&held, own)),
    ]
}

/// Finds the pinned snapshots that no member of this cluster has taken.
fn inherited(store: &Store, list: &[(SnapshotInfo, bool)], members: &BTreeSet<NodeId>) -> BTreeSet<Held> {
    let mut foreign: Vec<&SnapshotInfo> = list.iter().map(|(info, _)| info).collect();
    foreign.retain(|info| !members.contains(&info.term.node));
    if foreign.is_empty() {
        return BTreeSet::new();
    }
    let pins = store.pins().unwrap_or_default();
    foreign.retain(|info| pins.iter().any(|pin| pin.snapshot == Some(info.id)));
    foreign.iter().map(|info| Held { term: info.term, seq: info.seq }).collect()
}

/// A snapshot is listed even if part of its base is still on peers.
fn listed((info, is_complete): (SnapshotInfo, bool)) -> Stored {
    let mut stored = Stored::from(info);
    stored.summary.whole = is_complete;
    stored
}

/// The snapshots that this node offers in an election: the complete ones, and the newest that it has taken over a
/// remote base. More of those would crowd the complete ones out of its ballot, and delay the fallback to them.
pub(super) fn offered(held: &[SnapshotSummary], own: NodeId) -> Vec<SnapshotSummary> {
    let newest = held.iter().rfind(|one| one.term.node == own).map(|one| one.id);
    held.iter().filter(|one| one.whole || Some(one.id) == newest).copied().collect()
}

/// Whether `after` has a snapshot that `before` lacks, and that the primary of `own` has not taken in its present run.
pub(super) fn has_new_rival(before: &[SnapshotSummary], after: &[SnapshotSummary], own: Term) -> bool {
    let known: BTreeSet<(Term, u64)> = before.iter().map(|one| (one.term, one.seq)).collect();
    after.iter().any(|one| one.term.run() != own.run() && !known.contains(&(one.term, one.seq)))
}

/// The last stored snapshot of a catalog's term, if the catalog does not list it under its current id.
fn unlisted_last(branch: &BranchView, stored: &[Stored]) -> Option<SnapshotSummary> {
    let last = stored
        .iter()
        .map(|one| one.summary)
        .filter(|one| one.term == branch.term)
        .max_by_key(|one| one.seq)?;
    branch.snapshots.iter().all(|(id, _)| *id != last.id).then_some(last)
}

#[cfg(test)]
mod tests {
    use sustain_proto::SnapshotId;

    use super::*;

    #[test]
    fn only_the_newest_own_snapshot_over_a_remote_base_is_offered() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let held = [(1, 1, true), (1, 5, false), (2, 6, false), (2, 7, false)].map(|(by, seq, whole)| {
            let id = SnapshotId::from_bytes([seq; 32]);
            let term = Term { counter: by.into(), node: node(by), nonce: 0 };
            SnapshotSummary { id, term, origin: None, seq: seq.into(), durable: false, whole }
        });
        assert_eq!(offered(&held, node(2)), [held[0], held[3]]);
        assert_eq!(offered(&held, node(3)), [held[0]]);
    }

    #[test]
    fn a_catalog_is_outdated_once_its_last_snapshot_is_rewritten() {
        let term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };
        let stored = |term, id, seq| {
            let id = SnapshotId::from_bytes([id; 32]);
            let summary = SnapshotSummary { id, term, origin: None, seq, durable: false, whole: true };
            Stored { summary, time_ms: 0, parents: Vec::new() }
        };
        let last = stored(term, 1, 7);
        let rewritten = stored(term, 2, 7);
        let winner = stored(Term { counter: 2, ..term }, 3, 9);
        let snapshots = vec![(last.summary.id, last.held())];
        let branch = BranchView {
            term,
            server: term.node,
            snapshots,
            spread: [].into(),
            replaced: [].into(),
            merged: [].into(),
        };
        assert_eq!(unlisted_last(&branch, &[last, winner.clone()]), None);
        assert_eq!(unlisted_last(&branch, &[rewritten.clone(), winner]), Some(rewritten.summary));
    }
}
