//! A sustain node: the failover state machine ([`logic`]) and the [`Daemon`] that connects it to the cluster, the
//! store and the VM driver.
//!
//! The modules are layers, and each imports only those in earlier rows:
//!
//! | layer | responsibility |
//! |---|---|
//! | [`limits`], [`clock`], `exit`, `failure`, `names` | bounds, time, exit codes, command errors, node names |
//! | `blocking` | work on the blocking thread pool |
//! | [`logic`] | elections, handover, branches and merges, without I/O |
//! | [`config`] | the configuration file |
//! | [`events`] | the event log |
//! | [`definitions`] | the replicated definitions and keys of created services |
//! | `ops` | store commands that run with or without a daemon |
//! | `replica` | maintenance of this node's replicas: retention, scrubbing, repair |
//! | `hosting` | the memory and disk space that services share, and draining |
//! | `service` | one service at run time: client proxy, VM thread, background jobs, driver task |
//! | `table` | the services that run on this node now |
//! | `archive` | uploads to the off-site archive, and its drills |
//! | `api` | the [`admin`] socket, public HTTP and DNS |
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
mod exit;
mod failure;
#[cfg(test)]
#[path = "../../testdata/frozen/mod.rs"]
mod frozen;
mod hosting;
pub mod limits;
pub mod logic;
mod names;
mod ops;
mod replica;
mod service;
mod setup;
mod table;

pub use api::admin;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub use api::dns::fuzzing as dns_fuzzing;
pub use api::monitor::{Finding, Safety, Transfer, Verdict};
pub use config::compat::{machine_of, spec_of};
pub use config::drivers::{driver_of, of_pushed_files};
pub use daemon::Daemon;
pub use daemon::error::DaemonError;
pub use events::woken::Woken;
pub use logic::pacing::PaceCause;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub use logic::pins::fuzzing as pin_fuzzing;
pub use logic::throttle::ThrottleCause;
pub use ops::operations::changed_list::{ChangedListError, parse_changed_list};
pub use ops::{log, operations, upgrade, upkeep, verify};
pub use replica::scrub::{LostData, ScrubStatus};
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub use service::opening_fuzzing;
pub use service::{
    Conflict, ConflictKind, DrillReport, Fate, LogStatus, LogVoter, Loss, Problem, RestoreProof,
    ServiceHealth, ServiceStatus, SiteStatus, SnapshotPace, Standby, Unmerged,
};
pub use setup::addresses::{default_listen, first_ip};
pub use setup::join::{JoinedError, NewNode};
pub use setup::offer::{Adoptable, adopt};
pub use setup::plan::{ClusterPlan, NODES_MAX, PlanError, PlannedNode, PlannedService};

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::api::admin::drain::{DrainCall, Draining};
    pub use crate::api::admin::fallback::{ArchivedState, Fallback};
    pub use crate::api::admin::report::{NodeReport, PeerReport, PublicEntryReport, ServiceReport};
    pub use crate::api::monitor::Failover;
    pub use crate::api::monitor::cost::Cost;
    pub use crate::api::monitor::overview::{Overview, Port, Protocol};
    pub use crate::api::monitor::restore_points::RestorePoint;
    pub use crate::api::monitor::traffic::Traffic;
    pub use crate::api::monitor::verdict::losses;
    pub use crate::archive::configure::{ArchiveChange, ArchiveEffect};
    pub use crate::archive::drill::ArchiveDrills;
    pub use crate::archive::settings::ArchiveSettings;
    pub use crate::archive::{ArchiveCall, ArchiveOutcome, ArchiveReport, Sending, no_archive};
    pub use crate::config::compat::into_spec;
    pub use crate::config::compose::appliance_probe;
    pub use crate::config::edit::{add_new_service, add_settings, set_allowed};
    pub use crate::config::hostnames::shared_ports;
    pub use crate::config::keys::{
        AssignError, add_arguments, assign, lines_without_flag, names_hardware, vm_lines_without_flag,
    };
    pub use crate::config::service::default_service;
    pub use crate::config::tracking::tracking_warning;
    pub use crate::daemon::start_on_disk;
    pub use crate::definitions::stored::import_definition;
    pub use crate::ops::archived::{open_unlocked, read_archived, store_for};
    pub use crate::service::DrillOutcome;
    pub use crate::service::application::{Application, Container};
    pub use crate::setup::offer::offered_settings;

    /// The routes of the admin API.
    pub mod routes {
        pub use crate::api::admin::routes::*;
    }

    /// The exit codes of `snapctl`.
    pub mod exit {
        pub use crate::exit::*;
    }
}
