//! The stateful components that all operations build on, lowest first: keys, packs, the journal and the catalog.

pub(crate) mod capabilities;
pub(crate) mod catalog;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod packs;
