//! The read path: queries, loading a snapshot's index, reading chunks, and restoring regions.

pub(crate) mod chunk_reader;
pub(crate) mod foreign;
pub(crate) mod loaded;
pub(crate) mod located;
pub(crate) mod query;
pub(crate) mod reader;
pub(crate) mod restore;
pub(crate) mod selector;
