//! Observes a service in disk mode, and the commands that were released with it: `drain`, `undrain`, `allow`, the `gc`
//! of a service, reading from an archive, its drills, `archive prune` and `archive claim`.
//!
//! This module also records such a service's files, and recovers it from them. `node/tests/released_log.rs` replays its
//! log. The guest is only a boot sector, so the record can have whole snapshots. The test writes to its disk over NBD.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::http;
use sustain_testkit::process::output;
use sustain_testkit::releases::{Release, unpack};

use super::daemons::{TIMEOUT, enable_http};
use super::files::place_of;
use super::surface::Surface;
use super::{Observer, check, record};
use crate::archive::burn_down;
use crate::cluster::Cluster;
use crate::disk_files::shell;
use crate::recovery::recover_with;
use crate::support::{Bench, files_below, noise, run_of};
use crate::upgrade::released_snapctl;
use crate::upgrade::synchronous::{SERVICE, planned, settled_snapshot, wait_for_voters};

const DISK_MODE: (&str, Observer) = ("disk-mode.txt", observe);
const FILES: &str = "disk-mode.tar.gz";

/// A GET of a route that takes only POST is answered with 405, and that of an unknown route with 404.
const ADMIN_ROUTES: &str = "allowed save services/gc services/common-cpu drain drain/progress undrain \
    invite/public-entry archive/change archive/drill hosts access/input";

/// The file system fills the first 2 MiB of the disk. The rest is free for the recorder's writes.
const DISK: &str = "mkdir -p root/etc; echo web >root/etc/hostname
    mke2fs -qF -text4 -L root -d root disk 2M; truncate -s 16M disk";

/// The most data that is written to get one sealed pack.
const BULK_MIB_MAX: usize = 6;

/// What the boot sector writes to the serial console.
const BOOT_MARK: &str = "~";

/// `mov dx, 0x3f8; mov al, '~'; out dx, al; cli; hlt; jmp` back to the `hlt`.
const BOOT_CODE: [u8; 10] = [0xba, 0xf8, 0x03, 0xb0, b'~', 0xee, 0xfa, 0xf4, 0xeb, 0xfd];

struct Service {
    cluster: Cluster,
    bench: Bench,
    surface: Surface,
}

impl Service {
    /// Creates the service on three nodes. It takes snapshots only when a command needs one.
    fn create(mut cluster: Cluster) -> Self {
        for node in 0..3 {
            let mut command = cluster.command(node, &cluster.programs[0]);
            // A client on the host passes no output gate, so only its flushes can wait for their commits.
            command.env("SUSTAIN_BENCH_FLUSH_AWAITS_COMMIT", "1");
            let log = File::create(cluster.config(node.into()).with_file_name("log")).unwrap();
            cluster.try_spawn_with(node, command, log).unwrap();
        }
        (0..3).for_each(|node| cluster.wait_for_peers(node));
        let bench = Bench::new();
        shell(&bench, DISK);
        let disk = File::options().write(true).open(bench.path("disk")).unwrap();
        disk.write_all_at(&BOOT_CODE, 0).unwrap();
        disk.write_all_at(&[0x55, 0xaa], 510).unwrap();
        drop(disk);
        let mut service = Self { cluster, bench, surface: Surface::default() };
        service.run(
            "service create counter --disk disk --memory 128M --accel tcg --durability disk --interval 1h",
        );
        wait_for_boot(&service.cluster);
        wait_for_voters(&service.cluster);
        service
    }

    /// Runs a command at the first node, which must succeed.
    fn run(&mut self, line: &str) -> Value {
        let mut command = run_of(&self.cluster.programs[0]);
        command.current_dir(self.bench.path("")).args(line.split(' '));
        command.arg("--config").arg(self.cluster.config(0));
        self.surface.run_without_agent(line, &mut command)
    }

