//! Types that the proxy, the VM thread and the driver share.

pub(crate) mod application;
pub(crate) mod data;
mod direct;
mod hardware;
mod output_gate;
mod pulse;
pub(crate) mod requests;
mod settings;
mod shared_log;
mod signals;
pub(crate) mod sites;
mod symptoms;
mod target;
pub(crate) mod vitals;

pub(crate) use hardware::hardware_of;
pub(super) use hardware::{current_hardware, with_hardware};
pub(super) use output_gate::OutputGate;
pub(crate) use pulse::{Flag, PulseBits};
pub(crate) use settings::VmSettings;
pub(super) use settings::{COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY};
pub(super) use shared_log::{Epoch, Link, SharedLog, is_gate_disabled};
pub(super) use signals::Signals;
pub(crate) use symptoms::{Symptom, Symptoms};
pub(super) use target::{NewestSnapshot, Ports, Target, Upstream};
