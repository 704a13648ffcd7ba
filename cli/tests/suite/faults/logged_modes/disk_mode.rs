//! The checker's rules for disk mode, in which a failover boots the guest.

use std::time::Duration;

use super::nemesis::{Fault, HANDOVER};
use super::trial::Trial;
use crate::faults::testbed::{SERVICE, ensure};
use crate::faults::workload::check_file_system;

/// The time that the emulated guest may take to boot and to recover its databases.
pub(super) const BOOT_TIME: Duration = Duration::from_secs(180);

/// The time for which a primary may answer reads after it has lost its quorum.
pub(super) const LEASE: Duration = Duration::from_secs(1);

/// Whether a fault means anything in disk mode. Work in memory cannot fill the uplink.
pub(super) fn applies(fault: &Fault) -> bool {
    !["memory-churn", "upload"].contains(&fault.name)
}

/// The guest's boot ID, in disk mode only.
pub(super) fn boot_id(trial: &Trial) -> Result<Option<String>, String> {
    let read = || trial.bed.shell(0, "cat /proc/sys/kernel/random/boot_id");
    trial.bed.is_disk_mode().then(|| trial.bed.wait("the boot ID", read)).transpose()
}

/// Judges a fault during which the guest has booted, which has ended all connections.
pub(super) fn judge_boot(trial: &Trial, fault: &Fault) -> Result<(), String> {
    // A node that stops has no time to send the memory through a slow uplink.
    ensure(fault.gap_max > HANDOVER || fault.name == "sigterm", || "the guest has booted".to_owned())?;
    trial.connections().excuse_breaks();
    let image = trial.bed.cluster.directory().join("exported.raw");
    trial.bed.snapctl(0, &["export", SERVICE, "--yes", "--to", image.to_str().unwrap()])?;
    check_file_system(&image, 1 << 20)?;
    trial.bed.note("  the file system is clean");
    Ok(())
}
