//! Eviction, a power cut and a full disk on each of the file systems that hosts commonly have.

use std::fs::{self, File};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

use super::{Library, MIB, space, spawn};
use crate::cluster::Cluster;
use crate::counter::SERVICE;
use crate::faults::disk::{Disk, FileSystem};
use crate::layouts::in_namespaces;

const FILE_SYSTEM_BYTES: u64 = 2 << 30;
const DATA_BYTES: u64 = 300 * MIB;

/// btrfs reports freed space at its next commit, which is due within 30 s.
const COMMIT_TIME: Duration = Duration::from_secs(35);

/// How long the nodes have no space.
const FULL_TIME: Duration = Duration::from_secs(20);

/// The free space falls 16 MiB below the fifth that the cache leaves, which costs it about 40 MiB.
fn evict_a_little(library: &mut Library) {
    let primary = library.counter.primary();
    let home = library.disks[primary].outside_path();
    let run = library.run_directory(primary);
    library.run(&["pin", &format!("{SERVICE}@latest"), "--name", "written"]);
    rustix::fs::syncfs(File::open(&home).unwrap()).unwrap();
    let cached_bytes = space(&run);
    assert!(cached_bytes > DATA_BYTES * 9 / 10, "the cache has only {cached_bytes} bytes");
    let usage = rustix::fs::statvfs(&home).unwrap();
    let ballast_bytes = (usage.f_bavail - usage.f_blocks / 5) * usage.f_frsize + 16 * MIB;
    let ballast = home.join("ballast");
    fallocate(File::create(&ballast).unwrap(), FallocateFlags::empty(), 0, ballast_bytes).unwrap();
    library.counter.until("an eviction", || (space(&run) < cached_bytes - 16 * MIB).then_some(()));
    // No event shows that a further eviction will not follow.
    std::thread::sleep(COMMIT_TIME);
    let left_bytes = space(&run);
    assert!(left_bytes > cached_bytes / 2, "{left_bytes} of {cached_bytes} bytes are left in the cache");
    fs::remove_file(ballast).unwrap();
    // A power cut would otherwise bring the ballast back.
    rustix::fs::syncfs(File::open(&home).unwrap()).unwrap();
}

/// All nodes lose power right after a flush.
fn cut_power(library: &mut Library) {
    library.write_all(Library::overwrites);
    library.counter.kill_all(&[0, 1, 2]);
    library.disks.iter().for_each(Disk::cut_power);
    for (node, disk) in (0..).zip(&library.disks) {
        spawn(&mut library.counter, disk, node);
    }
    library.counter.read("/peek");
    library.counter.wait_until_safe();
}

/// Another program takes all space on every node for a while. A write may then fail or wait.
fn fill_all_disks(library: &mut Library) {
    let files = library.overwrites();
    let mut client = library.connect();
    let mut disks = std::mem::take(&mut library.disks);
    disks.iter_mut().for_each(Disk::fill);
    let failed = std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(FULL_TIME);
            disks.iter_mut().for_each(Disk::free);
        });
        files.into_iter().find(|file| library.write(&mut client, file.clone()).is_err())
    });
    library.disks = disks;
    drop(client);
    library.counter.read("/peek");
    library.counter.wait_until_safe();
    if let Some(file) = failed {
        library.compare(0..library.versions.len() as u64, &file);
        library.write(&mut library.connect(), file).unwrap();
    }
    library.write_all(Library::overwrites);
}

fn keeps_every_flushed_byte(file_system: FileSystem) {
    let mut library = Library::start_on(Cluster::planned(3, &[]), file_system, FILE_SYSTEM_BYTES, DATA_BYTES);
    library.step("writing", |library| library.write_all(Library::files));
    library.step("evicting", evict_a_little);
    library.compare_all("reading after the eviction");
    library.step("cutting the power", cut_power);
    library.compare_all("reading after the power cut");
    library.step("filling the disks", fill_all_disks);
    library.counter.wait_until_safe();
    library.fail_over();
    library.compare_all("reading after the full disks and a failover");
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_data_survives_eviction_a_power_cut_and_full_disks_on_ext4() {
    in_namespaces(|| keeps_every_flushed_byte(FileSystem::Ext4));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_data_survives_eviction_a_power_cut_and_full_disks_on_xfs() {
    in_namespaces(|| keeps_every_flushed_byte(FileSystem::Xfs));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_data_survives_eviction_a_power_cut_and_full_disks_on_btrfs() {
    in_namespaces(|| keeps_every_flushed_byte(FileSystem::Btrfs));
}

/// One standby cannot read the end of its log's file, and the other cannot read either of its tables.
#[test]
#[ignore = "make test-library runs it"]
fn guest_fails_over_to_voters_whose_logs_had_unreadable_blocks() {
    in_namespaces(|| {
        let mut library = Library::start_on(Cluster::planned(3, &[]), FileSystem::Btrfs, 512 * MIB, 16 * MIB);
        let log = format!("store/logs/{SERVICE}.log");
        for (turn, standby) in library.counter.standbys().into_iter().enumerate() {
            library.counter.kill(standby);
            let disk = &library.disks[standby];
            let last_block = fs::metadata(disk.outside_path().join(&log)).unwrap().len() - 4_096;
            if turn == 0 {
                disk.rot(&log, &[last_block]);
            } else {
                disk.rot(&log, &[0, 8_192]);
            }
            library.write_all(Library::files);
            spawn(&mut library.counter, &library.disks[standby], standby as u8);
            library.counter.wait_for_voters(3);
            library.counter.wait_until_safe();
        }
        library.write_all(Library::files);
        library.fail_over();
        library.compare_all("reading after a failover");
    });
}
