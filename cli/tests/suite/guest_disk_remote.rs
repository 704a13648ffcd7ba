//! A VM whose disk is still on other nodes. The successor has an empty store, and one pack of the disk is corrupt on
//! every peer. The guest can still read its disk, chunk by chunk.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use sustain_proto::RegionName;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::{KeySource, Store, StoreOptions};
use sustain_testkit::disk_guest::fail_over_twice;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::support::{Bench, files_below, guest, noise, snapctl};

const DISK_BYTES: u64 = 128 << 20;
const MIB: usize = 1 << 20;
const PAYLOAD_MIB: usize = 96;
/// In the middle of the payload, so that its pack contains only disk chunks.
const CORRUPT_MIB: usize = 60;

/// The checksum that the guest reports for one MiB of the payload. See `testdata/guest/counter`.
fn sum(mib: &[u8]) -> u64 {
    let words = mib.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
    words.fold(0xcbf2_9ce4_8422_2325, |sum, word| (sum ^ word).wrapping_mul(0x100_0000_01b3))
}

/// Creates an image that contains the payload as a file.
fn image(bench: &Bench, payload: &[u8]) -> PathBuf {
    std::fs::create_dir(bench.path("files")).unwrap();
    bench.write("files/payload", payload);
    let image = bench.path("image");
    File::create(&image).unwrap().set_len(DISK_BYTES).unwrap();
    let mut make = Command::new("/usr/sbin/mke2fs");
    make.args(["-q", "-t", "ext4", "-d"]).arg(bench.path("files")).arg(&image);
    assert!(make.status().unwrap().success());
    image
}

/// Four nodes. The last two hold replicas but cannot run the service.
fn cluster(image: &Path) -> Cluster {
    let (guest, cluster) = (guest(), Cluster::planned(4, &[]));
    let mut add = snapctl();
    add.args(["service", "add", "disk", "--memory", "128M", "--interval", "500ms", "--forward", "8080"]);
    add.arg("--disk").arg(image).arg("--kernel").arg(guest.join("vmlinuz"));
    add.arg("--initramfs").arg(guest.join("initramfs.cpio.gz"));
    for node in 0..4 {
        add.arg("--config").arg(cluster.config(node));
    }
    let added = add.output().unwrap();
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    for node in 2..4 {
        let text = std::fs::read_to_string(cluster.config(node)).unwrap();
        assert!(text.contains("vmlinuz"), "{text}");
        std::fs::write(cluster.config(node), text.replace("vmlinuz", "no-kernel-here")).unwrap();
    }
    cluster
}

pub(crate) fn store(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.config(node).with_file_name("store")
}

/// Opens a store with a node's keys.
pub(crate) fn open_store(cluster: &Cluster, node: usize, directory: &Path) -> Store {
    let keys = sustain_node::config::load(&cluster.config(node)).unwrap().cluster_keys().unwrap();
    Store::open(directory, StoreOptions { key: KeySource::Cluster(keys), ..StoreOptions::default() }).unwrap()
}

/// The disk chunk that contains the middle of the MiB to be corrupted.
fn corrupt_position(image: &Path, payload: &[u8]) -> u64 {
    let at = CORRUPT_MIB * MIB + MIB / 2;
    let wanted = &payload[at..at + 64];
    let bytes = std::fs::read(image).unwrap();
    let first = |at: &usize| bytes[*at] == wanted[0] && bytes[*at..].starts_with(wanted);
    let found = (0..bytes.len()).find(first).unwrap();
    (found / CHUNK_BYTES) as u64
}

/// Finds the pack that holds this disk chunk, and the offset of a byte that is needed to read the chunk. The path is
/// relative to the store. Packs are encrypted, so the byte is found by trial on a copy.
fn byte_to_corrupt(cluster: &Cluster, node: usize, bench: &Bench, position: u64) -> (PathBuf, usize) {
    let (from, copy) = (store(cluster, node), bench.path("copy"));
    for path in files_below(&from) {
        let to = copy.join(path.strip_prefix(&from).unwrap());
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        // The node is running. Files that disappear meanwhile are not needed.
        let _ = std::fs::copy(&path, to);
    }
    let store = open_store(cluster, node, &copy);
    let disk: RegionName = "disk0".parse().unwrap();
    let snapshot = store.snapshots(None).unwrap().pop().unwrap().id;
    let pack = store.open_snapshot(snapshot).unwrap().chunk_of(&disk, position).unwrap().0.id.to_string();
    let path = files_below(&copy).into_iter().find(|path| path.to_string_lossy().contains(&pack)).unwrap();
    let bytes = std::fs::read(&path).unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    let fails = |at: &usize| {
        file.write_all_at(&[bytes[*at] ^ 1], *at as u64).unwrap();
        let reader = store.open_snapshot(snapshot).unwrap();
        let read = reader.read_chunk(&disk, position, &mut vec![0; CHUNK_BYTES]);
        file.write_all_at(&bytes[*at..=*at], *at as u64).unwrap();
        read.is_err()
    };
    // The chunk is incompressible, so its block is longer than one step.
    let found = (0..bytes.len()).step_by(CHUNK_BYTES / 2).find(fails).unwrap();
    (path.strip_prefix(&copy).unwrap().to_owned(), found)
}

