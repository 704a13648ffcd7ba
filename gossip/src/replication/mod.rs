//! The replication layer: keeps this node's share of every retained snapshot on its disk.
//!
//! - `logic` is the replicator, a pure state machine that decides what to fetch, serve, build and drop.
//! - `audit` decides when to verify that peers hold what they have acknowledged.
//! - `storage` is the replica store, the replicator's side of the disk.
//! - `driver` runs the replicator and the audits against the network and the replica store.

pub mod audit;
pub(crate) mod driver;
pub mod logic;
pub(crate) mod storage;
