//! Logic: the overlay graph, the erasure code, and the assignment of fragments to nodes.

pub mod code;
pub mod holdings;
pub mod membership_view;
pub mod overlay;
