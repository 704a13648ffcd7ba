//! Passes the requests of `snapctl console` and `snapctl exec` to the primary.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

use crate::api::admin::lifecycle::control;
use crate::api::admin::state::AdminState;
use crate::exit;
use crate::failure::Failure;
use crate::service::access::protocol::{AccessReply, AccessRequest, RAW_PART_BYTES, START_WAIT};
use crate::service::access::raw;
use crate::service::{PAYLOAD_BYTES_MAX, Topic};

/// Requests in flight from this node. A peer accepts 64 streams on the control lane, and elections need them too.
const IN_FLIGHT_MAX: usize = 24;

/// The average time between requests. A peer bans a node that sends more than 2,048 control messages a second, and
/// half of those are set aside for heartbeats.
const SPACING: Duration = Duration::from_micros(1_250);

/// How far requests may run ahead of that rate.
const BURST: Duration = Duration::from_millis(100);

/// The time that a request may take beyond its waits on the primary.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A request for a service's primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessCall {
    /// The service.
    pub service: ServiceName,
    /// The request.
    pub request: AccessRequest,
}

impl AccessCall {
    /// Creates a call.
    #[must_use]
    pub const fn new(service: ServiceName, request: AccessRequest) -> Self {
        Self { service, request }
    }
}

/// Says where a raw part of an upload belongs.
#[derive(Debug, Serialize, Deserialize)]
pub struct InputQuery {
    /// The service.
    pub service: ServiceName,
    /// The ticket of the session.
    pub ticket: u64,
    /// The position of the part in the upload.
    pub offset: u64,
}

/// Keeps the requests of all sessions within the limits of the control lane.
pub(super) struct Throttle {
    in_flight: Semaphore,
    next: Mutex<Instant>,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { in_flight: Semaphore::new(IN_FLIGHT_MAX), next: Mutex::new(Instant::now()) }
    }
}

impl Throttle {
    async fn admit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.in_flight.acquire().await.ok();
        let early = {
            let (mut next, now) = (self.next.lock(), Instant::now());
            *next = (*next).max(now) + SPACING;
            next.checked_sub(BURST).filter(|due| *due > now)
        };
        if let Some(due) = early {
            sleep_until(due).await;
        }
        permit
    }
}

pub(super) async fn relay(
    state: Arc<AdminState>,
    throttle: Arc<Throttle>,
    AccessCall { service, request }: AccessCall,
) -> Result<AccessReply, Failure> {
    let handle = state.handle_of(&service)?;
    let encoded =
        serde_json::to_vec(&request).map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    if encoded.len() > PAYLOAD_BYTES_MAX {
        return Err(Failure::new(
            exit::USAGE,
            format!("the request is longer than {} KiB", PAYLOAD_BYTES_MAX >> 10),
        )
        .with_hint("pass long data to a command on its standard input"));
    }
    let timeout = match request {
        AccessRequest::Start { .. } | AccessRequest::Upload { .. } => START_WAIT + TIMEOUT,
        _ => TIMEOUT,
    };
    let _permit = throttle.admit().await;
    let reply = control(&state, &handle).send(Topic::Access, &encoded, timeout).await;
    let reply =
        serde_json::from_slice::<Result<_, Failure>>(&reply.map_err(|error| error.into_failure(&service))?);
    let mut reply = reply
        .map_err(|error| Failure::new(exit::FAILURE, format!("invalid reply from the primary: {error}")))??;
    if let AccessReply::Console(part) = &mut reply {
        let primary = handle.leader().borrow().map(|term| term.node);
        let peer = state.cluster.peers().into_iter().find(|peer| Some(peer.peer.id) == primary);
        part.node = peer.map_or_else(|| state.config.name.clone(), |peer| peer.peer.name);
    }
    Ok(reply)
}

/// Passes a raw part of an upload to the primary, and returns the offset to continue at.
pub(super) async fn relay_input(
    state: Arc<AdminState>,
    query: InputQuery,
    body: Body,
) -> Result<u64, Failure> {
    let handle = state.handle_of(&query.service)?;
    let bytes = to_bytes(body, RAW_PART_BYTES).await;
    let bytes = bytes.map_err(|error| Failure::new(exit::USAGE, format!("cannot read the part: {error}")))?;
    raw::send(&state.cluster, &handle, query.ticket, query.offset, bytes.into()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_are_spaced_after_a_burst() {
        let (throttle, started) = (Throttle::default(), Instant::now());
        for _ in 0..200 {
            assert!(throttle.admit().await.is_some());
        }
        assert!(started.elapsed() >= SPACING * 200 - BURST);
    }
}
