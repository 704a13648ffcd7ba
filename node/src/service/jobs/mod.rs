//! The parts of a service's task. Each owns its state, and the driver calls it with the shared [`Context`] and a view
//! of the state machine. Slow work runs in spawned tasks, whose results return through the driver's inbox.

pub(super) mod admission;
pub(super) mod apply;
pub(super) mod choose;
pub(super) mod cold_boot;
pub(super) mod conflicts;
pub(super) mod containers;
mod context;
pub(super) mod copy;
pub(super) mod demotion;
pub(super) mod drill;
pub(super) mod durability;
pub(super) mod fetch;
pub(super) mod guest_channel;
pub(super) mod hook;
pub(super) mod host;
pub(super) mod lag;
pub(super) mod log;
pub(super) mod merge;
pub(super) mod peers;
pub(super) mod probe;
pub(super) mod role_log;
pub(super) mod run_log;
pub(super) mod shared_pins;
mod state_file;

pub(super) use context::Context;
