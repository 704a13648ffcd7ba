//! The recovery layer: fetches a snapshot from peers when this node needs it now.
//!
//! Replication minimises the primary's upload; recovery minimises latency, and so has its own scheduling.
//!
//! - `gather` fetches a whole snapshot: complete packs first (`pack_download`, scheduled by `plan`), then the
//!   remaining packs from fragments (`rebuild`).
//! - `start` opens a snapshot before all of it has arrived.
//! - `remote` fetches single chunks on demand, from the peers that `sources` ranks.
//! - `renamed` resolves snapshot ids from before a rebase.

pub(crate) mod gather;
mod pack_download;
pub(crate) mod plan;
pub(crate) mod rebuild;
pub(crate) mod remote;
pub(crate) mod renamed;
pub(crate) mod report;
mod sources;
pub(crate) mod start;
mod store_job;
