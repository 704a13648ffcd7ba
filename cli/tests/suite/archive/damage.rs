//! Damage and failed writes: what an upload repairs and reports, and what a prune then refuses.

use std::fs::{self, File};
use std::io;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::network::Network;
use sustain_testkit::process::Process;

use super::histories::{Home, count_and_upload};
use super::salvage::{objects, push};
use super::{archive, attempt};
use crate::cluster::Cluster;
use crate::disk_files::shell;
use crate::layouts::in_namespaces;
use crate::support::{files_below, flip, noise, snapctl};

const KEEP_LAST_ONLY: [&str; 3] = ["--keep-hourly=0", "--keep-daily=0", "--yes"];

/// One node with an archive that keeps this many snapshots.
fn keeping(last: &str) -> Home {
    let home = Home::start(Cluster::planned(1, &[]));
    home.cluster.wait("the node", || home.cluster.status(0));
    archive(&home.cluster, 0, &[&["set", &home.folder, "--keep-last", last], &KEEP_LAST_ONLY[..]].concat());
    home
}

/// Pushes and archives a file that shares nothing with the earlier ones, which the node then drops. Returns the
/// snapshot and its largest pack.
fn upload(home: &Home, seed: u64) -> (String, PathBuf) {
    let before = objects(home, "files", "packs");
    push(&home.cluster, "files", &home.bench.write("state", &noise(seed, 100_000)));
    home.cluster.try_at(0, &["rebase", "files"]).unwrap();
    home.cluster.try_at(0, &["gc", "files", "--keep-last", "1"]).unwrap();
    let latest = archive(&home.cluster, 0, &["run"])["uploaded"][0]["latest"].take();
    let new = objects(home, "files", "packs").into_iter().filter(|pack| !before.contains(pack));
    (latest.as_str().unwrap().to_owned(), new.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap())
}

fn problems(home: &Home) -> Value {
    home.cluster.status(0).unwrap()["problems"].take()
}

#[test]
fn an_upload_replaces_a_rotten_pack_that_the_node_has() {
    let home = keeping("3");
    let (_, pack) = upload(&home, 1);
    flip(&pack);
    archive(&home.cluster, 0, &["run"]);
    archive(&home.cluster, 0, &["verify"]);
}

#[test]
fn a_node_without_peers_replaces_a_rotten_pack_with_that_of_its_archive() {
    let home = keeping("3");
    let (_, archived) = upload(&home, 1);
    let name = archived.file_stem().unwrap().to_str().unwrap();
    let own = files_below(&home.cluster.config(0).with_file_name("store").join("packs"));
    flip(own.iter().find(|path| path.file_stem().unwrap() == name).unwrap());
    assert_eq!(attempt(&home.cluster, 0, &["verify"]).0, 13);
    let is_repaired = || (attempt(&home.cluster, 0, &["verify"]).0 == 0).then_some(());
    home.cluster.wait_up_to(Duration::from_secs(60), "the repair", is_repaired);
}

#[test]
fn a_lost_pack_is_a_problem_and_stops_the_retention_until_its_snapshot_is_given_up() {
    let mut home = keeping("3");
    let (oldest, _) = upload(&home, 1);
    let (damaged, pack) = upload(&home, 2);
    upload(&home, 3);
    // The node keeps the packs that a rebase has dropped for a while, but not beyond a restart.
    home.cluster.kill(0);
    home.cluster.spawn(0);
    flip(&pack);
    push(&home.cluster, "files", &home.bench.write("state", b"newest"));
    let (code, said) = attempt(&home.cluster, 0, &["archive", "run"]);
    assert!(home.snapshots().contains(&oldest), "an intact snapshot has gone in place of a damaged one");
    assert_eq!(code, 13, "{said}");
    assert!(problems(&home).to_string().contains("snapctl archive verify --repair"), "{}", problems(&home));
    assert_eq!(attempt(&home.cluster, 0, &["archive", "prune"]).0, 13);
    assert_eq!(attempt(&home.cluster, 0, &["archive", "prune", "--snapshot", &oldest, "--yes"]).0, 13);
    assert!(home.snapshots().contains(&oldest));

    let (code, said) = attempt(&home.cluster, 0, &["archive", "verify", "--repair"]);
    assert!(code == 13 && said.contains(&damaged[..12]) && said.contains("prune --snapshot"), "{said}");
    archive(&home.cluster, 0, &["prune", "--snapshot", &damaged, "--yes"]);
    archive(&home.cluster, 0, &["verify", "--repair"]);
    assert_eq!(attempt(&home.cluster, 0, &["status", "--check"]).0, 0, "{}", problems(&home));
}

