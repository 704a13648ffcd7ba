//! Disk mode, with a counter that syncs each count to its disk before it answers.

#[path = "../../../vmdriver/tests/disk/client.rs"]
mod client;
mod library;
mod lost_file;
mod stream;

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::counter::load::request;
use crate::counter::{Counter, SERVICE, TIMEOUT, file_system_with};
use crate::faults::disk::Disk;
use crate::faults::workload::check_file_system;
use crate::layouts::{in_namespaces, start_on_disks};
use crate::updates::{APPLY, update};

const ECHO_PORT: u16 = 7007;

fn create(cluster: Cluster) -> Counter {
    let image = file_system_with(&[("count", b"0")]);
    let disk = format!("--disk={}", image.path().display());
    let echo = format!("--forward={ECHO_PORT}:7");
    let counter =
        Counter::create(cluster, TIMEOUT, &["--durability", "disk", "--probe=http:/peek", &disk, &echo]);
    counter.wait_until_safe();
    counter.wait_for_dirty_ratio(0);
    counter
}

impl Counter {
    fn boot_id(&self) -> String {
        self.read("/peek").1
    }

    fn set_durability(&self, mode: &str) {
        self.run(&["service", "set", SERVICE, "--durability", mode]);
    }

    /// Waits until the primary's snapshots have no memory.
    fn wait_for_cuts(&self) {
        let file = self.directory().join("ram.raw");
        let export = ["export", SERVICE, "--yes", "--region", "ram", "--to", file.to_str().unwrap()];
        self.until("a snapshot without memory", || {
            self.try_at(self.primary(), &export).err().filter(|error| error.to_string().contains("disk0"))
        });
    }

    /// Waits until the guest limits its unwritten data by this percentage of its memory, or with 0 by a size.
    fn wait_for_dirty_ratio(&self, percent: u8) {
        self.until("the limit on unwritten data", || {
            (self.shell("cat /proc/sys/vm/dirty_ratio").trim() == percent.to_string()).then_some(())
        });
    }

    fn expect_clean_file_system(&self) {
        let image = self.directory().join("disk.raw");
        self.run(&["export", SERVICE, "--yes", "--to", image.to_str().unwrap()]);
        check_file_system(&image, 0).unwrap();
    }
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_keeps_its_connections_in_a_move_and_each_promise_in_a_switch() {
    let mut counter = create(Cluster::start(3, &[]));
    let summary = counter.verdict(1)["summary"].to_string();
    assert!(summary.contains("synced") && !summary.contains("acknowledged"), "{summary}");
    let boot = counter.boot_id();
    let load = counter.load(&[0, 1, 2]);
    let mut echo = TcpStream::connect((counter.address(2), ECHO_PORT)).unwrap();
    echo.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut lines = BufReader::new(echo.try_clone().unwrap()).lines();
    lines.next().unwrap().unwrap();
    let since = Instant::now();
    counter.run(&["move", SERVICE, "node-2"]);
    counter.expect_gap(&load, 2, since, 5, "a move");
    echo.write_all(b"moved\n").unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "moved");
    counter.wait_for_cuts();

    counter.set_durability("sync");
    counter.wait_for_dirty_ratio(20);
    let killed = counter.kill_primary();
    counter.expect_service(&load, &counter.live());
    assert_eq!(counter.boot_id(), boot, "synchronous mode must resume the guest");
    counter.restart(killed);
    counter.wait_for_voters(3);

