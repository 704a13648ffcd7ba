//! Raises the limit on open files, and derives the client limit from it.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sustain_proto::ServiceName;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::events::{EventLog, Happening};
use crate::limits::{
    CLIENT_DESCRIPTORS, CLIENTS_MAX, CLIENTS_WATCH, DESCRIPTORS_RESERVED, DESCRIPTORS_WANTED,
};

/// Raises the soft limit to the wanted value, or to the hard limit if that is lower. Returns the resulting limit.
pub(crate) fn raise() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // None means unlimited.
    let (soft, hard) = (limit.current.unwrap_or(u64::MAX), limit.maximum.unwrap_or(u64::MAX));
    let wanted = DESCRIPTORS_WANTED.min(hard);
    if soft >= wanted {
        return soft;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: limit.maximum }) {
        Ok(()) => wanted,
        Err(error) => {
            tracing::warn!(%error, soft, wanted, "cannot raise the limit on open files");
            soft
        }
    }
}

/// The concurrent clients allowed per service.
pub(crate) fn clients_max(limit: u64, services: usize) -> usize {
    let left = limit.saturating_sub(DESCRIPTORS_RESERVED) / CLIENT_DESCRIPTORS;
    let each = usize::try_from(left).unwrap_or(usize::MAX) / services.max(1);
    each.clamp(1, CLIENTS_MAX)
}

/// Logs a problem when a service reaches its client limit. Runs until cancelled.
pub(crate) async fn watch_client_limit(
    service: ServiceName,
    (limit, slots): (usize, Arc<Semaphore>),
    events: Arc<EventLog>,
    cancel: CancellationToken,
) {
    let mut saturation = Saturation::default();
    while tokio::time::timeout(CLIENTS_WATCH, cancel.cancelled()).await.is_err() {
        if saturation.check(slots.available_permits(), limit) {
            let what =
                format!("the client limit ({limit} at a time) is reached: new clients wait for a free slot");
            events.add(Happening::Problem { service: Some(service.clone()), what });
        }
    }
}

/// Whether reaching the limit has been reported.
#[derive(Debug, Default)]
struct Saturation {
    reported: bool,
}

impl Saturation {
    /// Whether to report now: once, and again only after a quarter of the slots were free.
    fn check(&mut self, free: usize, limit: usize) -> bool {
        if free == 0 {
            return !std::mem::replace(&mut self.reported, true);
        }
        self.reported &= free < limit.div_ceil(4);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With the usual limit of 1,024 files, 512 clients left none for the VM, the store and the peers.
    #[test]
    fn clients_leave_descriptors_for_everything_else() {
        assert_eq!(clients_max(1_024, 1), 384);
        assert_eq!(clients_max(1_024, 3), 128);
        assert_eq!(clients_max(DESCRIPTORS_WANTED, 2), CLIENTS_MAX);
        assert_eq!(clients_max(u64::MAX, 1), CLIENTS_MAX);
        // Serving one is better than serving none.
        assert_eq!(clients_max(100, 1), 1);
        assert_eq!(clients_max(1_024, 0), 384);
    }

    #[test]
    fn the_limit_is_raised_as_far_as_it_may_be() {
        let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        let raised = raise();
        assert!(raised >= hard.min(DESCRIPTORS_WANTED));
        assert_eq!(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), raised);
    }

    #[test]
    fn the_client_limit_is_reported_once_until_slots_are_free_again() {
        let mut saturation = Saturation::default();
        let reported: Vec<_> =
            [5, 0, 0, 1, 0, 2, 0].into_iter().map(|free| saturation.check(free, 8)).collect();
        assert_eq!(reported, [false, true, false, false, false, false, true]);
    }
}
