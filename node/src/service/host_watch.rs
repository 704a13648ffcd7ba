//! A background task that checks whether this host could run a service: disk space, memory and accelerator.

use std::time::{Duration, Instant};

use sustain_store::error_chain;
use sustain_vmdriver::Accel;
use tokio::sync::watch;

use super::disk_reserve::DiskReserve;
use super::vm_thread::VmSettings;

/// Between two checks of the free space.
const DISK_INTERVAL: Duration = Duration::from_millis(500);

/// Between two checks for replication that fails to write.
const REPLICA_INTERVAL: Duration = Duration::from_secs(3);

/// Between two checks by the VM driver, each of which starts a process.
const DRIVER_INTERVAL: Duration = Duration::from_secs(30);

/// What the service's task wants of the watcher.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Orders {
    pub(super) reserve_bytes: u64,
    pub(super) has_evacuated: bool,
    /// The VM runs here and has its memory already.
    pub(super) has_vm: bool,
}

/// The results of the last checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Findings {
    pub(super) disk_shortage: Option<String>,
    pub(super) replica_error: Option<String>,
    pub(super) driver_error: Option<String>,
    pub(super) accel: Option<Accel>,
}

/// Runs until the orders' sender is dropped. `is_vm` is false for the command driver, which is checked at startup only.
pub(super) async fn watch_host(
    settings: VmSettings,
    is_vm: bool,
    mut orders: watch::Receiver<Orders>,
    findings: watch::Sender<Findings>,
) {
    let folders = [Some(settings.store.path()), settings.run.parent()];
    let mut disks = DiskReserve::of(folders.into_iter().flatten().map(Into::into).collect());
    let (mut replica_due, mut driver_due) = (Instant::now(), Instant::now());
    loop {
        let Orders { reserve_bytes, has_evacuated, has_vm } = *orders.borrow_and_update();
        let checked = tokio::task::spawn_blocking(move || {
            disks.iter_mut().for_each(|disk| disk.reserve(reserve_bytes));
            (disks.iter().find_map(|disk| disk.shortage(has_evacuated)), disks)
        });
        let Ok((shortage, same)) = checked.await else { return };
        disks = same;
        findings.send_modify(|found| found.disk_shortage = shortage);
        if Instant::now() >= replica_due {
            let error = settings.cluster.keeping().await.and_then(|status| status.trouble);
            findings.send_modify(|found| found.replica_error = error);
            replica_due = Instant::now() + REPLICA_INTERVAL;
        }
        if has_vm {
            findings.send_modify(|found| found.driver_error = None);
        } else if is_vm && Instant::now() >= driver_due {
            let (driver, spec) = (settings.driver.clone(), settings.spec.clone());
            let Ok(checked) = tokio::task::spawn_blocking(move || driver.check(&spec)).await else { return };
            findings.send_modify(|found| match checked {
                Ok(report) => (found.driver_error, found.accel) = (None, Some(report.accel)),
                Err(error) => found.driver_error = Some(error_chain(&error)),
            });
            driver_due = Instant::now() + DRIVER_INTERVAL;
        }
        if let Ok(Err(_)) = tokio::time::timeout(DISK_INTERVAL, orders.changed()).await {
            return;
        }
    }
}
