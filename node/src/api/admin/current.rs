//! Makes `SERVICE@latest` include everything that a running service has done so far.

use std::sync::Arc;
use std::time::Duration;

use sustain_proto::wire::{PowerState, Request, Response};
use sustain_proto::{Held, ServiceName};
use tokio::time::{sleep, timeout};

use super::gather;
use super::lifecycle::{control, send};
use super::state::AdminState;
use super::types::ServiceCall;
use crate::exit;
use crate::failure::Failure;
use crate::limits::GUEST_SYNC_PATIENCE;
use crate::service::ServiceHandle;
use crate::service::requests::{self, Progress};

/// The longest wait for such a snapshot, which has all that the guest has just written back.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The longest interval whose next periodic snapshot is worth waiting for.
const INTERVAL_MAX: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where the snapshot must be.
#[derive(Clone, Copy)]
pub(super) enum Place {
    AnyNode,
    ThisNode,
}

/// Which snapshots have all that a service had done when a command began.
pub(super) enum Current {
    /// The newest one does, because the snapshots are pushed files.
    Newest,
    /// This one and its successors do.
    From(Held),
    /// None is known to, for this reason. The command continues with the newest one, and exits with 3.
    Unknown(String),
}

impl Current {
    /// Says what the snapshot that a command has chosen may lack.
    pub(super) fn shortfall(self, service: &ServiceName, chosen_seq: u64) -> Option<String> {
        match self {
            Self::From(mark) if chosen_seq < mark.seq => Some(late(service)),
            Self::Newest | Self::From(_) => None,
            Self::Unknown(why) => Some(why),
        }
    }
}

fn late(service: &ServiceName) -> String {
    format!(
        "no new snapshot of {service} has arrived, so the latest one may lack recent writes; \
         `snapctl log {service}` shows when it was taken"
    )
}

/// Waits for a snapshot whose disk has all that the guest has written.
pub(super) async fn wait_for_disk(state: &AdminState, service: &ServiceName, place: Place) -> Current {
    // The programs of the command driver write their regions themselves.
    let has_cache = state.settings_of(service).is_some_and(|settings| settings.vm.is_some());
    wait(state, service, place, has_cache).await
}

/// Waits for a snapshot that restores all that the service has done, from its memory or its disk. Says what the latest
/// one may lack otherwise.
pub(super) async fn wait_for_current(
    state: &AdminState,
    service: &ServiceName,
    place: Place,
) -> Option<String> {
    let mut is_disk_only = false;
    if let Ok(handle) = state.handle_of(service) {
        is_disk_only = handle.status().await.is_some_and(|status| status.disk_only);
    }
    match wait(state, service, place, is_disk_only).await {
        Current::Newest | Current::From(_) => None,
        Current::Unknown(why) => Some(why),
    }
}

async fn wait(state: &AdminState, service: &ServiceName, place: Place, needs_sync: bool) -> Current {
    let Ok(handle) = state.handle_of(service) else {
        // Pushed files change only by a push, but a service may be running on other nodes.
        return if state.is_service(service) { Current::Unknown(late(service)) } else { Current::Newest };
    };
    let primary = *handle.leader().borrow();
    let mut synced = Ok(());
    if needs_sync {
        let outcome = timeout(GUEST_SYNC_PATIENCE, sync_guest(state, &handle)).await;
        synced = outcome.unwrap_or_else(|_| {
            Err(format!("it has not finished within {} s", GUEST_SYNC_PATIENCE.as_secs()))
        });
    }
    let Ok(Some(mark)) = timeout(TIMEOUT, becomes_current(state, &handle, place)).await else {
        return Current::Unknown(late(service));
    };
    if needs_sync && synced.is_ok() && primary.is_none_or(|term| term.run() != mark.term.run()) {
        synced = Err("another node has taken over".to_owned());
    }
    match synced {
        Err(why) if final_snapshot(&handle).await != Some(mark) => Current::Unknown(format!(
            "the guest of {service} could not be told to sync, so the snapshot's disk may lack recent writes: {why}"
        )),
        _ => Current::From(mark),
    }
}

/// Has the primary tell its guest to write its cache back.
async fn sync_guest(state: &AdminState, handle: &ServiceHandle) -> Result<(), String> {
    let request = requests::Request::Sync(rand::random());
    loop {
        let response = send(control(state, handle), &request).await;
        match response.map_err(|error| error.into_failure(handle.name()).error)? {
            Ok(Progress::Synced) => return Ok(()),
            Ok(Progress::Busy(why)) => return Err(why),
            Ok(_) => sleep(POLL_INTERVAL).await,
            Err(failure) if failure.exit_code == exit::PARTIAL => return Err(failure.error),
            Err(_) => return Err("its primary runs an older version; upgrade that node".to_owned()),
        }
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
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// The last snapshot of a service, if that service is stopped.
async fn final_snapshot(handle: &ServiceHandle) -> Option<Held> {
    let status = handle.status().await?;
    if status.power != Some(PowerState::Stopped) {
        return None;
    }
    Some(Held { term: status.term?, seq: status.running_seq? })
}

/// The handler of [`SAVE`](super::routes::SAVE).
pub(super) async fn save(state: Arc<AdminState>, call: ServiceCall) -> Result<Option<Held>, Failure> {
    state.handle_of(&call.service)?;
    Ok(next_snapshot(&state, &call.service).await)
}

/// The first snapshot that includes all work so far, unless none is due soon. A node with the service's key asks for it
/// at once, because the primary stretches the interval of a busy guest.
async fn next_snapshot(state: &AdminState, service: &ServiceName) -> Option<Held> {
    let interval = Duration::from_millis(state.settings_of(service)?.interval.as_millis());
    let handle = state.handle_of(service).ok()?;
    if let Ok(Ok(Progress::Saving(next))) = send(control(state, &handle), &requests::Request::Save).await {
        return next;
    }
    if interval > INTERVAL_MAX {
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
