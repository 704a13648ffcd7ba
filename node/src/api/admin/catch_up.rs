//! Before files are pushed or collected at a node that lacks what others have of the service: that comes here first.

use std::sync::Arc;

use sustain_gossip::LineView;
use sustain_proto::{Held, ServiceName, SnapshotId, Term};
use sustain_store::PushLineage;
use tokio::time::Instant;

use super::gather::Watch;
use super::routes::AdminState;
use crate::limits;
use crate::ops::operations::{Failure, from_newest};
use crate::replica::spread::mark_now;

/// A node that has just started has not reached the others yet, and knows what was there when it ended.
pub(super) async fn until_peers_answer(state: &AdminState) {
    let until = state.started + limits::PEERS_PATIENCE;
    while Instant::now() < until && state.cluster.peers().iter().any(|peer| !peer.reachable) {
        tokio::time::sleep(limits::PEERS_LOOK).await;
    }
}

/// Snapshots that the cluster keeps of a service in the line that has the newest, but for those that a rebase has
/// replaced: these may be nowhere any more. The newest first, with the greatest term of all lines.
async fn kept(state: &AdminState, service: &ServiceName) -> Option<(Term, Vec<SnapshotId>)> {
    until_peers_answer(state).await;
    // Where a peer has something newer than what is known here, its server's word of it is waited for.
    state.cluster.known_snapshots(service).await;
    let lines = state.cluster.lines(service).await;
    let greatest = lines.iter().map(|line| line.term).max()?;
    Some((greatest, newest_first(&lines).into_iter().map(|(id, _)| id).collect()))
}

/// What is left in the line that has the newest snapshot. That need not be the greatest one: who collects while another
/// node pushes leads a line that the push is not in.
fn newest_first(lines: &[LineView]) -> Vec<(SnapshotId, Held)> {
    let left = |line: &LineView| {
        let mut left = line.snapshots.clone();
        left.retain(|(id, _)| !line.replaced.contains(id));
        left.sort_unstable_by_key(|(_, held)| std::cmp::Reverse(*held));
        left
    };
    let all = lines.iter().map(|line| (left(line), line.term));
    let newest = all.max_by_key(|(left, term)| (left.first().map(|(_, held)| *held), *term));
    newest.map(|(left, _)| left).unwrap_or_default()
}

async fn fetch(state: &AdminState, snapshot: SnapshotId) -> Result<(), Failure> {
    let fetched = state.cluster.gather(snapshot, Arc::<Watch>::default()).await;
    fetched.map(drop).map_err(|error| super::gather::failed(&error))
}

/// What a push continues: the newest snapshot of all, which comes here if need be. Where it can't be had the push
/// begins a line of its own with a greater term, and the others' line is kept beside it.
pub(super) async fn before_push(state: &AdminState, service: &ServiceName) -> PushLineage {
    let node = state.cluster.node_id();
    let newest = kept(state, service).await.and_then(|(term, kept)| Some((term, *kept.first()?)));
    let Some((term, snapshot)) = newest.filter(|(_, newest)| !state.store.has_snapshot(newest)) else {
        return from_newest(node);
    };
    let Err(failure) = fetch(state, snapshot).await else { return from_newest(node) };
    tracing::warn!(%service, snapshot = %snapshot.short(), error = failure.error, "pushed beside the newest snapshot");
    let term = Term { counter: term.counter.saturating_add(1), node, nonce: rand::random() };
    PushLineage::Explicit { term, origin: None, parents: Vec::new(), seq: 1 }
}

/// A generation is collected as a whole: what it has comes here first.
pub(super) async fn before_collection(state: &AdminState, service: &ServiceName) -> Result<(), Failure> {
    let kept = kept(state, service).await.map(|(_, kept)| kept).unwrap_or_default();
    for snapshot in kept.into_iter().filter(|snapshot| !state.store.has_snapshot(snapshot)) {
        fetch(state, snapshot).await.map_err(|failure| {
            let what = format!("{service} is collected when all of it is here: {}", failure.error);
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

    fn line(term: Term, snapshots: &[(u8, Held)], replaced: &[u8]) -> LineView {
        LineView {
            term,
            server: term.node,
            snapshots: snapshots.iter().map(|(number, held)| (id(*number), *held)).collect(),
            spread: BTreeSet::new(),
            replaced: replaced.iter().map(|number| id(*number)).collect(),
            merged: BTreeSet::new(),
        }
    }

    /// One node collected while another one pushed, and its line was the greater one. The next push, at a third node,
    /// went on from what was collected, took the other push's number, and was not the latest.
    #[test]
    fn a_push_goes_on_from_the_newest_snapshot_and_not_from_the_greatest_line() {
        let (eighth, ninth) = (Held { term: term(8, 1), seq: 8 }, Held { term: term(9, 2), seq: 9 });
        let collected = line(term(9, 7), &[(80, eighth)], &[]);
        let pushed = line(term(9, 2), &[(8, eighth), (9, ninth)], &[]);
        assert_eq!(newest_first(&[collected.clone(), pushed]), [(id(9), ninth), (id(8), eighth)]);
        // What both have is taken as the greater one has it, and what was replaced not at all.
        let old = line(term(8, 1), &[(8, eighth)], &[]);
        assert_eq!(newest_first(&[collected.clone(), old]), [(id(80), eighth)]);
        let replaced = line(term(9, 2), &[(9, ninth)], &[9]);
        assert_eq!(newest_first(&[collected, replaced]), [(id(80), eighth)]);
        assert_eq!(newest_first(&[]), []);
    }
}
