//! Logic: the overlay graph, the erasure code, and the assignment of fragments to nodes.

pub(crate) mod code;
pub(crate) mod holdings;
pub(crate) mod membership_view;
pub(crate) mod overlay;