    /// Writes new chunks from this offset on, until a voter has begun a pack of them. The first cuts may be too small
    /// for that. The chunks differ, and compress well, so that the record stays small.
    fn write_sealed(&self, first_mib: usize) {
        let directory = self.cluster.config(1).with_file_name("store").join("logs/counter.packs");
        let packs = || if directory.exists() { files_below(&directory) } else { Vec::new() };
        let before = packs();
        for mib in first_mib..first_mib + BULK_MIB_MAX {
            let chunks = (0..16).map(|chunk| format!("{mib:04} {chunk:02}\n").repeat(8 << 10));
            self.bench.write("bulk", chunks.collect::<String>().as_bytes());
            self.write(&format!("write -s bulk {mib}M 1M"));
            wait_for_voters(&self.cluster);
            if packs().iter().any(|pack| !before.contains(pack)) {
                return;
            }
        }
        panic!("no chunk was sealed\n{}", self.cluster.logs());
    }

    /// Applies a command of `qemu-io` to the guest's disk and to the image that it was created from.
    fn write(&self, command: &str) {
        let socket = self.cluster.config(0).with_file_name("run").join(SERVICE).join("disk/nbd.sock");
        for disk in [&format!("nbd+unix:///?socket={}", socket.display()), "disk"] {
            let mut qemu_io = Command::new("qemu-io");
            qemu_io.current_dir(self.bench.path(""));
            output(qemu_io.args(["-f", "raw", "-t", "writeback", "-c", command, "-c", "flush", disk]))
                .unwrap();
        }
    }
}

fn wait_for_boot(cluster: &Cluster) {
    let console = cluster.config(0).with_file_name("run").join(SERVICE).join(sustain_vmdriver::CONSOLE_FILE);
    cluster.wait("the boot", || {
        String::from_utf8_lossy(&fs::read(&console).ok()?).contains(BOOT_MARK).then_some(())
    });
}

fn observe(program: &Path) -> Surface {
    let cluster = planned(program);
    let address = enable_http(&cluster, 0);
    let mut service = Service::create(cluster);
    for line in [
        "allow outbound",
        "pin counter@latest --name p",
        "export counter@p --to exported.raw",
        "gc counter",
        "key export --recovery --to recovery",
        "archive set ./archive",
    ] {
        service.run(line);
    }
    // A lower retention must have snapshots to give up.
    for byte in 1..4 {
        service.write(&format!("write -P {byte} 3M 4K"));
        service.run("archive run");
    }
    for line in [
        "archive set --keep-last 1 --keep-hourly 0 --keep-daily 0 --dry-run",
        "archive set --keep-last 1 --keep-hourly 0 --keep-daily 0 --yes",
        "archive prune --dry-run",
        "archive prune --yes",
        "archive claim --yes",
        "archive ls",
        "ls --archive counter:/etc",
        "cp --archive counter:/etc/hostname hostname",
        "export counter --archive --to archived.raw",
        "drill counter --archive",
    ] {
        service.run(line);
    }
    for route in ADMIN_ROUTES.split(' ').map(|route| format!("/v1/{route}")) {
        let response = http::get_unix(&service.cluster.admin_socket(0), &route, TIMEOUT).unwrap();
        service.surface.add_response(&route, &response);
    }
    let status = service.cluster.status(0).unwrap();
    for field in ["durability", "disk_only", "log"] {
        service.surface.add_json(&format!("status: $.services[].{field}"), &status["services"][0][field]);
    }
    let metrics = http::get(address, "/metrics", TIMEOUT).unwrap().body;
    for line in metrics.lines().filter(|line| line.starts_with("# TYPE")) {
        service.surface.add_metrics(line);
    }
    // A node may be drained only while the service can do without it.
    let is_protected = || service.cluster.status(0).filter(|status| status["verdicts"][0]["survives"] == 1);
    service.cluster.wait("a protected service", is_protected);
    for line in [
        "drain node-3",
        "undrain node-3",
        "allow --remove outbound",
        "invite --public-entry 8080",
        "archive set --drill-every 30d",
    ] {
        service.run(line);
    }
    service.surface
}

#[test]
fn guest_in_disk_mode_keeps_its_json_routes_metrics_and_exit_codes() {
    if !lacks(Need::E2fsprogs) {
        check(DISK_MODE);
    }
}

