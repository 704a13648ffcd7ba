//! The path of an operator's request from any node to the primary. Both ends need the service's key, so a node that
//! only stores snapshots can neither send a request nor answer one. The nodes also exchange their pins this way.

mod client;
mod envelope;
mod pins;
#[cfg(test)]
mod tests;

pub(crate) use client::{ControlClient, SendError};
pub(crate) use envelope::{ControlServer, Note, PAYLOAD_BYTES_MAX, Topic};
pub(crate) use pins::PinAnswer;
