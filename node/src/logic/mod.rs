//! The decisions of a node, as pure logic: events and the time go in, actions come out.
//!
//! Nothing here does I/O, reads a clock or makes its own randomness, so a whole cluster runs in one
//! process from a seed. The daemon turns actions into I/O and I/O into events.

mod action;
pub(crate) mod branches;
mod channel;
mod company;
mod count;
mod durable;
mod election;
mod event;
mod failures;
mod following;
mod gaps;
mod handover;
mod health;
mod history;
mod machine;
mod merges;
mod merging;
mod missing;
mod moving;
mod pace;
mod quorum;
mod state;
mod succession;
mod timing;
mod view;

#[cfg(test)]
mod tests;

pub use action::Action;
pub use channel::{Channel, ChannelOutput, ChannelView, SnapshotToken};
pub use election::{ElectionRule, NewestFirst, Stand, StaticPriority};
pub use event::Event;
pub use handover::{HandOver, HandOverStep};
pub use health::{Health, Verdict};
pub use history::{implied_durable, newest_of_lineage};
pub use machine::{Machine, MachineConfig};
pub use merges::{Head, Merges, heads};
pub use missing::Missing;
pub use pace::AskedPace;
pub use state::{Role, State};
pub use timing::Timing;
pub use view::Obstacle;
