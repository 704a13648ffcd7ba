//! A sustain node: the [`Daemon`] that connects the state machines of [`sustain_failover`] to the cluster, the store
//! and the VM driver.
//!
//! The modules are layers, and each imports only those in earlier rows:
//!
//! | layer | responsibility |
//! |---|---|
//! | [`limits`], [`clock`], `exit`, `failure`, `names` | bounds, time, exit codes, command errors, node names |
//! | `blocking` | work on the blocking thread pool |
//! | [`config`] | the configuration file |
//! | [`events`] | the event log |
//! | [`definitions`] | the replicated definitions and keys of created services |
//! | `ops` | store commands that run with or without a daemon |
//! | `replica` | maintenance of this node's replicas: retention, scrubbing, repair |
//! | `hosting` | the memory and disk space that services share, draining, and claims to the address |
//! | `service` | one service at run time: client proxy, VM thread, background jobs, driver task |
//! | `table` | the services that run on this node now |
//! | `archive` | uploads to the off-site archive, and its drills |
//! | `api` | the [`admin`] socket, public HTTP and DNS, and the cluster's address |
//! | `setup` | planning and joining a cluster |
//! | `daemon` | startup and shutdown |

mod api;
mod archive;
mod blocking;
pub mod clock;
pub mod config;
mod daemon;
pub mod definitions;
pub mod events;
pub mod exit;
mod failure;
#[cfg(test)]
#[path = "../../testdata/frozen/mod.rs"]
mod frozen;
mod hosting;
pub mod limits;
mod names;
mod ops;
mod replica;
mod service;
mod setup;
mod table;

pub use api::address::AddressReport;
pub use api::admin;
pub use api::admin::drain::{DrainCall, Draining};
pub use api::admin::fallback::{ArchivedState, Fallback};
pub use api::admin::report::{NodeReport, PeerReport, PublicEntryReport, ServiceReport};
pub use api::admin::routes;
#[cfg(any(test, feature = "testing"))]
pub use api::dns::fuzzing as dns_fuzzing;
pub use api::monitor::cost::Cost;
pub use api::monitor::overview::{Overview, Port, Protocol};
pub use api::monitor::restore_points::RestorePoint;
pub use api::monitor::traffic::Traffic;
pub use api::monitor::verdict::losses;
pub use api::monitor::{Failover, Finding, Safety, Transfer, Verdict};
pub use archive::configure::{ArchiveChange, ArchiveEffect};
pub use archive::drill::ArchiveDrills;
pub use archive::settings::ArchiveSettings;
pub use archive::{ArchiveCall, ArchiveOutcome, ArchiveReport, Sending, no_archive};
pub use config::compose::appliance_probe;
pub use config::drivers::{driver_of, of_pushed_files};
pub use config::edit::set_allowed;
pub use config::hostnames::shared_ports;
pub use config::keys::{
    AssignError, add_arguments, assign, lines_without_flag, names_hardware, vm_lines_without_flag,
};
pub use config::service::default_service;
pub use config::tracking::tracking_warning;
pub use daemon::Daemon;
pub use daemon::error::DaemonError;
pub use definitions::stored::import_definition;
pub use events::woken::Woken;
pub use hosting::usage::{ServiceUsage, Usage};
pub use ops::archived::{open_unlocked, read_archived, store_for};
pub use ops::operations::changed_list::{ChangedListError, parse_changed_list};
pub use ops::{log, operations, upgrade, upkeep, verify};
pub use replica::scrub::{LostData, ScrubStatus};
pub use service::application::{Application, Container};
#[cfg(any(test, feature = "testing"))]
pub use service::opening_fuzzing;
pub use service::{
    Conflict, ConflictKind, DrillOutcome, DrillReport, Fate, LogStatus, LogVoter, Loss, Problem,
    RestoreProof, ServiceStatus, SiteStatus, SnapshotPace, Standby, Unmerged,
};
pub use setup::addresses::{default_listen, first_ip};
pub use setup::join::{JoinedError, NewNode};
pub use setup::offer::{Adoptable, adopt, offered_settings};
pub use setup::plan::{ClusterPlan, NODES_MAX, PlanError, PlannedNode, PlannedService};
