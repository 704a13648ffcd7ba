//! Fetches the snapshots that this node lacks before it pushes or collects files.

use std::sync::Arc;

use sustain_gossip::BranchView;
use sustain_proto::{Held, ServiceName, SnapshotId, Term};
use sustain_store::PushLineage;
use tokio::time::Instant;

use super::gather::Watch;
use super::state::AdminState;
use crate::limits;
use crate::ops::operations::{Failure, from_newest};
use crate::replica::spread::mark_now;

/// Shortly after startup, waits for the peers: until they respond, the node knows only its state at shutdown.
pub(super) async fn wait_for_peers(state: &AdminState) {
    let until = state.started + limits::PEERS_PATIENCE;
    while Instant::now() < until && state.cluster.peers().iter().any(|peer| !peer.reachable) {
        tokio::time::sleep(limits::PEERS_LOOK).await;
    }
}

/// Returns the greatest term of all branches, and the replicated snapshots of the branch with the newest snapshot,
/// newest first. Snapshots that a rebase replaced are omitted, because they may no longer exist anywhere.
async fn replicated(state: &AdminState, service: &ServiceName) -> Option<(Term, Vec<SnapshotId>)> {
    wait_for_peers(state).await;
    // If a peer has something newer, this waits for the announcement from its primary.
    state.cluster.known_snapshots(service).await;
    let lines = state.cluster.lines(service).await;
    let greatest = lines.iter().map(|branch| branch.term).max()?;
    Some((greatest, newest_first(&lines).into_iter().map(|(id, _)| id).collect()))
}

/// The remaining snapshots of the branch with the newest snapshot. That need not be the greatest term: a node that
/// collects while another pushes starts a branch without that push.
fn newest_first(lines: &[BranchView]) -> Vec<(SnapshotId, Held)> {
    let remaining = |branch: &BranchView| {
        let mut remaining = branch.snapshots.clone();
        remaining.retain(|(id, _)| !branch.replaced.contains(id));
        remaining.sort_unstable_by_key(|(_, held)| std::cmp::Reverse(*held));
        remaining
    };
    let all = lines.iter().map(|branch| (remaining(branch), branch.term));
    let newest = all.max_by_key(|(remaining, term)| (remaining.first().map(|(_, held)| *held), *term));
    newest.map(|(remaining, _)| remaining).unwrap_or_default()
}

async fn fetch(state: &AdminState, snapshot: SnapshotId) -> Result<(), Failure> {
    let fetched = state.cluster.gather(snapshot, Arc::<Watch>::default()).await;
    fetched.map(drop).map_err(|error| super::gather::failed(&error))
}

/// Determines the parent of a push: the newest snapshot in the cluster, which is fetched if necessary. If it is
/// unavailable, the push starts a branch with a greater term, and the other branch is retained.
pub(super) async fn before_push(state: &AdminState, service: &ServiceName) -> PushLineage {
    let node = state.cluster.node_id();
    let newest =
        replicated(state, service).await.and_then(|(term, replicated)| Some((term, *replicated.first()?)));
    let Some((term, snapshot)) = newest.filter(|(_, newest)| !state.store.has_snapshot(newest)) else {
        return from_newest(node);
    };
    let Err(failure) = fetch(state, snapshot).await else { return from_newest(node) };
    tracing::warn!(%service, snapshot = %snapshot.short(), error = failure.error, "pushing to a new branch");
    let term = Term { counter: term.counter.saturating_add(1), node, nonce: rand::random() };
    PushLineage::Explicit { term, origin: None, parents: Vec::new(), seq: 1 }
}

/// Fetches all snapshots of a service, because a generation is collected as a unit.
pub(super) async fn before_collection(state: &AdminState, service: &ServiceName) -> Result<(), Failure> {
    let replicated = replicated(state, service).await.map(|(_, replicated)| replicated).unwrap_or_default();
    for snapshot in replicated.into_iter().filter(|snapshot| !state.store.has_snapshot(snapshot)) {
        fetch(state, snapshot).await.map_err(|failure| {
            let what = format!(
                "{service} cannot be collected until all of its snapshots are here: {}",
                failure.error
            );
            Failure { error: what, ..failure }
        })?;
    }
    mark_now(&state.cluster, &state.store, service).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sustain_proto::NodeId;

    use super::*;

    fn term(counter: u64, node: u8) -> Term {
        Term { counter, node: NodeId::from_bytes([node; 32]), nonce: 0 }
    }

    fn id(number: u8) -> SnapshotId {
        SnapshotId::of_manifest(&[number])
    }

    fn branch(term: Term, snapshots: &[(u8, Held)], replaced: &[u8]) -> BranchView {
        BranchView {
            term,
            server: term.node,
            snapshots: snapshots.iter().map(|(number, held)| (id(*number), *held)).collect(),
            spread: BTreeSet::new(),
            replaced: replaced.iter().map(|number| id(*number)).collect(),
            merged: BTreeSet::new(),
        }
    }

    /// Regression: one node collected while another pushed, and the collector's term was greater. The next push, on a
    /// third node, continued the collected branch, reused the other push's number, and did not become the latest.
    #[test]
    fn a_push_continues_the_newest_snapshot_rather_than_the_greatest_term() {
        let (eighth, ninth) = (Held { term: term(8, 1), seq: 8 }, Held { term: term(9, 2), seq: 9 });
        let collected = branch(term(9, 7), &[(80, eighth)], &[]);
        let pushed = branch(term(9, 2), &[(8, eighth), (9, ninth)], &[]);
        assert_eq!(newest_first(&[collected.clone(), pushed]), [(id(9), ninth), (id(8), eighth)]);
        // A snapshot on both branches takes its ID from the greater term. Replaced snapshots are ignored.
        let old = branch(term(8, 1), &[(8, eighth)], &[]);
        assert_eq!(newest_first(&[collected.clone(), old]), [(id(80), eighth)]);
        let replaced = branch(term(9, 2), &[(9, ninth)], &[9]);
        assert_eq!(newest_first(&[collected, replaced]), [(id(80), eighth)]);
        assert_eq!(newest_first(&[]), []);
    }
}
