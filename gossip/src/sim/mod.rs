//! Logic: a deterministic simulation of a cluster of replicators, in one process and in virtual time.
//!
//! ```text
//!  Scenario ─▶ World: nodes (Replicator, disk), network, service, faults ──▶ observations ─▶ checkers ─▶ Outcome
//!                └──────────────── event queue, by time ◀────────────────┘
//! ```
//!
//! One seed decides everything. All iterated state is in ordered maps, so a seed replays a run exactly.

mod actions;
mod check;
mod disk;
mod disk_faults;
mod faults;
mod leadership;
mod lists;
mod net;
mod nodes;
#[cfg(test)]
mod pace_tests;
mod run;
mod scenario;
mod service;
pub(crate) mod signer;
mod swim;
#[cfg(test)]
mod tests;
mod trace;
mod world;

/// Identifies a simulated node, in order of joining.
pub type NodeNumber = u32;

pub use check::{Violation, names};
pub use faults::{Kinds, Mix};
pub use net::Link;
pub use run::{Outcome, run, run_mutant, run_traced};
pub use scenario::{Scenario, Size};
pub use service::Habits;
pub use world::Mutant;
