//! A node's decisions as pure logic: events and the time go in, and actions come out.
//!
//! This crate performs no I/O, reads no clock and generates no randomness, so an entire cluster can run in one
//! process from a seed. The daemon turns actions into I/O, and I/O into events.

#![expect(
    missing_docs,
    reason = "only this workspace uses the crate, and a name that says all has no comment"
)]

pub mod branches;
pub mod cache;
mod channel;
pub mod cpu;
pub mod disk_health;
mod durable;
mod effect;
mod election;
pub mod handover;
mod health;
mod history;
mod input;
mod jitter;
pub mod layout;
pub mod lease;
pub mod limits;
pub mod liveness;
mod machine;
mod membership;
mod merges;
mod merging;
mod missing;
pub mod observer;
pub mod operation;
pub mod outlook;
pub mod pacing;
pub mod pins;
mod rate_limit;
pub mod revival;
mod shutdown;
pub mod space;
mod state;
pub mod synchronous;
pub mod throttle;
mod timing;
mod view;
pub mod write_back;

#[cfg(test)]
#[path = "../../testdata/frozen/mod.rs"]
mod frozen;
#[cfg(test)]
mod tests;

pub use channel::{Channel, ChannelOutput, ChannelView, SnapshotToken};
pub use effect::Effect;
pub use election::reluctance::Reluctance;
pub use election::{ElectionRule, NewestFirst, Stand, StaticPriority};
pub use handover::{HandOver, HandOverStep};
pub use health::{Health, Verdict};
pub use history::{implied_durable, newest_of_lineage};
pub use input::Input;
pub use machine::{Machine, MachineConfig};
pub use merges::{Head, Merges, heads};
pub use missing::Missing;
pub use rate_limit::AskedPace;
pub use shutdown::Presence;
pub use state::{Role, State};
pub use timing::Timing;
pub use view::Obstacle;
