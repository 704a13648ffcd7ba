//! Makes `SERVICE@latest` include everything that a running service has done so far.

use std::time::Duration;

use sustain_proto::wire::{Request, Response};
use sustain_proto::{Held, ServiceName};

use super::gather;
use super::state::AdminState;

/// The longest wait for such a snapshot.
const TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where the snapshot must be.
#[derive(Clone, Copy)]
pub(super) enum Place {
    AnyNode,
    ThisNode,
}

/// Waits for the next snapshot. Without a primary, or with a slow one, the newest existing snapshot must do.
pub(super) async fn wait_for_current(state: &AdminState, service: &ServiceName, place: Place) {
    let wait = async {
        let mark = next_snapshot(state, service).await?;
        while newest(state, service, place).await.is_none_or(|newest| newest < mark) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Some(())
    };
    let _ = tokio::time::timeout(TIMEOUT, wait).await;
}

/// The first snapshot that includes all work so far, unless none is due soon.
async fn next_snapshot(state: &AdminState, service: &ServiceName) -> Option<Held> {
    let interval = Duration::from_millis(state.settings_of(service)?.interval.as_millis());
    let handle = state.handle_of(service).ok().filter(|_| interval < TIMEOUT)?;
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
