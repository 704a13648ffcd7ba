//! Keeps the appliances of release 0.4.0 and older from shrinking their data partition.
//!
//! At each boot, they give it the rest of the disk modulo 2 TiB, which is what its entry in the MBR can hold. The file
//! system stays intact, but no longer mounts. The largest disk is the way out, because it leaves them almost 2 TiB.

use sustain_node::config::ServiceSpec;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_vmdriver::limits::DISK_BYTES_MAX;

use super::application::SYSTEM_BYTES;
use crate::client::Client;
use crate::commands::files::read_small_file;
use crate::compose::appliance::{Features, SMALL_DISK_BYTES_MAX};
use crate::compose::stage::Installed;
use crate::output::Output;
use crate::target::Selection;

/// The size of the data partition that such an appliance makes on a disk.
const fn wrapped_bytes(disk_bytes: u64) -> u64 {
    disk_bytes.saturating_sub(SYSTEM_BYTES) % SMALL_DISK_BYTES_MAX
}

/// Fails if an application's appliance cannot grow to a disk of this size. It asks the newest snapshot, because the
/// guest may be stopped.
pub(super) fn check_growth(
    client: &Client,
    name: &ServiceName,
    disk_bytes: u64,
    selection: &Selection,
    output: &Output,
) -> Result<(), Failure> {
    if disk_bytes <= SMALL_DISK_BYTES_MAX {
        return Ok(());
    }
    let status = client.status()?;
    let present_bytes = status.service(name).and_then(|service| service.status.hardware.as_ref()?.disk_bytes);
    if present_bytes.is_some_and(|present| present >= disk_bytes) {
        return Ok(());
    }
    let file = read_small_file(name.as_str(), "1", Features::FILE.as_ref(), selection, output).map_err(
        |failure| {
            let error = format!(
                "cannot tell whether the appliance of {name} can use more than 2 TiB: {}",
                failure.error
            );
            Failure { error, ..failure }
        },
    )?;
    if Features::in_file(&String::from_utf8_lossy(&file.unwrap_or_default())).has_large_disk() {
        return Ok(());
    }
    let update = format!("`snapctl service update {name} --appliance`");
    let is_no_smaller =
        present_bytes.is_some_and(|present| wrapped_bytes(present) <= wrapped_bytes(disk_bytes));
    if disk_bytes == DISK_BYTES_MAX && is_no_smaller {
        output.message(&format!("warning: {name} uses only 2 TiB until {update} has replaced its appliance"));
        return Ok(());
    }
    let what = format!("the appliance of {name} is too old for a disk of more than 2 TiB");
    let hint = format!(
        "first run {update}; if the guest cannot start or lacks /data, \
         `snapctl service set {name} --disk-size 4T` brings it back"
    );
    Err(Failure::new(exit::USAGE, what).with_hint(hint))
}

/// Like [`check_growth`], for the size that any service gets at its next boot.
pub(super) fn check_pending_growth(
    client: &Client,
    name: &ServiceName,
    selection: &Selection,
    output: &Output,
) -> Result<(), Failure> {
    let status = client.status()?;
    let application = status.service(name).filter(|service| service.overview.application.is_some());
    match application.and_then(|service| service.status.next_hardware.as_ref()?.disk_bytes) {
        Some(disk_bytes) => check_growth(client, name, disk_bytes, selection, output),
        None => Ok(()),
    }
}

/// Fails if the guest has already shrunk its partition, without which it cannot take an update.
pub(super) fn check_data(
    name: &ServiceName,
    spec: &ServiceSpec,
    installed: &Installed,
) -> Result<(), Failure> {
    let disk_bytes = spec.hardware.disk_size.map_or(0, |size| size.get());
    let is_wrapped = (SMALL_DISK_BYTES_MAX + SYSTEM_BYTES..DISK_BYTES_MAX).contains(&disk_bytes);
    if is_wrapped && !installed.features.has_large_disk() && installed.current.is_none() {
        let what = format!(
            "{name} cannot mount /data, because its appliance is too old for a disk of more than 2 TiB"
        );
        let hint = format!(
            "`snapctl service set {name} --disk-size 4T` brings the data back; then repeat this command"
        );
        return Err(Failure::new(exit::FAILURE, what).with_hint(hint));
    }
    Ok(())
}
