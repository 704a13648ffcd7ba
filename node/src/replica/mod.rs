//! Maintenance of the snapshots that this node stores, whether or not it runs their service: retention, durable
//! marks, following a rebase, scrubbing and repair. Also the replicas of checkpoint logs.

pub(crate) mod ballot;
mod budget;
pub(crate) mod capabilities;
pub(crate) mod carrier;
pub(crate) mod follow;
pub(crate) mod format;
pub(crate) mod log;
pub(crate) mod log_tails;
pub(crate) mod logged;
pub(crate) mod observers;
pub(crate) mod purge;
pub(crate) mod repair;
pub(crate) mod retain;
pub(crate) mod scrub;
pub(crate) mod spread;
