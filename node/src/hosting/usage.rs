//! Measures the memory and the space that this node and each of its services use.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_store::Space;
use sustain_vmdriver::{memory_available, memory_of_process, memory_of_vm};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use walkdir::WalkDir;

use super::Hosting;

/// The age up to which the page and the metrics use a measurement, and how long they wait for a new one.
const AGE_MAX: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_secs(1);

/// What one node uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The memory of the daemon and of the services.
    pub memory_bytes: u64,
    /// The memory that the host has left.
    pub memory_free_bytes: Option<u64>,
    /// The space of the store with its logs, and of the run directory.
    pub disk_bytes: u64,
    /// The space that is left for the store.
    pub disk_free_bytes: Option<u64>,
    /// The services and pushed files.
    pub services: BTreeMap<ServiceName, ServiceUsage>,
}

/// What one service uses on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceUsage {
    /// The memory of its VM, or that which the node holds as its hot standby.
    pub memory_bytes: u64,
    /// The space of its working files, such as the VM's disk.
    pub run_bytes: u64,
    /// The space of its snapshots.
    #[serde(flatten)]
    pub space: Space,
}

impl ServiceUsage {
    /// The space of its snapshots and of its working files.
    #[must_use]
    pub const fn disk_bytes(&self) -> u64 {
        self.space.stored_bytes.saturating_add(self.run_bytes)
    }
}

/// The space of the files below a directory, without one of its subdirectories. Files come and go while services run.
fn allocated_bytes(directory: &Path, skipped: &str) -> u64 {
    let entries =
        WalkDir::new(directory).into_iter().filter_entry(|it| it.depth() != 1 || it.file_name() != skipped);
    entries.flatten().filter_map(|entry| entry.metadata().ok()).map(|found| found.blocks() * 512).sum()
}

impl Hosting {
    /// Blocks.
    fn measure_usage(&self) -> Usage {
        let tenants = self.state.lock().tenants.clone();
        let mut services: BTreeMap<ServiceName, ServiceUsage> = BTreeMap::new();
        for service in self.store.services().unwrap_or_default().into_iter().chain(tenants.keys().cloned()) {
            services.entry(service).or_insert_with_key(|service| ServiceUsage {
                memory_bytes: tenants.get(service).map_or(0, |it| it.pid.map_or(it.hot_bytes, memory_of_vm)),
                run_bytes: allocated_bytes(&self.config.run.join(service.as_str()), ""),
                space: self.store.space(service),
            });
        }
        let space = rustix::fs::statvfs(&self.config.store).ok();
        // The store knows the size of its packs, which are most of its files.
        let store_bytes = self.store.packs_bytes() + allocated_bytes(&self.config.store, "packs");
        Usage {
            memory_bytes: memory_of_process(std::process::id())
                + services.values().map(|it| it.memory_bytes).sum::<u64>(),
            memory_free_bytes: memory_available().ok(),
            disk_bytes: store_bytes + allocated_bytes(&self.config.run, ""),
            disk_free_bytes: space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)),
            services,
        }
    }

    /// Measures anew. Only one thread does so at a time, so that a hung disk blocks no more.
    pub(super) async fn usage(self: Arc<Self>) -> Option<Arc<Usage>> {
        let measuring = self.measuring.clone().lock_owned().await;
        let measure = move || {
            let _measuring = measuring;
            let usage = Arc::new(self.measure_usage());
            self.state.lock().usage = Some((usage.clone(), Instant::now()));
            usage
        };
        spawn_blocking(measure).await.ok()
    }

    /// The last measurement, which is renewed if it is old. Returns none if that takes too long.
    pub(crate) async fn recent_usage(self: Arc<Self>) -> Option<Arc<Usage>> {
        let last = self.state.lock().usage.clone();
        match last {
            Some((usage, at)) if at.elapsed() < AGE_MAX => Some(usage),
            _ => timeout(PATIENCE, self.usage()).await.ok()?,
        }
    }
}
