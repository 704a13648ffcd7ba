//! The test guest as a created service whose disk holds random data, and its failover to a node that lacks the disk.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::host::tool;
use crate::process::output;
use crate::random::noise;

const FILE_SYSTEM_BYTES: u64 = 32 << 20;
const TIMEOUT: Duration = Duration::from_secs(540);

/// Creates the service at the first node, with further options, and waits until it is durable. Its disk has a small
/// file system, followed by `data_mib` of random data. `guest` is the test guest's directory.
pub fn create_disk_service(cluster: &Cluster, guest: &Path, data_mib: u64, options: &[&str]) {
    let image = cluster.directory().join("image");
    let mut file = File::options().create_new(true).append(true).open(&image).unwrap();
    file.set_len(FILE_SYSTEM_BYTES).unwrap();
    output(tool("mke2fs").args(["-q", "-t", "ext4"]).arg(&image)).unwrap();
    (0..data_mib).for_each(|mib| file.write_all(&noise(mib, 1 << 20)).unwrap());
    let paths = [image.clone(), guest.join("vmlinuz"), guest.join("initramfs.cpio.gz")];
    let [disk, kernel, initramfs] = paths.each_ref().map(|path| path.to_str().unwrap());
    let files = ["--disk", disk, "--kernel", kernel, "--initramfs", initramfs];
    cluster.create_service(
        0,
        "disk",
        &[&files, ["--memory", "128M", "--forward", "8080"].as_slice(), options].concat(),
    );
    fs::remove_file(image).unwrap();
}

/// What a client saw of a failover to a node that lacked the disk.
#[derive(Debug, Clone, Copy)]
pub struct Protection {
    /// From the kill to the first response.
    pub first_response: Duration,
    /// From the end of some writes after that until they were durable.
    pub write_durable: Duration,
    /// What the primary still lacked by then.
    pub bytes_left: u64,
}

/// The node through which the client connects. It is never the primary.
const ENTRY: u8 = 3;

/// The guest's numbers in memory and on disk.
fn instant(cluster: &Cluster, query: &str) -> Option<(u64, u64)> {
    let value = cluster.network().at(ENTRY, || cluster.get(ENTRY, &format!("/instant{query}")))?;
    assert_eq!((&value["mismatches"], &value["errors"]), (&0.into(), &0.into()), "{value}");
    Some((value["memory"].as_u64()?, value["disk"].as_u64().unwrap_or(0)))
}

/// Lets the guest write some further numbers to its disk, and returns the last.
fn write(cluster: &Cluster) -> u64 {
    let (before, _) = cluster.wait_up_to(TIMEOUT, "the start of writing", || instant(cluster, "?run=1"));
    cluster.wait("numbers on the disk", || instant(cluster, "").filter(|(_, disk)| *disk >= before + 20));
    cluster.wait("the end of writing", || instant(cluster, "?run=0")).1
}

/// Waits for the first response after a failover, which must have this number in memory and on disk.
fn expect_written(cluster: &Cluster, written: u64) {
    let (memory, disk) =
        cluster.wait_up_to(TIMEOUT, "a response after the failover", || instant(cluster, ""));
    assert!(
        memory >= written && disk >= written,
        "{written} was durable, but {memory} and {disk} were restored"
    );
}

/// Kills the primary of a service when its successor has only begun to replicate over links of this rate. Writes to
/// the disk, kills the successor as soon as that is durable, and checks that the third primary has the writes.
///
/// The cluster must have four nodes in namespaces, none of them running. Panics unless the successor still lacked part
/// of the disk when it was killed.
pub fn fail_over_twice(cluster: &mut Cluster, guest: &Path, data_mib: u64, megabits: u32) -> Protection {
    [0, 2, 3].into_iter().for_each(|node| cluster.spawn(node));
    create_disk_service(cluster, guest, data_mib, &[]);
    let written = write(cluster);
    cluster.wait_for_durability(0);
    (0..4).for_each(|node| cluster.network().limit_upload(node, megabits));
    // It has the highest priority of the standbys.
    cluster.spawn(1);
    let service =
        |cluster: &Cluster| Some::<Value>(cluster.admin(1, "/v1/status").ok()?["services"][0].clone());
    cluster.wait("the new standby", || service(cluster)?["durable_seq"].as_u64());

    let killed = Instant::now();
    cluster.kill_with_vm(0);
    expect_written(cluster, written);
    let first_response = killed.elapsed();
    assert_eq!(cluster.server(Some(0)), 1, "{}", cluster.logs());
    let (written, ended) = (write(cluster), Instant::now());
    cluster.wait_for_durability(1);
    let (write_durable, status) = (ended.elapsed(), service(cluster).unwrap());
    let bytes_left = status["bytes_left"].as_u64().unwrap_or(0);
    assert!(bytes_left > 0 && status["durable_survives"] == 1, "{status}\n{}", cluster.logs());

    cluster.kill_with_vm(1);
    expect_written(cluster, written);
    Protection { first_response, write_durable, bytes_left }
}