#[test]
fn an_operator_removes_no_snapshot_while_the_latest_is_damaged() {
    let home = keeping("3");
    let (older, _) = upload(&home, 1);
    let (_, pack) = upload(&home, 2);
    archive(&home.cluster, 0, &[&["set", "--keep-last=1"], &KEEP_LAST_ONLY[..]].concat());
    archive(&home.cluster, 0, &["off"]);
    let prune = |options: &[&str]| {
        attempt(&home.cluster, 0, &[&["archive", "prune", &home.folder], options].concat()).0
    };
    flip(&pack);
    assert_eq!(prune(&["--snapshot", &older, "--yes"]), 13);
    fs::remove_file(&pack).unwrap();
    assert_eq!(prune(&[]), 13);
    assert!(home.snapshots().contains(&older));
}

#[test]
fn a_silent_node_or_a_damaged_configuration_lets_no_prune_through() {
    let mut home = Home::with_counter(1);
    archive(&home.cluster, 0, &["set", &home.folder]);
    count_and_upload(&home.cluster);
    let directory = archive(&home.cluster, 0, &["ls"])[0]["directory"].take();
    let own = home.cluster.status(0).unwrap()["id"].take();
    home.cluster.try_at(0, &["service", "delete", "counter", "--yes"]).unwrap();
    home.cluster.wait("the deletion", || {
        attempt(&home.cluster, 0, &["archive", "run"]);
        attempt(&home.cluster, 0, &["archive", "ls"]).1.find("(deleted)")
    });
    archive(&home.cluster, 0, &["off"]);
    home.cluster.try_at(0, &["service", "undelete", "counter"]).unwrap();
    for file in files_below(home.folder.as_ref()) {
        File::open(file).unwrap().set_modified(SystemTime::now() - Duration::from_secs(8 * 86_400)).unwrap();
    }
    let before = home.snapshots();
    let prune = ["archive", "prune", &home.folder, "--directory", directory.as_str().unwrap(), "--yes"];
    home.cluster.signal(0, Signal::STOP);
    assert_eq!(attempt(&home.cluster, 0, &prune).0, 2);
    home.cluster.kill(0);
    assert_eq!(attempt(&home.cluster, 0, &prune).0, 2);
    fs::write(home.cluster.config(0), "damaged").unwrap();
    assert_eq!(attempt(&home.cluster, 0, &prune).0, 1);
    let forget = ["archive", "prune", &home.folder, "--forget", own.as_str().unwrap(), "--yes"];
    assert_eq!(attempt(&home.cluster, 0, &forget).0, 1);
    assert_eq!(home.snapshots(), before);

    // A machine that is no node goes by the archive, in which the service has been deleted for eight days.
    assert!(snapctl().args(prune).output().unwrap().status.success());
    assert!(home.snapshots().is_empty());
}

/// Unmounts a directory when it is dropped.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).status().unwrap();
    }
}

