//! Types that the proxy, the VM thread and the driver share.

pub(crate) mod application;
pub(crate) mod data;
mod hardware;
mod health_report;
mod notes;
mod problems;
pub(crate) mod requests;
pub(crate) mod service_health;
mod settings;
pub(crate) mod sites;

pub(crate) use hardware::hardware_of;
pub(crate) use hardware::with_running_hardware;
pub(super) use hardware::{current_hardware, with_hardware};
pub(crate) use health_report::{ConditionBits, Flag};
pub(crate) use notes::{Addendum, Life, Notes, UnreadableLog};
pub(crate) use problems::{ProblemKind, Problems};
pub(crate) use settings::VmSettings;
pub(super) use settings::{COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY, PROOF_DIRECTORY};
