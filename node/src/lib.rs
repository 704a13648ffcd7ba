//! A node of sustain: the state machine of P2 (pure logic, in [`logic`]) and the daemon that wires it to
//! gossip, store and vmdriver.

pub mod admin;
pub mod clock;
pub mod config;
pub mod events;
pub mod limits;
pub mod log;
pub mod logic;
mod names;
pub mod operations;
pub mod upkeep;
pub mod verify;

mod changed_list;
mod daemon;
mod daemon_error;
mod descriptors;
mod dns;
mod drivers;
mod failure;
mod follow;
mod guest_dial;
mod handler;
mod holder;
mod http;
mod joined;
mod offered;
mod open_ports;
mod plan;
mod probe;
mod retain;
mod run_folder;
mod scrub;
mod service;
mod spread;
mod watched;
mod woken;

pub use changed_list::{ChangedListError, parse_changed_list};
pub use daemon::Daemon;
pub use daemon_error::DaemonError;
pub use drivers::{driver_of, of_pushed_files, spec_of};
pub use joined::{JoinedError, NewNode};
pub use offered::{Adoptable, adopt};
pub use plan::{ClusterPlan, NODES_MAX, PlanError, PlannedNode, PlannedService};
pub use scrub::ScrubStatus;
pub use service::{
    Conflict, ConflictKind, DrillReport, Fate, Loss, Problem, ServiceHealth, ServiceStatus, Standby, Unmerged,
};
pub use woken::Woken;
