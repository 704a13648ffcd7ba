//! The VM thread.

pub(crate) mod auxiliary;
pub(crate) mod cancel;
pub(crate) mod errors;
pub(crate) mod generation;
pub(crate) mod ingest;
pub(crate) mod lazy;
pub(crate) mod messages;
pub(crate) mod next_seq;
pub(crate) mod rebase;
pub(crate) mod restore;
pub(crate) mod running;
pub(crate) mod thread;
