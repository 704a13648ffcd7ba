//! The task that measures this host, collects the reports of its peers, and renews the plans for takeovers.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sustain_failover::space::Trend;
use sustain_gossip::Cluster;
use sustain_store::RESERVE_BYTES_MIN;
use sustain_vmdriver::{memory_available, memory_of_process, memory_of_vm};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use walkdir::WalkDir;

use super::messages::Question;
use super::{Hosting, Prospect, Tenant};
use crate::clock::{Monotonic, shared_ticks};
use crate::limits::NODE_MEMORY_BYTES;

const PLAN_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// A disk is nearly full when less than a tenth of it is free, unless that is more than this.
const AMPLE_DISK_BYTES: u64 = 50 << 30;

/// A disk that lasts longer than this has no rate worth telling.
const YEAR_MS: u64 = 365 * 86_400_000;

/// Runs for ever. Its parts are independent, so that a hung disk or peer does not keep the plans old.
pub(crate) async fn run(hosting: Arc<Hosting>, cluster: Cluster) {
    let plans = async {
        let mut ticks = shared_ticks(PLAN_INTERVAL);
        loop {
            hosting.measure_memory().await;
            hosting.plan(&cluster);
            ticks.tick().await;
        }
    };
    let reports = async {
        loop {
            if hosting.state.lock().needs_no_reports() {
                hosting.state.lock().keep_reports(|_| false);
            } else {
                hosting.collect_reports(&cluster).await;
            }
            sleep(REPORT_INTERVAL).await;
        }
    };
    let disks = async {
        let clock = Monotonic::start();
        let mut trend = Trend::default();
        loop {
            let reserve_bytes = hosting.store.reserve_bytes();
            let store = hosting.config.store.clone();
            let run = hosting.config.run.clone();
            let measure = move || {
                let scarce = [&store, &run].into_iter().filter_map(|it| scarce_bytes(it)).min();
                (scarce, room_bytes(&store, &run))
            };
            let (scarce, room) = spawn_blocking(measure).await.unwrap_or_default();
            let left_ms =
                room.and_then(|bytes| trend.measure(clock.now_ms(), bytes.saturating_sub(reserve_bytes)));
            hosting.note_disk(scarce, left_ms);
            sleep(DISK_INTERVAL).await;
        }
    };
    tokio::join!(plans, reports, disks);
}

/// The space by which a store can grow. That includes the caches in `run` if they share its file system.
pub(super) fn room_bytes(store: &Path, run: &Path) -> Option<u64> {
    let space = rustix::fs::statvfs(store).ok()?;
    let device = store.metadata().ok()?.dev();
    // Files come and go while services run.
    let entries = WalkDir::new(run).min_depth(1).same_file_system(true).into_iter().flatten();
    let found = entries.filter_map(|entry| entry.metadata().ok());
    let caches =
        found.filter(|found| found.dev() == device && !found.is_dir()).map(|found| found.blocks() * 512);
    Some(caches.fold(space.f_bavail.saturating_mul(space.f_frsize), u64::saturating_add))
}

/// The free space for a directory, if its file system is nearly full.
fn scarce_bytes(directory: &Path) -> Option<u64> {
    let space = rustix::fs::statvfs(directory).ok()?;
    let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
    let is_small_share = space.f_bavail < space.f_blocks / 10 && free_bytes < AMPLE_DISK_BYTES;
    // On a small file system, a tenth would be less than the reserve.
    (is_small_share || free_bytes < 2 * RESERVE_BYTES_MIN).then_some(free_bytes)
}

impl Hosting {
    fn note_disk(&self, scarce_bytes: Option<u64>, left_ms: Option<u64>) {
        let own = &mut self.state.lock().own;
        own.scarce_disk_bytes = scarce_bytes;
        own.disk_left_ms = left_ms.filter(|ms| *ms < YEAR_MS);
    }

    /// Updates the capacity, except during a takeover, whose memory is neither available nor attributed to a VM.
    async fn measure_memory(&self) {
        if self.config.is_witness() || self.state.lock().is_starting() {
            return;
        }
        let tenants: Vec<Tenant> = self.state.lock().tenants.values().cloned().collect();
        let used = |it: &Tenant| it.pid.map_or(it.hot_bytes, memory_of_vm).min(it.needed_bytes);
        let measure = move || {
            let without_vms = tenants.iter().map(used).fold(memory_available().ok()?, u64::saturating_add);
            let unused_budget = NODE_MEMORY_BYTES.saturating_sub(memory_of_process(std::process::id()));
            Some(without_vms.saturating_sub(unused_budget))
        };
        let capacity_bytes = spawn_blocking(measure).await.unwrap_or_default();
        self.state.lock().own.capacity_bytes = capacity_bytes;
    }

    /// Replaces the reports of the peers. A reachable one that does not answer keeps its last report.
    pub(crate) async fn collect_reports(self: &Arc<Self>, cluster: &Cluster) {
        let answers = self.ask_all(cluster, &Question::Report).await;
        self.state.lock().keep_reports(|peer| answers.iter().any(|(node, _)| node == peer));
    }

    fn plan(&self, cluster: &Cluster) {
        let own = cluster.node_id();
        let layout = self.layout(cluster);
        let evacuation = self.is_drained().then(|| layout.without(&self.drained(cluster)));
        let mut prospects = BTreeMap::new();
        for guest in &layout.guests {
            let prospect = Prospect {
                losses_max: layout.losses_max(guest),
                is_crowded: layout.without(guest.primary.as_slice()).crowds(own, &guest.service),
                refuge: evacuation.as_ref().and_then(|plan| plan.targets.get(&guest.service).copied()),
            };
            prospects.insert(guest.service.clone(), prospect);
        }
        let mut state = self.state.lock();
        state.prospects = prospects;
        state.layout = layout;
    }
}
