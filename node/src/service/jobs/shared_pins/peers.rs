//! The background work for the pins of a service: telling the peers, and fetching pinned snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_failover::pins::{PinReport, PinTable};
use sustain_proto::{Held, NodeId};
use sustain_store::NoProgress;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::limits::{PINS_CHECK, PINS_REFRESH, PINS_TIMEOUT};
use crate::service::control::{ControlClient, PinAnswer};

/// Exchanges tables with each peer at the start and after every change. A peer that does not take part yet asks by
/// itself when it starts to.
pub(super) async fn spread(control: ControlClient<'_>, mut reports: watch::Receiver<PinReport>) {
    let mut sent = PinTable::default();
    let mut informed = BTreeSet::<NodeId>::new();
    let mut since = Instant::now();
    loop {
        let report = reports.borrow_and_update().clone();
        if report.table != sent || since.elapsed() >= PINS_REFRESH {
            sent.clone_from(&report.table);
            informed.clear();
            since = Instant::now();
        }
        let mut peers = control.reachable_peers();
        peers.retain(|peer| !informed.contains(peer));
        if !peers.is_empty() {
            for (peer, answer) in control.exchange_pins(&report, peers, PINS_TIMEOUT).await {
                if let PinAnswer::Report(theirs) = answer
                    && theirs.table != sent
                    && control.handle.merge_pins(theirs.table).await.is_none()
                {
                    continue;
                }
                informed.insert(peer);
            }
        }
        if let Ok(Err(_)) = timeout(PINS_CHECK, reports.changed()).await {
            return;
        }
    }
}

/// Fetches the pinned snapshots that this node lacks, with growing pauses while none arrives.
pub(super) async fn fetch(control: ControlClient<'_>, mut reports: watch::Receiver<PinReport>) {
    let mut pause = PINS_CHECK;
    while reports.wait_for(|report| report.lacking().next().is_some()).await.is_ok() {
        // A new snapshot usually arrives by itself.
        sleep(PINS_CHECK).await;
        let report = reports.borrow().clone();
        fetch_unlisted(control, &report).await;
        let changed = reports.wait_for(|now| !now.lacking().eq(report.lacking()));
        let has_changed = timeout(pause, changed).await.is_ok();
        pause = if has_changed { PINS_CHECK } else { PINS_REFRESH.min(2 * pause) };
    }
}

/// Gathers the lacking snapshots that no catalog lists. Replication delivers the others, and spares the uplinks.
async fn fetch_unlisted(control: ControlClient<'_>, report: &PinReport) {
    let service = control.handle.name();
    let branches = control.cluster.lines(service).await;
    let mut wanted: BTreeSet<Held> = report.lacking().collect();
    for (_, listed) in branches.iter().flat_map(|branch| &branch.snapshots) {
        wanted.remove(listed);
    }
    if wanted.is_empty() || branches.is_empty() {
        return;
    }
    for answer in control.exchange_pins(report, control.reachable_peers(), PINS_TIMEOUT).await.into_values() {
        let PinAnswer::Report(theirs) = answer else { continue };
        for (snapshot, id) in theirs.held {
            if !wanted.contains(&snapshot) {
                continue;
            }
            match Box::pin(control.cluster.gather(id, Arc::new(NoProgress))).await {
                Ok(_) => {
                    wanted.remove(&snapshot);
                    control.handle.check_pins().await;
                    control.handle.refresh();
                }
                Err(error) => {
                    tracing::warn!(%service, error = error_chain(&error), "cannot fetch a pinned snapshot")
                }
            }
        }
    }
}
