//! A cluster of state machines in virtual time.

mod actions;
mod clients;
pub(crate) mod cluster;
pub(crate) mod faults;
pub(crate) mod logs;
pub(crate) mod merges;
