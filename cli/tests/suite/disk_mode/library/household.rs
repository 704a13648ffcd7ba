//! A library on PCs whose disks other files have nearly filled, so that the primary evicts all that it can.

use std::fs::File;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::fs::{FallocateFlags, fallocate};
use sustain_testkit::cluster::try_wait;

use super::{BLOCK, FIRST_BLOCK, Library, MIB, RETENTION, spawn};
use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, TIMEOUT};
use crate::faults::disk::Disk;
use crate::faults::testbed::move_to_disk;
use crate::layouts::with_witness;

/// The size of the guest's disk, without the part that stays empty.
pub(super) const DATA_MIB: u64 = 512;

/// The blocks of these MiB of the library.
pub(super) const fn blocks(mib: Range<u64>) -> Range<u64> {
    FIRST_BLOCK + mib.start * (MIB / BLOCK)..FIRST_BLOCK + mib.end * (MIB / BLOCK)
}

/// Mounts a node's file system, of which other files leave this much.
pub(super) fn mount_with_room(cluster: &Cluster, node: usize, free_mib: u64) -> Disk {
    let config = cluster.config(node);
    move_to_disk(&config, "store");
    move_to_disk(&config, "run");
    let disk = Disk::mount_ext4(config.with_file_name("disk"));
    leave_free(&disk, free_mib);
    disk
}

pub(super) fn free_mib(disk: &Disk) -> u64 {
    let usage = rustix::fs::statvfs(disk.outside_path()).unwrap();
    usage.f_bavail * usage.f_frsize / MIB
}

/// Grows or shrinks the other files on a disk, so that this much is free.
pub(super) fn leave_free(disk: &Disk, mib: u64) {
    let file = File::options().create(true).append(true).open(disk.outside_path().join("others")).unwrap();
    let bytes = file.metadata().unwrap().len() + free_mib(disk) * MIB - mib * MIB;
    file.set_len(bytes).unwrap();
    fallocate(&file, FallocateFlags::empty(), 0, bytes).unwrap();
    file.sync_all().unwrap();
}

impl Library {
    /// Starts a PC for each amount of free space. Two of them get a witness.
    pub(super) fn on_pcs(free_mib: &[u64], durability: &str) -> Self {
        let mut cluster = Cluster::planned(free_mib.len() as u8, &[]);
        if let Some(program) = std::env::var_os("SUSTAIN_BENCH_SNAPCTL") {
            cluster.programs.fill(program.into());
        }
        let mut disks = Vec::new();
        for (node, mib) in free_mib.iter().enumerate() {
            disks.push(mount_with_room(&cluster, node, *mib));
            spawn(&mut cluster, &disks[node], node as u8);
        }
        if disks.len() == 2 {
            cluster.wait_for_peers(0);
            cluster = with_witness(cluster);
        }
        let size = format!("--disk-size={}M", DATA_MIB + 1);
        let options = [&["--durability", durability, "--probe=http:/peek", &size][..], &RETENTION].concat();
        let library = Self {
            counter: Counter::create(cluster, 2 * TIMEOUT, &options),
            disks,
            file_system_bytes: free_mib[0] * MIB,
            versions: vec![0; blocks(0..DATA_MIB).end as usize],
            random: StdRng::seed_from_u64(1),
        };
        library.wait_until_pcs_are_safe();
        library
    }

    /// The running nodes, except for a witness.
    pub(super) fn pcs(&self) -> Vec<usize> {
        self.counter.live().into_iter().filter(|node| *node < self.disks.len()).collect()
    }

    pub(super) fn are_pcs_safe_within(&self, timeout: Duration) -> bool {
        let is_safe = || self.pcs().iter().all(|node| self.counter.safety(*node) == "safe").then_some(());
        try_wait(timeout, "safety", is_safe).is_ok()
    }

    pub(super) fn wait_until_pcs_are_safe(&self) {
        assert!(
            self.are_pcs_safe_within(self.counter.timeout),
            "the service is not safe:\n{}",
            self.evidence()
        );
    }

    fn evidence(&self) -> String {
        let reports: Vec<String> =
            self.pcs().into_iter().map(|node| self.usage(node) + &self.report(node)).collect();
        // The summary of a failed gate has only the first lines.
        let brief = |node: usize| {
            let status = self.counter.admin(node, "/v1/status").unwrap_or_default();
            format!("{} MiB {}", free_mib(&self.disks[node]), status["problems"])
        };
        let briefs: Vec<String> = self.pcs().into_iter().map(brief).collect();
        let kept =
            self.try_run(&["gc", SERVICE, "--dry-run"]).map(|it| it["services"][0]["stays"].to_string());
        format!("{}\n{kept:?}\n{}\n{}", briefs.join(" "), reports.join("\n"), self.counter.logs())
    }

    /// The space of a node's directories.
    fn usage(&self, node: usize) -> String {
        let mut du = Command::new("du");
        du.current_dir(self.disks[node].outside_path()).args(["-am", "--threshold=2M", "store", "run"]);
        format!(
            "{} MiB free\n{}",
            free_mib(&self.disks[node]),
            String::from_utf8_lossy(&du.output().unwrap().stdout)
        )
    }

    /// Writes these MiB in files of 1 MiB, and returns the longest time that one has taken.
    pub(super) fn write_mib(&mut self, mib: Range<u64>) -> Duration {
        let mut client = self.connect();
        let mut longest = Duration::ZERO;
        for at in mib {
            let began = Instant::now();
            let written = self.write(&mut client, blocks(at..at + 1));
            written.unwrap_or_else(|error| panic!("MiB {at}: {error}\n{}", self.evidence()));
            longest = longest.max(began.elapsed());
        }
        longest
    }

    /// Deletes these MiB, as the appliance does for a file.
    pub(super) fn delete_mib(&mut self, mib: Range<u64>) {
        let mut client = self.connect();
        let range = blocks(mib);
        assert_eq!(client.trim(range.start * BLOCK, ((range.end - range.start) * BLOCK) as u32).unwrap(), 0);
        assert_eq!(client.flush().unwrap(), 0);
        self.versions[range.start as usize..range.end as usize].fill(0);
    }

    /// Takes the step that the status names for a full disk.
    pub(super) fn collect(&self) {
        self.run(&["gc", SERVICE]);
    }

    pub(super) fn restart(&mut self, node: usize) {
        spawn(&mut self.counter, &self.disks[node], node as u8);
    }

    /// The findings about the service and about the nodes, as a node reports them.
    pub(super) fn report(&self, node: usize) -> String {
        self.counter.admin(node, "/v1/status").unwrap_or_default().to_string()
    }

    pub(super) fn is_reported_soon(&self, node: usize, text: &str) -> bool {
        try_wait(Duration::from_secs(8), text, || self.report(node).contains(text).then_some(())).is_ok()
    }

    pub(super) fn wait_for_report(&self, node: usize, text: &str) {
        self.counter.until(text, || self.report(node).contains(text).then_some(()));
    }
}
