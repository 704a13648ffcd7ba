//! `snapctl demo`: complete, concurrent and interrupted runs. None leaves processes or files behind.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{PROGRAM, guest, processes_with, snapctl};

/// Starts a demo with its files under `temporary`, so that its leftovers can be identified.
fn start_demo(temporary: &Path, service: &str) -> Child {
    snapctl()
        .args(["--json", "demo", "--snapshots", "3", "--service", service, "--guest"])
        .arg(guest())
        .env("TMPDIR", temporary)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

fn assert_nothing_is_left(temporary: &Path, service: &str) {
    // QEMU dies with its parent. Give the kernel time to reap it.
    let deadline = Instant::now() + Duration::from_secs(10);
    while !processes_with(&format!("sustain:{service}")).is_empty()
        || !processes_with(temporary.to_str().unwrap()).is_empty()
    {
        assert!(Instant::now() < deadline, "processes are left over");
        std::thread::sleep(Duration::from_millis(50));
    }
    let left: Vec<_> = std::fs::read_dir(temporary).unwrap().collect();
    assert!(left.is_empty(), "files are left over: {left:?}");
}

/// Runs one demo per service concurrently. Each must resume without a loss and clean up.
fn run_demos(services: &[&str]) {
    let temporary = tempfile::tempdir().unwrap();
    let demos: Vec<_> = services.iter().map(|service| start_demo(temporary.path(), service)).collect();
    for demo in demos {
        let output = demo.wait_with_output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}\n{printed}");
        let events: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let verdict = events.last().unwrap();
        assert_eq!(verdict["ok"], true, "{verdict}");
        assert_eq!(verdict["same_boot"], true, "{verdict}");
        assert_eq!(verdict["connection_survived"], true, "{verdict}");
        let count = |key: &str| verdict[key].as_u64().unwrap();
        // The restored guest may have counted requests that got no response: see the demo's verdict.
        let counted = count("counter_after") - count("counter_durable");
        assert!((1..=3).contains(&counted), "{verdict}");
        assert_eq!((verdict["durability"].as_str(), count("acknowledged_lost")), (Some("sync"), 0));
        assert!(
            count("counter_before") > 0 && count("counter_durable") >= count("counter_before"),
            "{verdict}"
        );
        for key in ["detect_ms", "elect_ms", "gather_ms", "restore_ms", "outage_ms", "snapshots", "nodes"] {
            assert!(verdict[key].is_u64(), "{key} is missing: {verdict}");
        }
        assert!(events.iter().any(|event| event["event"] == "kill"), "{printed}");
    }
    services.iter().for_each(|service| assert_nothing_is_left(temporary.path(), service));
}

#[test]
fn guest_demo_loses_no_acknowledged_count_and_cleans_up() {
    run_demos(&["single"]);
}

/// An installed program has no test guest beside it, and may have no QEMU.
#[test]
fn guest_demo_without_a_checkout_or_qemu_says_so_and_fails_over() {
    let (elsewhere, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let bin = elsewhere.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    let mut copy = std::process::Command::new("cp");
    assert!(copy.arg(PROGRAM).arg(&bin).status().unwrap().success());
    for entry in std::fs::read_dir("/usr/bin").unwrap().flatten() {
        if !["qemu", "snapctl"].iter().any(|name| entry.file_name().to_string_lossy().starts_with(name)) {
            std::os::unix::fs::symlink(entry.path(), bin.join(entry.file_name())).unwrap();
        }
    }
    let mut demo = std::process::Command::new(bin.join("snapctl"));
    demo.args(["demo", "--nodes", "3", "--snapshots", "1"]).current_dir(elsewhere.path());
    let output = demo.env_clear().env("PATH", &bin).env("TMPDIR", temporary.path()).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(printed.contains("without a VM: qemu-system-x86_64 is not installed"), "{printed}");
    assert!(printed.contains("the service has no gateway"), "{printed}");
    assert!(printed.contains("The service resumed from its last durable state"), "{printed}");
    assert_nothing_is_left(temporary.path(), "no-vm");
}

#[test]
#[ignore = "long; make test-long runs it"]
fn guest_long_two_concurrent_demos_resume_and_clean_up() {
    run_demos(&["one", "two"]);
}

/// Two demos run at once, which also shows that their addresses and files do not collide.
#[test]
#[ignore = "make test-vm runs it"]
fn guest_ctrl_c_stops_concurrent_demos_and_cleans_up() {
    let temporary = tempfile::tempdir().unwrap();
    let services = ["first-interrupted", "second-interrupted"];
    let demos = services.map(|service| (service, start_demo(temporary.path(), service)));
    std::thread::scope(|scope| {
        for (service, demo) in demos {
            scope.spawn(move || interrupt(service, demo));
        }
    });
    services.iter().for_each(|service| assert_nothing_is_left(temporary.path(), service));
}

fn interrupt(service: &str, mut demo: Child) {
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines();
    // After the first snapshot, everything exists that could be left behind.
    let taken = lines.any(|line| line.unwrap().contains("\"event\":\"snapshot\""));
    assert!(taken, "the demo ended before its first snapshot");
    assert!(!processes_with(&format!("sustain:{service}")).is_empty(), "no QEMU carries the service's name");
    kill_process(Pid::from_child(&demo), Signal::INT).unwrap();
    // Keep reading, so that the demo does not block on a full pipe.
    for line in lines {
        line.unwrap();
    }
    assert_eq!(demo.wait().unwrap().code(), Some(130));
}