/// Without a cache, rclone sends a file when it is closed, and only then learns that the server is full.
#[test]
#[ignore = "make test-archive runs it"]
fn a_write_that_fails_only_when_the_file_is_closed_is_no_success() {
    in_namespaces(|| {
        let network = Network::new(1).unwrap();
        network.enter(0);
        let home = Home::start(Cluster::planned(1, &[]));
        let bench = &home.bench;
        shell(bench, "mkdir remote nas; : >rclone.conf; mount -t tmpfs -o size=8M remote remote");
        let _mounts = ["nas", "remote"].map(|name| Mounted(bench.path(name)));
        let rclone = |line: &str| {
            let mut command = Command::new("rclone");
            command.args(["--config", "rclone.conf"]).args(line.split(' ')).current_dir(bench.path(""));
            Process::start(&mut command).unwrap()
        };
        fs::write(bench.path("remote/ready"), "").unwrap();
        let _server = rclone("serve webdav remote --addr 127.0.0.1:8001");
        home.cluster.wait("the server", || TcpStream::connect("127.0.0.1:8001").ok());
        let _client = rclone("mount :webdav: nas --webdav-url http://127.0.0.1:8001");
        home.cluster.wait("the mount", || bench.path("nas/ready").metadata().ok());
        let path = |name: &str| bench.path(name).to_str().unwrap().to_owned();

        push(&home.cluster, "files", &bench.write("state", &noise(1, 60 << 10)));
        let folder = path("nas/sustain");
        archive(&home.cluster, 0, &[&["set", &folder, "--keep-last=1"], &KEEP_LAST_ONLY[..]].concat());
        archive(&home.cluster, 0, &["run"]);
        let mut filler = File::create(bench.path("remote/filler")).unwrap();
        io::copy(&mut io::repeat(0), &mut filler).unwrap_err();
        for export in [["--recovery", "--to", &path("nas/recovery")], ["files", "--to", &path("nas/key")]] {
            assert_eq!(
                attempt(&home.cluster, 0, &[&["key", "export"], &export[..]].concat()).0,
                1,
                "{export:?}"
            );
        }
        // The lease and the manifest fit, and the pack does not.
        filler.set_len(filler.metadata().unwrap().len() - (32 << 10)).unwrap();
        push(&home.cluster, "files", &bench.write("state", &noise(2, 60 << 10)));
        assert_eq!(attempt(&home.cluster, 0, &["archive", "run"]).0, 1);
        assert_eq!(archive(&home.cluster, 0, &["verify", &path("remote/sustain")])["snapshots"], 1);
        assert_ne!(attempt(&home.cluster, 0, &["gather", "files@latest", "--to", &path("nas/out")]).0, 0);
    });
}

/// Each process that closes the open file waits for the share, and a child closes those of its parent as it starts.
#[test]
#[ignore = "make test-archive runs it"]
fn a_share_that_hangs_during_a_write_blocks_neither_a_child_process_nor_a_restart() {
    if lacks(Need::Fuse) {
        return;
    }
    let mut home = Home::start(Cluster::planned(1, &[]));
    shell(&home.bench, "mkdir remote nas; : >rclone.conf; : >remote/ready");
    let _mount = Mounted(home.bench.path("nas"));
    let mut rclone = Command::new("rclone");
    rclone.args("--config rclone.conf mount remote nas --bwlimit 100k".split(' '));
    let share = Process::start(rclone.current_dir(home.bench.path(""))).unwrap();
    home.cluster.wait("the mount", || home.bench.path("nas/ready").metadata().ok());
    push(&home.cluster, "files", &home.bench.write("state", &noise(1, 16 << 20)));
    archive(&home.cluster, 0, &["set", home.bench.path("nas/sustain").to_str().unwrap()]);
    home.cluster.wait("a part of a pack", || {
        let is_large = |file: &PathBuf| file.metadata().is_ok_and(|found| found.len() > 64 << 10);
        files_below(&home.bench.path("remote")).into_iter().find(is_large)
    });
    kill_process(Pid::from_raw(share.id().try_into().unwrap()).unwrap(), Signal::STOP).unwrap();

    let node = home.cluster.nodes[0].as_ref().unwrap().id();
    shell(&home.bench, &format!("ls -l /proc/{node}/task/*/fd | grep -q pack.new"));

    // `doctor` makes the node run QEMU.
    let output =
        snapctl().args(["doctor", "--json", "--config"]).arg(home.cluster.config(0)).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut findings = report["findings"].as_array().unwrap().iter();
    assert!(findings.any(|it| it["check"] == "daemon" && it["level"] == "ok"), "{report}");
    archive(&home.cluster, 0, &["off"]);

    home.cluster.signal(0, Signal::TERM);
    let mut former = home.cluster.nodes[0].take().unwrap();
    let status = format!("/proc/{}/status", former.id());
    home.cluster.wait("the node's exit", || fs::read_to_string(&status).ok()?.find("zombie"));
    home.cluster.spawn(0);
    home.cluster.wait("the new node", || home.cluster.status(0));
    drop(share);
    assert!(former.wait().unwrap().success());
}
