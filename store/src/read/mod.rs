//! The read path: queries, loading a snapshot's index, reading chunks, and restoring regions.

pub(crate) mod check;
pub(crate) mod chunk_reader;
pub(crate) mod content;
pub(crate) mod diff;
pub(crate) mod foreign;
pub(crate) mod loaded;
pub(crate) mod lost;
pub(crate) mod query;
pub(crate) mod reader;
pub(crate) mod restore;
pub(crate) mod selector;
pub(crate) mod supplied;
pub(crate) mod tree;
pub(crate) mod v1;
pub(crate) mod view;
