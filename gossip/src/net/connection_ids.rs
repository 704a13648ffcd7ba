//! Connection ids that remain recognisable after a restart.
//!
//! quinn's default ids are tagged per process, and packets with the tag of an earlier process are silently dropped.
//! After a crash and restart, peers would then wait for their connections to time out. With untagged ids, the node
//! answers such packets with a stateless reset, which peers accept because the reset key is stable across restarts.

use std::time::Duration;

use quinn::{ConnectionId, ConnectionIdGenerator};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

/// Long enough that ids do not collide.
const BYTES: usize = 12;

/// Generates random connection ids.
#[derive(Debug)]
pub(crate) struct RandomIds {
    random: StdRng,
}

impl RandomIds {
    /// `seed` must differ from run to run.
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self { random: StdRng::from_seed(seed) }
    }
}

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut bytes = [0; BYTES];
        self.random.fill_bytes(&mut bytes);
        ConnectionId::new(&bytes)
    }

    fn cid_len(&self) -> usize {
        BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
