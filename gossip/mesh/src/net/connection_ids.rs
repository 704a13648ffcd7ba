//! Connection ids that name their endpoint, and remain recognisable after a restart.
//!
//! quinn's default ids are tagged per process, and packets with the tag of an earlier process are silently dropped.
//! After a crash and restart, peers would then wait for their connections to time out. With a fixed tag, the node
//! answers such packets with a stateless reset, which peers accept because the reset key is stable across restarts.

use std::time::Duration;

use quinn::{ConnectionId, ConnectionIdGenerator};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Long enough that ids do not collide.
const BYTES: usize = 12;

/// An id that starts with `tag`.
pub(crate) fn tagged(tag: [u8; 4], random: &mut impl Rng) -> ConnectionId {
    let mut bytes = [0; BYTES];
    random.fill_bytes(&mut bytes);
    bytes[..tag.len()].copy_from_slice(&tag);
    ConnectionId::new(&bytes)
}

/// Generates the ids of one endpoint.
#[derive(Debug)]
pub(crate) struct RandomIds {
    tag: [u8; 4],
    random: StdRng,
}

impl RandomIds {
    /// `seed` must differ from run to run.
    pub(crate) fn new(tag: [u8; 4], seed: [u8; 32]) -> Self {
        Self { tag, random: StdRng::from_seed(seed) }
    }
}

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        tagged(self.tag, &mut self.random)
    }

    fn cid_len(&self) -> usize {
        BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
