//! A background task that checks whether this host could run a service: disk space, memory, LAN and accelerator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_base::error_chain;
use sustain_failover::space::Level;
use sustain_proto::human::Size;
use sustain_store::RESERVE_BYTES_MIN;
use sustain_vmdriver::{
    Accel, CheckError, CheckReport, ErrorKind, MachineSpec, SpaceReserve, VmDriver, check_lan_interface,
};
use tokio::sync::watch;

use super::reserve::ReserveDisk;
use crate::service::types::VmSettings;
use crate::service::vm::HotLink;

/// A file system with less free space counts as full. A guess: the delta of a quiet service is far smaller.
const FREE_BYTES_MIN: u64 = 4 << 20;

/// Reserved in the `run` directory and freed at once for a last snapshot, which other processes write there. A guess.
const RUN_RESERVE_BYTES: u64 = 16 << 20;

/// Between two checks of the free space.
const DISK_INTERVAL: Duration = Duration::from_millis(500);

/// Between two checks for replication that fails to write.
const REPLICA_INTERVAL: Duration = Duration::from_secs(3);

/// Between two checks of the free memory and the LAN link, which start no process.
const GLANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Between two checks by the VM driver, each of which starts a process: after one that failed, and one that passed.
const DRIVER_INTERVALS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(300));

/// The driver's instructions to the monitor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Orders {
    /// The space to reserve in the store; 0 while the VM is not serving, which makes the reserve available.
    pub(super) reserve_bytes: u64,
    /// The disk was full a short time ago, so the freed reserve does not count as free space.
    pub(super) has_evacuated: bool,
    /// The VM runs here and has its memory already.
    pub(super) has_vm: bool,
}

/// The results of the last checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Findings {
    pub(super) disk_shortage: Option<String>,
    /// The space of the store as it would be without the reserves for a last snapshot.
    pub(super) level: Option<Level>,
    pub(super) replica_error: Option<String>,
    pub(super) driver_error: Option<String>,
    pub(super) lan_error: Option<String>,
    pub(super) needed_bytes: u64,
    pub(super) accel: Option<Accel>,
}

/// The directories in which a service writes.
struct Directories {
    disk: ReserveDisk,
    store: Arc<SpaceReserve>,
    run: SpaceReserve,
    released_bytes: u64,
}

impl Directories {
    /// Adjusts the reserves, and describes a shortage of space. Blocks.
    fn check(&mut self, Orders { reserve_bytes, has_evacuated, has_vm }: Orders) -> Option<String> {
        self.disk.allow(&self.store, reserve_bytes == 0);
        if reserve_bytes > 0 {
            self.store.grow(reserve_bytes);
            self.run.grow(RUN_RESERVE_BYTES);
            self.released_bytes = 0;
        } else {
            self.released_bytes +=
                self.run.release(u64::MAX) + if has_vm { 0 } else { self.store.release(u64::MAX) };
        }
        let needed_bytes = FREE_BYTES_MIN + if has_evacuated { self.released_bytes } else { 0 };
        [&self.store, &self.run].into_iter().find_map(|reserve| {
            let free_bytes = reserve.free_bytes().filter(|bytes| *bytes < needed_bytes)?;
            let (directory, free, needed) =
                (reserve.folder().display(), Size(free_bytes), Size(needed_bytes));
            Some(format!("too little disk space: {directory} has {free} free, and needs {needed}"))
        })
    }

    /// The space of the store's file system, or that of `run` if it has less. Blocks.
    fn level(&self, reserve_bytes: u64) -> Option<Level> {
        let level = |of: &SpaceReserve, reserve_bytes| {
            Some(Level { free_bytes: of.free_bytes()? + self.store.held_bytes(), reserve_bytes })
        };
        let levels = [level(&self.store, reserve_bytes), level(&self.run, RESERVE_BYTES_MIN)];
        levels.into_iter().flatten().min_by_key(|level| level.spare_bytes())
    }
}

impl Drop for Directories {
    /// The node's disk would otherwise keep the reserve of a deleted service.
    fn drop(&mut self) {
        self.disk.allow(&self.store, false);
    }
}

/// Checks whether this host could run a VM that may also use `held_bytes` of the memory that is in use. Blocks.
pub(super) fn check_machine(
    driver: &dyn VmDriver,
    mut spec: MachineSpec,
    held_bytes: impl FnOnce() -> u64,
) -> Result<CheckReport, CheckError> {
    match driver.check(&spec) {
        Err(CheckError::Memory { needed_bytes, available_bytes, .. })
            if needed_bytes <= available_bytes.saturating_add(held_bytes()) =>
        {
            // The other checks come after that of the memory.
            spec.memory_bytes = sustain_vmdriver::limits::MEMORY_BYTES_MIN;
            driver.check(&spec)
        }
        checked => checked,
    }
}