/// Recovers each release's service from one directory of its record, and requires that it boots with its exact disk.
fn assert_recovers_from(source: &str) {
    for release in Release::matching(|it| it.cuts >= 1) {
        let bench = Bench::new();
        unpack(&release.record(FILES), &bench.path(""));
        let mut cluster = Cluster::planned(1, &[]);
        burn_down(&mut cluster);
        let (code, printed) = recover_with(&cluster, 0, &bench.path("recovery"), &bench.path(source), &[]);
        assert_eq!(code, Some(0), "{printed}");
        cluster.spawn(0);
        wait_for_boot(&cluster);
        // Only the export of a stopped service is known to be whole, because this guest cannot be told to sync.
        cluster.wait("the stop", || cluster.at(0, &["service", "stop", SERVICE, "--force", "--yes"]));
        let image = bench.path("exported.raw");
        cluster.wait("an export", || cluster.at(0, &["export", SERVICE, "--to", image.to_str().unwrap()]));
        assert!(fs::read(image).unwrap() == fs::read(bench.path("snapshot.raw")).unwrap(), "{release:?}");
        assert_eq!(cluster.status(0).unwrap()["services"][0]["durability"], "disk");
        assert_eq!(cluster.try_at(0, &["pins"]).unwrap()[0]["name"], "kept");
    }
}

#[test]
fn guest_boots_from_a_released_store_of_disk_mode() {
    assert_recovers_from("store");
}

#[test]
fn guest_boots_from_a_released_archive_of_disk_mode() {
    assert_recovers_from("archive");
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_the_commands() {
    record(DISK_MODE);
}

/// The record has a voter's store and log, an archive with its recovery file, and the disk's contents in the last
/// snapshot (`snapshot.raw`) and at the end of the log (`tail.raw`).
#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_the_files() {
    let mut service = Service::create(planned(&released_snapctl()));
    service.bench.write("noise", &noise(1, 140_000));
    service.write("write -s noise 2M 140000");
    let seals = Release::selected().log >= 3;
    if seals {
        service.write_sealed(4);
    }
    for line in
        ["key export --recovery --to recovery", "key export counter --to key", "archive set ./archive"]
    {
        service.run(line);
    }
    service.run("pin counter@latest --name kept");
    service.run("archive run");
    service.run("archive off");
    let snapshot = settled_snapshot(&service.cluster, 3);
    fs::copy(service.bench.path("disk"), service.bench.path("snapshot.raw")).unwrap();

    // The tail has a small change, new chunks, a copy of stored data, zeros, and a piece of a pack.
    service.bench.write("more", &noise(2, 70_000));
    for command in
        ["write -P 7 2097664 512", "write -s more 3M 70000", "write -s noise 3584K 64K", "write -z 2112K 8K"]
    {
        service.write(command);
    }
    if seals {
        service.write_sealed(4 + BULK_MIB_MAX);
    }
    wait_for_voters(&service.cluster);
    let Service { mut cluster, bench, .. } = service;
    let committed = cluster.status(0).unwrap()["services"][0]["log"]["committed_index"].take();
    [1, 2, 0].into_iter().for_each(|node| cluster.kill(node));

    let store = cluster.config(1).with_file_name("store");
    let facts = json!({
        "place": place_of(&store.join("logs")),
        "term": snapshot["term"],
        "seq": snapshot["seq"],
        "committed_index": committed,
    });
    bench.write("facts.json", facts.to_string().as_bytes());
    fs::rename(bench.path("disk"), bench.path("tail.raw")).unwrap();
    fs::copy(store.join("logs/counter.log"), bench.path("counter.log")).unwrap();
    let mut files =
        vec!["store", "counter.log", "facts.json", "archive", "recovery", "snapshot.raw", "tail.raw"];
    if seals {
        let packs = store.join("logs/counter.packs");
        output(Command::new("cp").arg("-a").arg(packs).arg(bench.path(""))).unwrap();
        files.push("counter.packs");
    }
    fs::remove_dir_all(store.join("logs")).unwrap();
    output(Command::new("cp").arg("-a").arg(store).arg(bench.store())).unwrap();
    fs::create_dir_all(bench.store().join("keys")).unwrap();
    fs::copy(bench.path("key"), bench.store().join("keys/counter")).unwrap();
    Release::selected().pack(FILES, &bench.path(""), &files);
}
