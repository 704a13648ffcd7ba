//! Maintenance of the snapshots that this node stores, whether or not it runs their service: retention, durable
//! marks, following a rebase, scrubbing and repair.

pub(crate) mod ballot;
pub(crate) mod follow;
pub(crate) mod format;
pub(crate) mod purge;
pub(crate) mod repair;
pub(crate) mod retain;
pub(crate) mod scrub;
pub(crate) mod spread;
