//! `snapctl doctor` on a machine with real faults.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use sustain_proto::human::Size;
use sustain_testkit::host::{Need, lacks};

use super::{at, text};
use crate::cluster::Cluster;
use crate::command_failover::{add_to, example};
use crate::support::{Bench, PROGRAM, run_of, snapctl};

struct Report(Vec<Value>);

impl Report {
    /// Runs the command, and checks that its exit code matches its findings.
    fn of(command: &mut Command) -> Self {
        let output = command.args(["doctor", "--json"]).output().unwrap();
        let report: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output.stderr)));
        let findings = report["findings"].as_array().unwrap().clone();
        let has_failed = findings.iter().any(|finding| finding["level"] == "failure");
        assert_eq!(output.status.code(), Some(has_failed.into()), "{report}");
        assert!(
            findings.iter().all(|finding| (finding["level"] == "ok") == finding["fix"].is_null()),
            "{report}"
        );
        Self(findings)
    }

    /// Whether a finding has this text in its description or fix.
    fn has(&self, check: &str, level: &str, text: &str) -> bool {
        self.0.iter().any(|it| it["check"] == check && it["level"] == level && it.to_string().contains(text))
    }

    #[track_caller]
    fn assert(&self, check: &str, level: &str, text: &str) -> &Self {
        assert!(self.has(check, level, text), "no {level} of {check} with {text:?}: {:#?}", self.0);
        self
    }
}

#[test]
fn a_machine_without_a_node_is_examined() {
    let bench = Bench::new();
    let missing = bench.path("missing.toml");
    Report::of(snapctl().arg("--config").arg(&missing))
        .assert("config", "failure", "missing.toml")
        .assert("qemu", "ok", "QEMU emulator version")
        .assert("qemu-img", "ok", "qemu-img version");
    let config = bench.write("config.toml", b"name = \x1b[2J");
    let output = snapctl().args(["doctor", "--config"]).arg(config).env("PATH", "/nowhere").output().unwrap();
    let shown = text(&output.stdout);
    assert!(
        shown.contains("fix: `sudo apt install qemu-system-x86`") && shown.contains("2 failures"),
        "{shown}"
    );
    assert!(output.status.code() == Some(1) && !shown.contains('\x1b'), "{shown}");
}

#[test]
fn a_stopped_node_and_a_running_one_report_their_faults() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    add_to(&cluster, PROGRAM.as_ref(), &example(&bench), &["--tolerance", "0"]);
    let doctor = |cluster: &Cluster| Report::of(&mut at(cluster, 0, &[]));
    let config = sustain_node::config::load(&cluster.config(0)).unwrap();
    let (udp, tcp) = (config.own().unwrap().address, config.services[0].forwards[0].listen);
    let set_mode = |mode| fs::set_permissions(&config.key_file, fs::Permissions::from_mode(mode)).unwrap();

    let taken = (UdpSocket::bind(udp).unwrap(), TcpListener::bind(tcp).unwrap());
    set_mode(0o644);
    doctor(&cluster)
        .assert("daemon", "warning", "snapctl node --config")
        .assert("port", "failure", &format!("ss -ulnp sport = :{}", udp.port()))
        .assert("port", "failure", "service counter is in use")
        .assert("keys", "failure", "chmod 600");
    drop(taken);
    set_mode(0o600);
    doctor(&cluster).assert("port", "ok", "service counter is free").assert("service", "ok", "can run here");

    (0..3).for_each(|node| cluster.spawn(node));
    let has_peers =
        |report: &Report| report.has("peer", "ok", "node-2") && report.has("peer", "ok", "node-3");
    cluster
        .wait("the peers", || Some(doctor(&cluster)).filter(has_peers))
        .assert("daemon", "ok", "runs version")
        .assert("port", "ok", "service counter is open")
        .assert("clock", "ok", "the peers' clocks");
    // The daemon's view counts, not the caller's.
    Report::of(at(&cluster, 0, &[]).env("PATH", "/nowhere")).assert("qemu", "ok", "QEMU");
    cluster.kill(2);
    cluster.wait("the lost peer", || {
        doctor(&cluster).has("peer", "failure", "snapctl remove node-3").then_some(())
    });
}

