//! Types that the proxy, the VM thread and the driver share.

pub(crate) mod application;
pub(crate) mod data;
mod hardware;
mod notes;
mod pulse;
pub(crate) mod requests;
mod settings;
pub(crate) mod sites;
mod symptoms;
pub(crate) mod vitals;

pub(crate) use hardware::hardware_of;
pub(crate) use hardware::with_running_hardware;
pub(super) use hardware::{current_hardware, with_hardware};
pub(crate) use notes::{Addendum, Life, Notes, UnreadableLog};
pub(crate) use pulse::{Flag, PulseBits};
pub(crate) use settings::VmSettings;
pub(super) use settings::{COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY, PROOF_DIRECTORY};
pub(crate) use symptoms::{Symptom, Symptoms};
