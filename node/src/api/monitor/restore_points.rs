//! Lists the snapshots in this node's store that are worth offering for a rollback.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_proto::{Held, ServiceName, SnapshotId};
use sustain_store::{NamedPin, SnapshotInfo};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::api::admin::AdminState;

/// How long the services' tasks, and then the store, may take. The status must also answer while a disk hangs.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Only the newest snapshot of each such period is listed, as `keep-hourly` would retain it.
const PERIOD_MS: u64 = 3_600_000;

/// A snapshot to which `snapctl rollback` can return a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// When the snapshot was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The names of the snapshot's pins on this node.
    pub pins: Vec<String>,
}

/// The restore points of each service, newest first.
pub(crate) type RestorePoints = BTreeMap<ServiceName, Vec<RestorePoint>>;

/// Lists the restore points. A service is left out if its task or the store does not answer in time.
pub(crate) async fn list(state: &AdminState) -> RestorePoints {
    let mut asked = JoinSet::new();
    for service in state.services() {
        asked.spawn(async move {
            let branch = timeout(STEP_TIMEOUT, service.branch()).await.ok()??;
            Some((service.name().clone(), branch))
        });
    }
    let branches = asked.join_all().await.into_iter().flatten().collect();
    timeout(STEP_TIMEOUT, read_store(state, branches)).await.ok().flatten().unwrap_or_default()
}

async fn read_store(
    state: &AdminState,
    branches: Vec<(ServiceName, BTreeSet<Held>)>,
) -> Option<RestorePoints> {
    let guard = state.monitor.listing.clone().lock_owned().await;
    let store = state.store.clone();
    let read = move || {
        let _guard = guard;
        let pins = store.pins().ok()?;
        let mut all = RestorePoints::new();
        for (service, branch) in branches {
            let stored = store.snapshots_usable(&service).into_iter().map(|(info, _)| info).collect();
            all.insert(service, select(stored, &branch, &pins));
        }
        Some(all)
    };
    tokio::task::spawn_blocking(read).await.ok()?
}

/// Selects all pinned snapshots, and of the running branch the oldest snapshot and the newest of each period.
fn select(mut stored: Vec<SnapshotInfo>, branch: &BTreeSet<Held>, pins: &[NamedPin]) -> Vec<RestorePoint> {
    let position = |info: &SnapshotInfo| Held { term: info.term, seq: info.seq };
    // During a rebase the store has two forms of a snapshot. Pins name the newer form, which is listed later.
    stored.reverse();
    stored.sort_by_key(|info| Reverse((info.time_ms, info.seq)));
    stored.dedup_by_key(|info| position(info));
    let oldest = stored.iter().map(position).rfind(|held| branch.contains(held));
    let mut periods = BTreeSet::new();
    let mut points = Vec::new();
    for info in &stored {
        let own_pins = pins.iter().filter(|pin| pin.snapshot == Some(info.id));
        let pins: Vec<String> = own_pins.map(|pin| pin.name.as_str().to_owned()).collect();
        let is_newest_of_period =
            branch.contains(&position(info)) && periods.insert(info.time_ms / PERIOD_MS);
        if is_newest_of_period || oldest == Some(position(info)) || !pins.is_empty() {
            points.push(RestorePoint { time_ms: info.time_ms, snapshot: info.id, pins });
        }
    }
    points
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, Term};

    use super::*;

    fn snapshot(minute: u8) -> SnapshotInfo {
        SnapshotInfo {
            id: SnapshotId::from_bytes([minute; 32]),
            service: "mail".parse().unwrap(),
            base: None,
            parents: Vec::new(),
            term: Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 },
            origin: None,
            seq: minute.into(),
            time_ms: u64::from(minute) * 60_000,
            bytes: 1,
            bytes_new: 1,
            durable: true,
            level: None,
            came_from: Vec::new(),
        }
    }

    #[test]
    fn the_running_branch_is_thinned_to_hours_and_other_branches_need_a_pin() {
        let stored = [10, 20, 30, 50, 70, 80, 130, 200].map(snapshot);
        let branch = stored[..6].iter().map(|info| Held { term: info.term, seq: info.seq }).collect();
        let pins = [20, 130].map(snapshot).map(|info| NamedPin {
            name: format!("pin-{}", info.seq).parse().unwrap(),
            service: info.service,
            seq: info.seq,
            snapshot: Some(info.id),
            pinned_as: info.id,
        });
        let points = select(stored.to_vec(), &branch, &pins);
        let minutes: Vec<u64> = points.iter().map(|point| point.time_ms / 60_000).collect();
        assert_eq!(minutes, [130, 80, 50, 20, 10]);
        assert_eq!(points[3].pins, ["pin-20"]);
    }
}
