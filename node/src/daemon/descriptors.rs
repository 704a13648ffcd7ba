//! Raises the limit on open files, and derives the client limit from it.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Semaphore;

use crate::limits::{CLIENT_DESCRIPTORS, CLIENTS_MAX, DESCRIPTORS_RESERVED, DESCRIPTORS_WANTED};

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

/// The concurrent clients that the limit on open files allows per service. A gateway needs no socket for a client.
pub(crate) fn clients_max(limit: u64, services: usize, has_gateway: bool) -> usize {
    let (descriptors, most) = if has_gateway { (1, usize::MAX) } else { (CLIENT_DESCRIPTORS, CLIENTS_MAX) };
    let left = limit.saturating_sub(DESCRIPTORS_RESERVED) / descriptors;
    let each = usize::try_from(left).unwrap_or(usize::MAX) / services.max(1);
    each.clamp(1, most)
}

/// The number of clients that one service may have at a time.
pub(super) struct ClientLimit {
    slots: Arc<Semaphore>,
    limit: usize,
    saturation: Saturation,
}

impl ClientLimit {
    pub(super) fn new(limit: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(limit)), limit, saturation: Saturation::default() }
    }

    pub(super) fn slots(&self) -> Arc<Semaphore> {
        self.slots.clone()
    }

    /// Moves the limit to `wanted`, as far as that ends no connection. Returns a problem when the limit is reached.
    pub(super) fn check(&mut self, wanted: usize) -> Option<String> {
        if wanted > self.limit {
            self.slots.add_permits(wanted - self.limit);
            self.limit = wanted;
        } else {
            self.limit -= self.slots.forget_permits(self.limit - wanted);
        }
        let is_reached = self.saturation.check(self.slots.available_permits(), self.limit);
        is_reached
            .then(|| format!("the client limit ({wanted} at a time) is reached: further clients are refused"))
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
        assert_eq!(clients_max(1_024, 1, false), 384);
        assert_eq!(clients_max(1_024, 3, false), 128);
        assert_eq!(clients_max(DESCRIPTORS_WANTED, 2, false), CLIENTS_MAX);
        assert_eq!(clients_max(u64::MAX, 1, false), CLIENTS_MAX);
        assert_eq!(clients_max(20_000, 1, true), 19_744);
        // Serving one is better than serving none.
        assert_eq!(clients_max(100, 1, false), 1);
        assert_eq!(clients_max(1_024, 0, false), 384);
    }

    #[test]
    fn a_lower_client_limit_takes_effect_as_clients_leave() {
        let mut limit = ClientLimit::new(4);
        let clients = limit.slots().try_acquire_many_owned(3).unwrap();
        assert!(limit.check(2).is_some_and(|what| what.contains("(2 at a time)")));
        drop(clients);
        limit.check(2);
        assert_eq!(limit.slots().available_permits(), 2);
        limit.check(5);
        assert_eq!(limit.slots().available_permits(), 5);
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