    counter.shell("echo cached > /data/file; echo 30 > /proc/sys/vm/dirty_ratio");
    counter.set_durability("disk");
    counter.wait_for_cuts();
    counter.expect_service(&load, &[0, 1, 2]);
    assert_eq!(counter.shell("cat /proc/sys/vm/dirty_ratio"), "30\n", "the owner's limit must stay");
    counter.kill_primary();
    counter.expect_service(&load, &counter.live());
    assert_ne!(counter.boot_id(), boot, "disk mode must not replicate memory");
    assert_eq!(counter.shell("cat /data/file"), "cached\n");
    counter.expect_clean_file_system();
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_syncs_before_commands_save_its_disk_and_boots_when_they_restore_it() {
    let counter = create(Cluster::start(3, &[]));
    let (pinned, _) = counter.read("/count");
    counter.shell("echo pinned > /data/file");
    counter.run(&["pin", &format!("{SERVICE}@latest"), "--name", "before"]);
    let drill = counter.try_at(1, &["drill", SERVICE]).unwrap();
    assert!(drill["answer_ms"].is_u64(), "{drill}");

    counter.shell(&format!(
        "mkdir -p /usr/lib/sustain; cd /usr/lib/sustain; touch /data/applied; echo cached > /data/file
         cat > apply <<'END'\n{APPLY}END\nchmod +x apply"
    ));
    let load = counter.load(&[0, 1, 2]);
    assert_eq!(update(&counter, 1, 2)(&counter)["undone"], Value::Null);
    counter.shell("echo later >> /data/file");
    assert_eq!(update(&counter, 1, 3)(&counter)["undone"], "the database is damaged");
    counter.expect_service(&load, &[0, 1, 2]);
    assert_eq!(counter.shell("cat /data/file /data/applied"), "cached\nlater\n2\n");
    drop(load);

    counter.run(&["rollback", SERVICE, "--yes", "--to", "before"]);
    let next = counter.post(counter.primary(), "/v1/save", &json!({ "service": SERVICE }))(&counter);
    assert!(next["seq"].is_u64(), "a snapshot must not wait for the probe of the booting guest: {next}");
    assert_eq!(counter.read("/peek").0, pinned);
    assert_eq!(counter.shell("cat /data/file"), "pinned\n");
    // No standby may be elected after the undeletion while the primary still syncs and saves the guest.
    counter.shell("echo last > /data/new");
    counter.try_at(1, &["service", "delete", SERVICE, "--yes"]).unwrap();
    counter.run(&["service", "undelete", SERVICE]);
    assert_eq!(counter.shell("cat /data/new"), "last\n");
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_on_a_slow_uplink_answers_beside_bulk_writes_and_never_from_a_deposed_primary() {
    in_namespaces(|| {
        let (cluster, disks) = start_on_disks(3, 20, Disk::mount);
        let mut counter = create(cluster);
        let load = counter.load(&[2]);
        let since = Instant::now();
        let before = counter.network().uploaded_bytes(0);
        counter.shell(
            "mkdir /ram; mount -t tmpfs -o size=33m ram /ram; dd if=/dev/urandom of=/ram/bulk bs=1M count=32",
        );
        let sent = counter.network().uploaded_bytes(0) - before;
        assert!(sent < 16 << 20, "{sent} bytes were sent for 32 MiB of memory");
        counter.shell("dd if=/ram/bulk of=/data/bulk bs=1M conv=fsync");
        counter.expect_gap(&load, 2, since, 2, "a bulk write");
        let since = Instant::now();
        counter.shell("rm /data/bulk; sync; fstrim /data");
        counter.expect_gap(&load, 2, since, 2, "a trim");

        // The memory cannot cross this link before the node must stop, so the guest shuts down.
        counter.shell("echo cached > /data/file");
        counter.signal(0, Signal::TERM);
        counter.nodes[0].take().unwrap().wait().unwrap();
        counter.expect_service(&load, &[2]);
        assert_eq!(counter.shell("cat /data/file; ls /ram/bulk 2>/dev/null || true"), "cached\n");
        drop(load);
        let command = disks[0].wrap(&counter.command(0, &counter.programs[0]));
        let log = File::create(counter.config(0).with_file_name("log")).unwrap();
        counter.try_spawn_with(0, command, log).unwrap();
        counter.wait_until_safe();

        let deposed = counter.primary() as u8;
        let other = 3 - deposed;
        counter.network_mut().partition(&[&[deposed], &[0, other]]);
        let ask = |node: u8, path: &str| {
            counter.network().at(node, || request(counter.entry(node.into()), path, Duration::from_secs(3)))
        };
        counter.until("the successor", || ask(other, "/count"));
        assert_eq!(ask(deposed, "/peek"), None);
    });
}

/// Regression: the guest's shutdown used up the reserve, so it could not be saved and stayed paused on the full node.
#[test]
#[ignore = "make test-disk runs it"]
fn guest_leaves_a_disk_that_stays_full() {
    in_namespaces(|| {
        let (cluster, mut disks) = start_on_disks(3, 1_000, Disk::mount);
        let counter = create(cluster);
        let load = counter.load(&[2]);
        counter.expect_service(&load, &[2]);
        counter.shell(
            "printf '#!/bin/sh\\nsleep 1; dd if=/dev/urandom of=/data/bulk bs=1M count=256\\n' > /sbin/shutdown",
        );
        disks[0].fill();
        counter.until("a successor", || counter.find_primary(1..3));
        assert!(counter.log(0).contains("steps down because its disk is full"), "{}", counter.log(0));
        counter.expect_service(&load, &[2]);
        disks[0].free();
        counter.wait_until_safe();
    });
}

/// Returns how many counts a primary acknowledges and then loses, when its voters stop and it dies.
fn counts_lost_with(ignore_flushes: &str) -> u64 {
    let mut cluster = Cluster::planned(3, &[]);
    for node in 0..3 {
        let mut command = cluster.command(node, &cluster.programs[0]);
        command.env("SUSTAIN_TEST_IGNORE_FLUSHES", ignore_flushes);
        let log = File::create(cluster.config(node.into()).with_file_name("log")).unwrap();
        cluster.try_spawn_with(node, command, log).unwrap();
    }
    let mut counter = create(cluster);
    let mut told = 0;
    let ask = |counter: &Counter, path| request(counter.entry(0), path, Duration::from_secs(3));
    // A busy host may let the lease run out before the request arrives.
    for _ in 0..3 {
        told = counter.read("/count").0;
        counter.kill_all(&[1, 2]);
        if let Some((count, _)) = ask(&counter, "/count") {
            told = count;
            break;
        }
        (1..3).for_each(|node| counter.restart(node));
        counter.wait_for_voters(3);
    }
    counter.kill_all(&counter.live());
    (1..3).for_each(|node| counter.restart(node));
    told.saturating_sub(counter.read("/peek").0)
}

#[test]
fn guest_loses_no_synced_write() {
    assert_eq!(counts_lost_with("0"), 0);
}

/// Shows that the scenario of `guest_loses_no_synced_write` detects a loss.
#[test]
#[ignore = "make test-disk runs it"]
fn guest_loses_synced_writes_if_flushes_are_ignored() {
    assert_ne!(counts_lost_with("1"), 0);
}