#[test]
fn a_small_disk_is_a_failure_and_stops_an_export_early() {
    if lacks(Need::Mounts) {
        return;
    }
    let (bench, cluster) = (Bench::new(), Cluster::planned(1, &[]));
    let small = cluster.config(0).with_file_name("store");
    fs::create_dir_all(&small).unwrap();
    let on_small_disk = || {
        let mut command = run_of("unshare".as_ref());
        command
            .args(["-m", "sh", "-c", r#"mount -t tmpfs -o size=1m small "$0" && exec "$@""#])
            .arg(&small)
            .arg(PROGRAM);
        command
    };
    Report::of(on_small_disk().arg("--config").arg(cluster.config(0))).assert(
        "space",
        "failure",
        "too little",
    );

    bench.push("web", &[("disk0", &bench.write("disk", &crate::support::noise(1, 1_100_000)))]);
    let mut export = on_small_disk();
    export.arg("--store").arg(bench.store()).args(["export", "web", "--to"]).arg(small.join("web.qcow2"));
    super::assert_fails(&mut export, 1, "free, and the export needs");
}

/// The check of a command-driver service is a program from the cluster's definition.
#[test]
fn no_program_runs_on_a_node_that_does_not_allow_it() {
    let bench = Bench::new();
    let (programs, calls) = (example(&bench), bench.path("calls"));
    fs::write(programs.join("check"), format!("#!/bin/sh\necho \"$HOME\" >>{}\n", calls.display())).unwrap();
    let mut cluster = Cluster::planned(3, &[]);
    for node in 0..2 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    // The programs inherit HOME, which identifies this node.
    let mut command = run_of("env".as_ref());
    command.args(["HOME=/refusing", PROGRAM]);
    cluster.try_spawn_with(2, command, fs::File::create(bench.path("log")).unwrap()).unwrap();
    cluster.create_example(0, "counter", &programs, &[]);
    let is_reported = || Report::of(&mut at(&cluster, 2, &[])).has("service", "warning", "does not allow it");
    cluster.wait("the missing consent", || is_reported().then_some(()));
    let calls = fs::read_to_string(calls).unwrap();
    assert!(!calls.is_empty() && !calls.contains("/refusing"), "{calls}");
}

/// Connections that are open survive such a path, because heartbeats are small. No new one can be opened.
#[test]
fn a_path_that_drops_large_packets_is_named() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 2).unwrap();
    let doctor = |cluster: &Cluster| Report::of(&mut at(cluster, 0, &[]));
    (0..2).for_each(|node| cluster.spawn(node));
    cluster.wait("the peer", || doctor(&cluster).has("peer", "ok", "node-2").then_some(()));
    let is_named = |cluster: &Cluster| {
        let report = doctor(cluster);
        (report.has("peer", "failure", "drops packets of 1200 bytes") && !report.has("peer", "ok", ""))
            .then_some(())
    };
    let chain = "type filter hook output priority 0; meta length > 1124 drop;";
    cluster.network().run(1, &["nft", &format!("table inet mtu {{ chain out {{ {chain} }}; }}")]);
    cluster.wait_up_to(Duration::from_secs(90), "a finding about the open connection", || is_named(&cluster));
    cluster.kill(1);
    cluster.wait("the lost peer", || {
        doctor(&cluster).has("peer", "failure", "snapctl remove node-2").then_some(())
    });
    cluster.spawn(1);
    cluster.wait_up_to(Duration::from_secs(90), "a finding without a connection", || is_named(&cluster));
}

#[test]
fn the_granted_socket_buffers_are_reported() {
    let cluster = Cluster::start(1, &[]);
    cluster.wait("the node", || cluster.status(0));
    let granted = |limit| {
        let text = fs::read_to_string(format!("/proc/sys/net/core/{limit}")).unwrap();
        text.trim().parse::<u64>().unwrap().min(2 << 20)
    };
    let [receive, send] = ["rmem_max", "wmem_max"].map(granted);
    let level = if receive.min(send) == 2 << 20 { "ok" } else { "warning" };
    let sizes = format!("{} for receiving and {} for sending", Size(receive), Size(send));
    Report::of(&mut at(&cluster, 0, &[])).assert("buffers", level, &sizes);
}

#[test]
fn a_link_into_an_unmounted_disk_is_reported_as_that() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(1, &[]);
    let target = bench.path("disk/sustain");
    let message =
        format!("is a link to {}, which does not exist; its disk may not be mounted", target.display());
    let store = cluster.config(0).with_file_name("store");
    std::os::unix::fs::symlink(&target, &store).unwrap();
    let report = Report::of(&mut at(&cluster, 0, &[]));
    assert!(!report.assert("disks", "failure", &message).has("space", "ok", ""));
    let fails = |mut command: Command| {
        let output = command.output().unwrap();
        assert!(
            !output.status.success() && text(&output.stderr).contains(&message),
            "{command:?}: {output:?}"
        );
    };
    fails(at(&cluster, 0, &["node"]));
    fails(at(&cluster, 0, &["cat", "files", "file"]));

    fs::remove_file(&store).unwrap();
    std::os::unix::fs::symlink(&target, bench.path("link")).unwrap();
    crate::recovery::export(&cluster, &bench.path("recovery"));
    cluster.spawn(0);
    cluster.wait("the node", || cluster.status(0));
    let token = cluster.try_at(0, &["invite"]).unwrap()["token"].as_str().unwrap().to_owned();
    let config = cluster.config(0).display().to_string();
    let commands: [&[&str]; 9] = [
        &["init", "--dir", "link", "--nodes", "1"],
        &["join", &token, "--dir", "link/below", "--address", "127.0.0.1"],
        &["--store", "link", "push", "files", "--region", "file=recovery"],
        &["--config", "link/config.toml", "status"],
        &["--config", &config, "archive", "set", "link"],
        &["--config", &config, "archive", "set", "link/below"],
        &["archive", "ls", "link"],
        &["recover", "recovery", "--from", "link", "--dir", "new"],
        &["recover", "recovery", "--from", store.to_str().unwrap(), "--dir", "link"],
    ];
    for arguments in commands {
        let mut command = snapctl();
        command.args(arguments).current_dir(bench.path(""));
        fails(command);
    }
    assert!(!bench.path("disk").exists());
}
