//! Makes `SERVICE@latest` include everything that a running service has done so far.

use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::RequestError;
use sustain_proto::wire::{Call, Cursor, PowerState, Reply, Request, Response};
use sustain_proto::{Held, ServiceName};

use super::gather;
use super::lifecycle::{control, send};
use super::state::AdminState;
use super::types::ServiceCall;
use crate::failure::Failure;
use crate::service::requests::{self, Progress};
use crate::service::{Notes, ServiceHandle};

/// The longest wait for such a snapshot.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The longest interval whose next periodic snapshot is worth waiting for.
const INTERVAL_MAX: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where the snapshot must be.
#[derive(Clone, Copy)]
pub(super) enum Place {
    AnyNode,
    ThisNode,
}

/// Waits for the next snapshot. Without a primary, or with a slow one, the newest existing snapshot must do. The result
/// is then a warning for the operator, as it is if the snapshot lacks the guest's cache.
pub(super) async fn wait_for_current(
    state: &AdminState,
    service: &ServiceName,
    place: Place,
) -> Option<String> {
    let late = || {
        format!(
            "no new snapshot of {service} has arrived, so the latest one may lack recent writes; \
             `snapctl log {service}` shows when it was taken"
        )
    };
    let Ok(handle) = state.handle_of(service) else {
        // Pushed files change only by a push, but a service may be running on other nodes.
        return state.is_service(service).then(late);
    };
    let Ok(Some(mark)) = tokio::time::timeout(TIMEOUT, becomes_current(state, &handle, place)).await else {
        return Some(late());
    };
    may_lack_cache(state, &handle, mark).await.then(|| {
        format!(
            "the guest of {service} could not be told to sync, or did not finish in time, so the snapshot may lack \
             writes that were still in its cache; disk mode needs qemu-guest-agent in the guest for that"
        )
    })
}

/// Whether the guest has failed to sync for the snapshot `mark`, or its primary cannot be asked about that.
async fn may_lack_cache(state: &AdminState, handle: &ServiceHandle, mark: Held) -> bool {
    let is_disk_only = handle.report().await.is_some_and(|(_, health)| health.disk_only);
    if !is_disk_only {
        return false;
    }
    let call = Call::AnnotatedView(Cursor::default());
    let reply = if mark.term.node == state.cluster.node_id() {
        Ok(handle.call(call).await)
    } else {
        state.cluster.call(mark.term.node, handle.name().clone(), call, TIMEOUT).await
    };
    match reply {
        // The snapshot that was beginning when the mark was given may have taken the request to sync.
        Ok(Reply::AnnotatedView(_, notes)) => {
            Notes::decode(&notes).unsynced_seq.is_some_and(|seq| seq.saturating_add(1) >= mark.seq)
        }
        Err(RequestError::Unspoken { .. }) => false,
        _ => true,
    }
}

/// Returns the first snapshot with all work from before the call, once the newest one is at least that.
async fn becomes_current(state: &AdminState, handle: &ServiceHandle, place: Place) -> Option<Held> {
    let service = handle.name();
    let mut mark = next_snapshot(state, service).await;
    if mark.is_none() {
        mark = final_snapshot(handle).await;
    }
    let mark = mark?;
    loop {
        match newest(state, service, place).await {
            // Another primary may have continued from an earlier state.
            Some(newest) if newest >= mark => return (newest.term.run() == mark.term.run()).then_some(mark),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// The last snapshot of a service, if that service is stopped.
async fn final_snapshot(handle: &ServiceHandle) -> Option<Held> {
    let (status, health) = handle.report().await?;
    if health.power != Some(PowerState::Stopped) {
        return None;
    }
    Some(Held { term: status.term?, seq: status.running_seq? })
}

/// The handler of [`SAVE`](super::routes::SAVE).
pub(super) async fn save(state: Arc<AdminState>, call: ServiceCall) -> Result<Option<Held>, Failure> {
    state.handle_of(&call.service)?;
    Ok(next_snapshot(&state, &call.service).await)
}

/// The first snapshot that includes all work so far, unless none is due soon. If the interval is long, the primary is
/// asked for an early one, which needs the service's key and wire version 7.
async fn next_snapshot(state: &AdminState, service: &ServiceName) -> Option<Held> {
    let interval = Duration::from_millis(state.settings_of(service)?.interval.as_millis());
    let handle = state.handle_of(service).ok()?;
    if interval > INTERVAL_MAX {
        if let Ok(Ok(Progress::Saving(next))) = send(control(state, &handle), &requests::Request::Save).await
        {
            return next;
        }
    }
    if interval >= TIMEOUT {
        return None;
    }
    let primary = (*handle.leader().borrow())?.node;
    if primary == state.cluster.node_id() {
        return handle.mark().await.ok();
    }
    match state.cluster.request(primary, Request::Mark { service: service.clone() }, TIMEOUT).await {
        Ok(Response::Mark(mark)) => Some(mark),
        _ => None,
    }
}

async fn newest(state: &AdminState, service: &ServiceName, place: Place) -> Option<Held> {
    match place {
        Place::AnyNode => gather::sorted(state, service).await.ok()?.last().map(|(_, newest)| *newest),
        Place::ThisNode => {
            let stored = state.store.snapshots_usable(service).into_iter();
            stored.map(|(info, _)| Held { term: info.term, seq: info.seq }).max()
        }
    }
}
