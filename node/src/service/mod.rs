//! One service on this node: the task that drives its state machine, the thread that owns its VM, and the
//! port where its clients come in.

mod actions;
mod branching;
mod cancel;
mod client;
mod commands;
mod conflicts;
mod copies;
mod copying;
mod definition;
mod disk_reserve;
mod door;
mod drilling;
mod driver;
mod durable;
mod exporting;
mod fate;
mod fill;
mod forks;
mod forward;
#[cfg(test)]
mod forward_tests;
mod generation;
mod guest_channel;
mod handle;
mod hook;
mod host_watch;
mod ingest;
mod lag;
mod leaving;
mod losses;
mod mend;
mod merger;
mod next_seq;
mod note_file;
mod notes;
mod output_gate;
mod probing;
mod readiness;
mod rebasing;
#[cfg(test)]
mod rebasing_tests;
mod resolving;
mod rest;
mod revive;
mod snapshot_errors;
mod standing;
mod status;
mod trouble;
mod vm_messages;
mod vm_running;
mod vm_thread;
mod waiting;

pub use conflicts::{Conflict, ConflictKind};
pub(crate) use definition::definition_of;
pub use drilling::DrillReport;
pub use fate::Fate;
pub(crate) use handle::ServiceHandle;
pub(crate) use hook::Hook;
pub use losses::Loss;
pub(crate) use mend::Mender;
pub use merger::Unmerged;
pub use readiness::Standby;
pub(crate) use readiness::printable;
pub use status::{ServiceHealth, ServiceStatus};
pub use trouble::Problem;

pub(crate) use disk_reserve::ReserveDisk;
pub(crate) use drilling::DrillSettings;
pub(crate) use driver::{Commands, ServiceParts, start};
pub(crate) use exporting::Helper;
pub(crate) use forward::{ClientPort, serve_clients, serve_forwarded};
pub(crate) use probing::Probing;
pub(crate) use vm_thread::VmSettings;
