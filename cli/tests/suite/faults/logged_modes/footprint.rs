//! What a witness uses of its machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use serde::Serialize;

use crate::faults::testbed::Testbed;

const MEMORY_BYTES_MAX: u64 = 100_000_000;
const DISK_BYTES_MAX: u64 = 1 << 30;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default, Serialize)]
pub(super) struct Footprint {
    peak_memory_bytes: u64,
    peak_disk_bytes: u64,
    pub(super) healthy_bytes_per_second: Option<u64>,
    #[serde(skip)]
    has_crashed: bool,
}

impl Footprint {
    pub(super) fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for (what, used, bound) in [
            ("memory", self.peak_memory_bytes, MEMORY_BYTES_MAX),
            ("disk", self.peak_disk_bytes, DISK_BYTES_MAX),
        ] {
            // Zero would mean that the measurement has failed.
            if !(1..=bound).contains(&used) {
                violations.push(format!("the witness has used {used} bytes of {what}; the bound is {bound}"));
            }
        }
        if self.has_crashed {
            violations.push("the witness has exited without being killed".to_owned());
        }
        violations
    }
}

pub(super) struct Meter {
    node: usize,
    pub(super) footprint: Footprint,
    /// Dropping this ends the sampler, which returns the peak of the disk's use.
    stop: SyncSender<()>,
    sampler: JoinHandle<u64>,
}

impl Meter {
    pub(super) fn start(bed: &Testbed, node: u8) -> Self {
        let node = usize::from(node);
        let disk = bed.disks[node].outside_path();
        let (stop, stopped) = sync_channel(0);
        let sampler = std::thread::spawn(move || {
            let mut peak = allocated_bytes(&disk);
            while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(allocated_bytes(&disk));
            }
            peak
        });
        Self { node, footprint: Footprint::default(), stop, sampler }
    }

    /// Records the largest resident size that the witness's current process has had, unless the checker has killed it.
    pub(super) fn read_memory(&mut self, bed: &Testbed) {
        let Some(process) = &bed.cluster.nodes[self.node] else { return };
        let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
        let Some(peak) = status.lines().find_map(|line| line.strip_prefix("VmHWM:")) else {
            self.footprint.has_crashed = true;
            return;
        };
        let kib: u64 = peak.split_whitespace().next().unwrap().parse().unwrap();
        self.footprint.peak_memory_bytes = self.footprint.peak_memory_bytes.max(kib << 10);
    }

    pub(super) fn finish(mut self, bed: &Testbed) -> Footprint {
        self.read_memory(bed);
        drop(self.stop);
        Footprint { peak_disk_bytes: self.sampler.join().unwrap(), ..self.footprint }
    }
}

/// The space that a directory's contents take. Files may vanish meanwhile, as may the file system in a power cut.
fn allocated_bytes(directory: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().map_while(Result::ok) {
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += 512 * metadata.blocks();
        if metadata.is_dir() {
            bytes += allocated_bytes(&entry.path());
        }
    }
    bytes
}
