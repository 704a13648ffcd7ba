//! Replicates snapshots across the cluster.

pub mod audit;
pub(crate) mod driver;
pub mod logic;
pub(crate) mod storage;
