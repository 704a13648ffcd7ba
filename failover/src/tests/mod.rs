//! Tests of the state machine, most of them in a simulated cluster.

mod channel;
mod cluster;
mod first_boot;
mod handover;
mod merging;
mod orders;
pub(crate) mod sim;
pub(crate) mod stores;
mod synchronous;
