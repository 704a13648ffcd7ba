//! Logic: capacity planning. Estimates what a cluster of a given size costs and survives.

mod copies_rule;
mod fragments_rule;
mod recovery_model;
pub(crate) mod study;
