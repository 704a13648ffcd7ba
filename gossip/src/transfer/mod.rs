//! Moves verified bytes between nodes.

pub(crate) mod download;
pub(crate) mod fan_out;
pub(crate) mod fetch;
pub(crate) mod in_flight;
pub(crate) mod list_cache;
pub(crate) mod serve;
