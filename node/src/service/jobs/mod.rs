//! Background jobs.

pub(crate) mod admission;
pub(crate) mod conflicts;
pub(crate) mod copy;
pub(crate) mod demotion;
pub(crate) mod drill;
pub(crate) mod durability;
pub(crate) mod guest_channel;
pub(crate) mod hook;
pub(crate) mod host;
pub(crate) mod lag;
pub(crate) mod merge;
pub(crate) mod probe;
pub(crate) mod state_file;
