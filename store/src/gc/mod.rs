//! Garbage collection: decides which snapshots to keep, rebases generations, and removes what nothing needs.

mod adoption;
pub(crate) mod collect;
pub(crate) mod decision;
pub(crate) mod draft;
pub(crate) mod estimate;
pub(crate) mod growth;
pub(crate) mod holds;
pub(crate) mod key_rotation;
mod key_steps;
pub(crate) mod named_pins;
pub(crate) mod policy;
pub(crate) mod prune;
pub(crate) mod rebase;
pub(crate) mod retention;
pub(crate) mod retire;
pub(crate) mod space;
pub(crate) mod sparing;
