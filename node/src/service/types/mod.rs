//! Types that the proxy, the VM thread and the driver share.

mod output_gate;
mod problems;
mod settings;
mod target;
pub(crate) mod vitals;

pub(super) use problems::{ProblemKind, Problems};
pub(crate) use settings::VmSettings;
pub(super) use settings::{COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY};
pub(super) use target::{NewestSnapshot, Ports, Target, Upstream};
