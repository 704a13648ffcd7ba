//! The path of an operator's request from any node to the primary. Both ends need the service's key, so a node that
//! only stores snapshots can neither send a request nor answer one.

mod client;
mod envelope;

pub(crate) use client::{ControlClient, SendError};
pub(crate) use envelope::{ControlServer, PAYLOAD_BYTES_MAX, Topic};

/// The store does not provide the key yet, so every request is refused.
pub(crate) const fn control_key(
    _: &sustain_store::Store,
    _: &sustain_proto::ServiceName,
) -> Option<[u8; 32]> {
    None
}
