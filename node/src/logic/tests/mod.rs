//! Tests of the state machine, most of them in a simulated cluster.

mod channel;
mod cluster;
mod first_boot;
mod handover;
mod merging;
mod orders;
pub(super) mod sim;
pub(super) mod stores;
mod synchronous;