/// Flips a bit in one of this node's packs.
fn corrupt(cluster: &Cluster, node: usize, (pack, at): &(PathBuf, usize)) {
    let path = store(cluster, node).join(pack);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[*at] ^= 1;
    std::fs::write(&path, bytes).unwrap();
}

fn check(cluster: &Cluster, payload: &[u8], mibs: impl Iterator<Item = usize>) {
    for mib in mibs {
        let path = format!("/sum?mib={mib}");
        let found = cluster.wait(&path, || cluster.get(2, &path)?["sum"].as_u64());
        assert_eq!(found, sum(&payload[mib * MIB..][..MIB]), "MiB {mib}");
    }
}

fn service(cluster: &Cluster, node: usize) -> Option<Value> {
    Some(cluster.status(node)?["services"][0].clone())
}

#[test]
#[ignore = "long VM test; make test-vm runs it"]
fn guest_disk_is_read_from_peers_until_it_is_local() {
    let bench = Bench::new();
    let payload = noise(8, PAYLOAD_MIB * MIB);
    let image = image(&bench, &payload);
    let mut cluster = cluster(&image);
    (0..4).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    let (counted, boot) = cluster.wait("the guest's first response", || cluster.ask(2, "/count"));
    cluster.wait_for_durability(0);

    // The first standby returns with an empty store after the primary fails, and the image is zeroed.
    cluster.kill(1);
    std::fs::remove_dir_all(store(&cluster, 1)).unwrap();
    let target = byte_to_corrupt(&cluster, 2, &bench, corrupt_position(&image, &payload));
    (2..4).for_each(|node| corrupt(&cluster, node, &target));
    cluster.kill_with_vm(0);
    File::create(&image).unwrap().set_len(DISK_BYTES).unwrap();
    // The successor has no room for replicas. If it asked for the corrupt pack before the election, its peers would
    // quarantine that, and offer no snapshot.
    let config = std::fs::read_to_string(cluster.config(1)).unwrap();
    std::fs::write(cluster.config(1), config + "\n[share]\nstorage = \"1MiB\"\n").unwrap();
    cluster.spawn(1);
    assert_eq!(cluster.server(Some(0)), 1);

    // The whole disk is readable except the corrupt MiB, although its pack cannot be fetched complete.
    let (restored, same) = cluster.wait("a response after the failover", || cluster.ask(2, "/peek"));
    assert!(restored >= counted && same == boot, "{counted} at first, {restored} after, {boot} and {same}");
    check(&cluster, &payload, (0..PAYLOAD_MIB).rev().filter(|mib| *mib != CORRUPT_MIB));
    let status = service(&cluster, 1).unwrap();
    assert!(status["bytes_left"].as_u64().unwrap() > 0, "{status}");
    let path = cluster.config(1).with_file_name("log");
    let log = || std::fs::read_to_string(&path).unwrap();
    cluster
        .wait("a snapshot", || service(&cluster, 1)?["snapshots_taken"].as_u64().filter(|taken| *taken > 0));

    // The old primary returns with an intact copy.
    cluster.spawn(0);
    cluster.wait("the rest of the disk", || service(&cluster, 1)?["bytes_left"].is_null().then_some(()));
    check(&cluster, &payload, std::iter::once(CORRUPT_MIB));
    let events = ["can be restored", "the VM resumed from snapshot", "is complete, "]
        .map(|event| log().find(event).unwrap());
    assert!(events.is_sorted(), "{events:?}");
    let waits = log().matches("snapshots are skipped: the rest of snapshot").count();
    assert_eq!(waits, 0, "{}", log());

    // Snapshots continue from the restored one, and survive the next failure.
    cluster.wait_for_durability(1);
    let (counted, _) = cluster.wait("a count", || cluster.ask(2, "/count"));
    cluster.wait_for_durability(1);
    let held = cluster.at(1, &["log", "disk"]).unwrap();
    // The generation may have ended in a rebase by now.
    let is_new = |it: &Value| it["base"].is_null() && it["came_from"][0].is_null() && it["seq"] != 1;
    assert!(!held.as_array().unwrap().iter().any(is_new), "a new base was started: {held}");
    cluster.wait("the first node", || service(&cluster, 0)?["durable_seq"].as_u64());
    cluster.kill_with_vm(1);
    assert_eq!(cluster.server(Some(1)), 0);
    let (restored, same) = cluster.wait("a response after the second failover", || cluster.ask(2, "/peek"));
    assert!(restored >= counted && same == boot, "{counted} before, {restored} after, {boot} and {same}");
    check(&cluster, &payload, (0..PAYLOAD_MIB).step_by(7));
}

/// Regression: no snapshot was taken until the whole disk was local, which takes hours on a home link.
#[test]
#[ignore = "long VM test; make test-vm runs it"]
fn guest_disk_write_survives_a_second_failover_before_the_disk_is_local() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 4).unwrap();
    fail_over_twice(&mut cluster, &guest(), 512, 10);
}
