//! Requests replication of plain files, for the branches that this node publishes.
//!
//! The node that pushed a snapshot publishes its branch. A node that pushes onto or rebases another node's branch
//! starts its own branch from there, so two concurrent pushes form two branches and both are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::heads;
use sustain_gossip::{Cluster, Retain};
use sustain_proto::{Lineage, NodeId, ServiceName, Stored, Term, TermOrigin};
use sustain_store::{SnapshotInfo, Store};
use tokio::sync::mpsc;

use crate::limits;

/// Requests replication of the service's snapshots in this store, on the branch that follows from the newest one.
pub(crate) async fn retain_files(cluster: &Cluster, store: &Store, service: &ServiceName) {
    let Some(newest) = newest(store, service).await else { return };
    let branches: Vec<Term> = cluster.lines(service).await.into_iter().map(|branch| branch.term).collect();
    let (term, origin) = branch_after(&newest, cluster.node_id(), &branches);
    cluster.retain(retain(service.clone(), term, origin));
}

fn retain(service: ServiceName, term: Term, origin: Option<TermOrigin>) -> Retain {
    let (tolerance, warm, merged) = (limits::FILES_TOLERANCE, Vec::new(), BTreeSet::new());
    Retain { service, term, origin, tolerance, warm, merged }
}

/// The branch on which this node publishes its snapshots: the greatest one if that is its own, else a new one. Peers
/// release a branch's snapshots when a greater branch continues it.
fn branch_after(newest: &SnapshotInfo, me: NodeId, branches: &[Term]) -> (Term, Option<TermOrigin>) {
    let greatest = branches.iter().copied().chain([newest.term]).max().unwrap_or(newest.term);
    let term = if greatest.node == me {
        greatest
    } else {
        Term { counter: greatest.counter.saturating_add(1), node: me, nonce: rand::random() }
    };
    let begun = || Some(TermOrigin { parent: newest.term, seq: newest.seq });
    (term, if term == newest.term { newest.origin } else { begun() })
}

/// This node's terms that ended in a snapshot that nothing continues or has merged. Only this node may have it.
async fn own_heads(
    cluster: &Cluster,
    store: &Store,
    service: &ServiceName,
) -> BTreeMap<Term, Option<TermOrigin>> {
    let merged = cluster.lines(service).await.into_iter().flat_map(|branch| branch.merged).collect();
    let (store, service) = (store.clone(), service.clone());
    let listed = tokio::task::spawn_blocking(move || store.snapshots(Some(&service)));
    let stored: Vec<Stored> = match listed.await {
        Ok(Ok(list)) => list.into_iter().map(Stored::from).collect(),
        _ => Vec::new(),
    };
    let own = heads(&stored, &merged, &Lineage::default());
    let own = own.into_iter().map(|head| head.held.term).filter(|term| term.node == cluster.node_id());
    let origin = |term: Term| stored.iter().find(|one| one.summary.term == term)?.summary.origin;
    own.map(|term| (term, origin(term))).collect()
}

async fn newest(store: &Store, service: &ServiceName) -> Option<SnapshotInfo> {
    let (store, service) = (store.clone(), service.clone());
    let listed = tokio::task::spawn_blocking(move || store.snapshots(Some(&service)));
    match listed.await.ok()? {
        Ok(mut list) => list.pop(),
        Err(error) => {
            tracing::warn!(error = %error_chain(&error), "cannot list the store's snapshots");
            None
        }
    }
}

/// At startup, requests replication of the stored snapshots that no other node publishes. For configured services
/// that covers only the branches of which this node was the primary; their next primary decides about the others.
pub(crate) async fn retain_at_start(cluster: Cluster, store: Store, configured: Vec<(ServiceName, u32)>) {
    let listed = store.clone();
    let services = tokio::task::spawn_blocking(move || listed.services().unwrap_or_default()).await;
    let services = services.unwrap_or_default();
    let mut others = Vec::new();
    for service in &services {
        let Some(newest) = newest(&store, service).await else { continue };
        let planned = configured.iter().find(|(name, _)| name == service);
        let tolerance = planned.map_or(limits::FILES_TOLERANCE, |(_, tolerance)| *tolerance);
        let own = match planned {
            Some(_) => own_heads(&cluster, &store, service).await,
            None => BTreeMap::new(),
        };
        let newest_own =
            Some((newest.term, newest.origin)).filter(|(term, _)| term.node == cluster.node_id());
        for (term, origin) in own.into_iter().chain(newest_own).collect::<BTreeMap<_, _>>() {
            let retain = Retain { tolerance, ..retain(service.clone(), term, origin) };
            match planned {
                Some(_) => cluster.retain_periodic(retain),
                None => cluster.retain(retain),
            }
        }
        if newest_own.is_none() && planned.is_none() {
            others.push(service);
        }
    }
    // The publishers of the other services need time to be heard. The jitter lets one node go first if several find
    // none.
    tokio::time::sleep(limits::UNCOVERED_PATIENCE + jitter(limits::UNCOVERED_PATIENCE)).await;
    for service in others {
        let Some(newest) = newest(&store, service).await else { continue };
        let branches = cluster.lines(service).await;
        if !branches.iter().any(|branch| branch.snapshots.iter().any(|(id, _)| *id == newest.id)) {
            retain_files(&cluster, &store, service).await;
        }
    }
}

/// Publishes a service's current snapshots again after an emptied store has got this node's pushes back, or an older
/// generation was pruned. Neither justifies a branch greater than those of the peers.
pub(crate) async fn retain_returned(
    cluster: Cluster,
    store: Store,
    mut returned: mpsc::Receiver<ServiceName>,
) {
    while let Some(service) = returned.recv().await {
        let Some(newest) = newest(&store, &service).await else { continue };
        let greatest = cluster.lines(&service).await.into_iter().map(|branch| branch.term).max();
        if greatest.is_some_and(|term| term.node == cluster.node_id()) {
            retain_files(&cluster, &store, &service).await;
        } else if newest.term.node == cluster.node_id() {
            cluster.retain(retain(service, newest.term, newest.origin));
        }
    }
}

fn jitter(longest: Duration) -> Duration {
    longest.mul_f64(rand::random::<f64>())
}
