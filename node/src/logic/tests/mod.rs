//! Tests of the state machine, most of them in a simulated cluster.

mod channel;
mod cluster;
mod handover;
mod merging;
pub(super) mod sim;
pub(super) mod stores;
