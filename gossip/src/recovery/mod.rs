//! Fetches snapshots from peers on demand.

pub(crate) mod gather;
mod pack_download;
pub(crate) mod plan;
pub(crate) mod rebuild;
pub(crate) mod remote;
pub(crate) mod renamed;
mod sources;
pub(crate) mod start;
