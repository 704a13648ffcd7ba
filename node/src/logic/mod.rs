//! A node's decisions as pure logic: events and the time go in, and actions come out.
//!
//! This layer performs no I/O, reads no clock and generates no randomness, so an entire cluster can run in one
//! process from a seed. The daemon turns actions into I/O, and I/O into events.

pub(crate) mod branches;
pub(crate) mod cache;
mod channel;
pub(crate) mod cpu;
pub(crate) mod disk_health;
mod durable;
mod effect;
mod election;
pub(crate) mod handover;
mod health;
mod history;
mod input;
mod jitter;
pub(crate) mod layout;
pub(crate) mod lease;
pub(crate) mod liveness;
mod machine;
mod membership;
mod merges;
mod merging;
mod missing;
pub(crate) mod observer;
pub(crate) mod operation;
pub(crate) mod outlook;
pub(crate) mod pacing;
pub(crate) mod pins;
mod rate_limit;
pub(crate) mod revival;
mod shutdown;
pub(crate) mod space;
mod state;
pub(crate) mod synchronous;
pub(crate) mod throttle;
mod timing;
mod view;
pub(crate) mod write_back;

#[cfg(test)]
mod tests;

pub use channel::{Channel, ChannelOutput, ChannelView, SnapshotToken};
pub(crate) use effect::Effect;
pub(crate) use election::reluctance::Reluctance;
pub use election::{ElectionRule, NewestFirst, Stand, StaticPriority};
pub use handover::{HandOver, HandOverStep};
pub use health::{Health, Verdict};
pub use history::{implied_durable, newest_of_lineage};
pub(crate) use input::Input;
pub use machine::{Machine, MachineConfig};
pub use merges::{Head, Merges, heads};
pub use missing::Missing;
pub use rate_limit::AskedPace;
pub(crate) use shutdown::Presence;
pub use state::{Role, State};
pub use timing::Timing;
pub use view::Obstacle;
