//! Creates the keys and configuration of a new cluster, or of a node that joins one.

pub(crate) mod addresses;
pub(crate) mod join;
pub(crate) mod offer;
pub(crate) mod plan;
