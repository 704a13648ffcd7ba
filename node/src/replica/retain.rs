//! Which snapshots of plain files this node has kept by the cluster: those of lines whose server it is.
//!
//! The node that pushed is the server of its line. One that pushes, or rebases, what another node's line has brought
//! begins a line of its own that goes on from there, so that two that push at once are two lines and both are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sustain_gossip::{Cluster, Retain};
use sustain_proto::{Lineage, NodeId, ServiceName, Stored, Term, TermOrigin};
use sustain_store::{SnapshotInfo, Store, error_chain};
use tokio::sync::mpsc;

use crate::limits;
use crate::logic::heads;

/// Has what this node's store retains of a service kept, as the newest snapshot in it says.
pub(crate) async fn retain_files(cluster: &Cluster, store: &Store, service: &ServiceName) {
    let Some(newest) = newest(store, service).await else { return };
    let lines: Vec<Term> = cluster.lines(service).await.into_iter().map(|line| line.term).collect();
    let (term, origin) = line_after(&newest, cluster.node_id(), &lines);
    cluster.retain(retain(service.clone(), term, origin));
}

fn retain(service: ServiceName, term: Term, origin: Option<TermOrigin>) -> Retain {
    let (tolerance, warm, merged) = (limits::FILES_TOLERANCE, Vec::new(), BTreeSet::new());
    Retain { service, term, origin, tolerance, warm, merged }
}

/// The line in which this node has its store's snapshots kept: the greatest one if it is its own, else a new one.
/// Others let go of what a line lists when a greater one goes on from it.
fn line_after(newest: &SnapshotInfo, me: NodeId, lines: &[Term]) -> (Term, Option<TermOrigin>) {
    let greatest = lines.iter().copied().chain([newest.term]).max().unwrap_or(newest.term);
    let term = if greatest.node == me {
        greatest
    } else {
        Term { counter: greatest.counter.saturating_add(1), node: me, nonce: rand::random() }
    };
    let begun = || Some(TermOrigin { parent: newest.term, seq: newest.seq });
    (term, if term == newest.term { newest.origin } else { begun() })
}

/// The reigns of this node that ended with a snapshot which nothing continues, and which nobody has merged: perhaps
/// only this node has it.
async fn own_heads(
    cluster: &Cluster,
    store: &Store,
    service: &ServiceName,
) -> BTreeMap<Term, Option<TermOrigin>> {
    let merged = cluster.lines(service).await.into_iter().flat_map(|line| line.merged).collect();
    let (store, service) = (store.clone(), service.clone());
    let listed = tokio::task::spawn_blocking(move || store.snapshots(Some(&service)));
    let stored: Vec<Stored> = match listed.await {
        Ok(Ok(list)) => list.into_iter().map(stored).collect(),
        _ => Vec::new(),
    };
    let own = heads(&stored, &merged, &Lineage::default());
    let own = own.into_iter().map(|head| head.held.term).filter(|term| term.node == cluster.node_id());
    let origin = |term: Term| stored.iter().find(|one| one.summary.term == term)?.summary.origin;
    own.map(|term| (term, origin(term))).collect()
}

/// A snapshot as ancestry is decided from.
pub(crate) fn stored(info: SnapshotInfo) -> Stored {
    Stored { summary: info.summary(), time_ms: info.time_ms, parents: info.parents }
}

async fn newest(store: &Store, service: &ServiceName) -> Option<SnapshotInfo> {
    let (store, service) = (store.clone(), service.clone());
    let listed = tokio::task::spawn_blocking(move || store.snapshots(Some(&service)));
    match listed.await.ok()? {
        Ok(mut list) => list.pop(),
        Err(error) => {
            tracing::warn!(error = %error_chain(&error), "can't list the store's snapshots");
            None
        }
    }
}

/// When a node starts: has what is in its store kept, as far as nobody else says that it is. Of services in the
/// configuration, the lines that this node was the server of; what becomes of others their next server decides.
pub(crate) async fn retain_at_start(cluster: Cluster, store: Store, sustained: Vec<(ServiceName, u32)>) {
    let listed = store.clone();
    let services = tokio::task::spawn_blocking(move || listed.services().unwrap_or_default()).await;
    let services = services.unwrap_or_default();
    let mut others = Vec::new();
    for service in &services {
        let Some(newest) = newest(&store, service).await else { continue };
        let planned = sustained.iter().find(|(name, _)| name == service);
        let tolerance = planned.map_or(limits::FILES_TOLERANCE, |(_, tolerance)| *tolerance);
        let own = match planned {
            Some(_) => own_heads(&cluster, &store, service).await,
            None => BTreeMap::new(),
        };
        let newest_own =
            Some((newest.term, newest.origin)).filter(|(term, _)| term.node == cluster.node_id());
        for (term, origin) in own.into_iter().chain(newest_own).collect::<BTreeMap<_, _>>() {
            let retain = retain(service.clone(), term, origin);
            cluster.retain(Retain { tolerance, ..retain });
        }
        if newest_own.is_none() && planned.is_none() {
            others.push(service);
        }
    }
    // Whoever is the server of the others may have to be heard of first; and of several that find nobody one is to be
    // the first.
    tokio::time::sleep(limits::UNCOVERED_PATIENCE + rand_of(limits::UNCOVERED_PATIENCE)).await;
    for service in others {
        let Some(newest) = newest(&store, service).await else { continue };
        let lines = cluster.lines(service).await;
        if !lines.iter().any(|line| line.snapshots.iter().any(|(id, _)| *id == newest.id)) {
            retain_files(&cluster, &store, service).await;
        }
    }
}

/// A store that was lost gets back what this node had pushed, or an older generation has gone: the node goes on having
/// kept what there is now. That is no reason for a line that is greater than the others'.
pub(crate) async fn retain_returned(
    cluster: Cluster,
    store: Store,
    mut returned: mpsc::Receiver<ServiceName>,
) {
    while let Some(service) = returned.recv().await {
        let Some(newest) = newest(&store, &service).await else { continue };
        let greatest = cluster.lines(&service).await.into_iter().map(|line| line.term).max();
        if greatest.is_some_and(|term| term.node == cluster.node_id()) {
            retain_files(&cluster, &store, &service).await;
        } else if newest.term.node == cluster.node_id() {
            cluster.retain(retain(service, newest.term, newest.origin));
        }
    }
}

fn rand_of(longest: Duration) -> Duration {
    longest.mul_f64(rand::random::<f64>())
}