/// The state of those resources that can come and go at any moment.
#[derive(Default, PartialEq, Eq)]
struct Glance {
    lacks_memory: bool,
    needed_bytes: u64,
    lan_error: Option<String>,
}

impl Glance {
    /// Checks the host for a VM that may also use `held_bytes` of the memory that is in use.
    async fn take(settings: &VmSettings, held_bytes: u64) -> Option<Self> {
        let driver = settings.driver.clone();
        let spec = settings.spec.clone();
        let network = settings.network.clone();
        let check = move || {
            let room = driver.check_memory(&spec, spec.memory_bytes, held_bytes);
            let link = network.lan_interface().map_or(Ok(()), check_lan_interface);
            Self {
                lacks_memory: room.is_err_and(|error| error.kind() == ErrorKind::NoMemory),
                needed_bytes: driver.memory_needed(&spec),
                lan_error: link.err().map(|error| error_chain(&error)),
            }
        };
        tokio::task::spawn_blocking(check).await.ok()
    }
}

/// Runs until the orders' sender is dropped.
pub(super) async fn monitor_host(
    mut latest: watch::Receiver<VmSettings>,
    disk: ReserveDisk,
    hot: Arc<HotLink>,
    mut orders: watch::Receiver<Orders>,
    findings: watch::Sender<Findings>,
) {
    let mut settings = latest.borrow_and_update().clone();
    let store = Arc::new(SpaceReserve::new(settings.store.path().to_owned()));
    let run = SpaceReserve::new(settings.run.parent().unwrap_or(&settings.run).to_owned());
    let mut directories = Directories { disk, store, run, released_bytes: 0 };
    // The command driver's check is the user's program, which runs at startup only.
    let is_vm = !settings.driver.regions().is_empty();
    let (mut replica_due, mut driver_due) = (Instant::now(), Instant::now());
    let mut last_glance = Glance::default();
    let mut glance_due = Instant::now();
    loop {
        if latest.has_changed().unwrap_or(false) {
            (settings, driver_due) = (latest.borrow_and_update().clone(), Instant::now());
        }
        let current = *orders.borrow_and_update();
        let store = settings.store.clone();
        let check =
            move || (directories.check(current), directories.level(store.reserve_bytes()), directories);
        let Ok((shortage, level, same)) = tokio::task::spawn_blocking(check).await else { return };
        directories = same;
        findings.send_modify(|found| {
            found.disk_shortage = shortage;
            found.level = level;
        });
        if Instant::now() >= replica_due {
            let error = settings.cluster.trouble();
            findings.send_modify(|found| found.replica_error = error);
            replica_due = Instant::now() + REPLICA_INTERVAL;
        }
        if is_vm && Instant::now() >= glance_due {
            let Some(glance) = Glance::take(&settings, hot.state().held_bytes).await else { return };
            let is_unreported = glance.lacks_memory && findings.borrow().driver_error.is_none();
            if is_unreported || glance != last_glance {
                driver_due = Instant::now();
            }
            findings.send_modify(|found| {
                found.lan_error = glance.lan_error.clone();
                found.needed_bytes = glance.needed_bytes;
            });
            last_glance = glance;
            glance_due = Instant::now() + GLANCE_INTERVAL;
        }
        if current.has_vm {
            findings.send_modify(|found| found.driver_error = None);
            driver_due = driver_due.min(Instant::now() + DRIVER_INTERVALS.0);
        } else if is_vm && Instant::now() >= driver_due {
            let (driver, spec, hot) = (settings.driver.clone(), settings.spec.clone(), hot.clone());
            let check = move || check_machine(&*driver, spec, || hot.state().held_bytes);
            let Ok(checked) = tokio::task::spawn_blocking(check).await else {
                return;
            };
            let interval = if checked.is_err() { DRIVER_INTERVALS.0 } else { DRIVER_INTERVALS.1 };
            // The next glance then notices the end of a shortage that only this check has seen.
            last_glance.lacks_memory |= matches!(checked, Err(CheckError::Memory { .. }));
            findings.send_modify(|found| match checked {
                Ok(report) => (found.driver_error, found.accel) = (None, Some(report.accel)),
                Err(error) => found.driver_error = Some(error_chain(&error)),
            });
            driver_due = Instant::now() + interval;
        }
        if let Ok(Err(_)) = tokio::time::timeout(DISK_INTERVAL, orders.changed()).await {
            return;
        }
    }
}
