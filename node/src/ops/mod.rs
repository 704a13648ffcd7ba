//! Store commands. `snapctl` runs them directly on a local store, and the admin API runs them on the daemon's.

pub(crate) mod archived;
pub mod log;
pub(crate) mod logs;
pub mod operations;
pub(crate) mod snapshot_name;
pub mod upgrade;
pub mod upkeep;
pub mod verify;
