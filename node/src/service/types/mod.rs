//! Types that the proxy, the VM thread and the driver share.

pub(crate) mod data;
mod direct;
mod hardware;
mod output_gate;
mod problems;
pub(crate) mod requests;
mod settings;
mod shared_log;
mod signals;
pub(crate) mod sites;
mod target;
pub(crate) mod vitals;

pub(crate) use hardware::hardware_of;
pub(super) use hardware::{current_hardware, with_hardware};
pub(super) use output_gate::OutputGate;
pub(super) use problems::{ProblemKind, Problems};
pub(crate) use settings::VmSettings;
pub(super) use settings::{COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY};
pub(super) use shared_log::{Epoch, Link, SharedLog, is_gate_disabled};
pub(super) use signals::Signals;
pub(super) use target::{NewestSnapshot, Ports, Target, Upstream};
