//! What a guest could reach after an escape from QEMU. `make test-package SLICE=systemd` repeats this under the
//! packaged unit.

use std::fs;
use std::process::Command;

use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::support::guest_options;

const STAND_IN: &str = include_str!("../../../testdata/qemu-stand-in");

#[test]
fn guest_has_a_qemu_that_reaches_only_its_own_files() {
    if lacks(Need::Landlock) || lacks(Need::WriteTracking) {
        return;
    }
    let mut cluster = Cluster::planned(1, &[]);
    cluster.spawn_with_qemu(0, STAND_IN);
    let guest = guest_options();
    let mut options = vec!["--disk-size=8M", "--no-wait", "--interval=1h"];
    options.extend(guest.iter().map(String::as_str));
    cluster.create_service(0, "other", &options);
    cluster.create_guest("counter", &["--disk-size=8M", "--no-wait"]);
    let status = cluster.admin(0, "/v1/status").unwrap();
    let dir = cluster.config(0).with_file_name("run").join("counter");

    let mut unconfined = Command::new("bash");
    unconfined
        .args(["-c", STAND_IN, "bash", "--try"])
        .current_dir(&dir)
        .env("NODE_PID", std::process::id().to_string());
    let possible = String::from_utf8(unconfined.output().unwrap().stderr).unwrap();
    // Yama may keep even that process from its parent's memory.
    assert!(possible.lines().all(|line| line.contains("reached") || line.contains("memory")), "{possible}");

    let log = String::from_utf8_lossy(&fs::read(dir.join("console.log")).unwrap()).into_owned();
    assert_eq!(log.matches("stand-in: refused").count(), possible.lines().count() - 1, "{log}");
    assert!(log.contains("stand-in: reached its own kernel"), "{log}");
    let qemu = fs::read_to_string(format!("/proc/{}/status", status["services"][0]["vm_pid"])).unwrap();
    let permitted = qemu.lines().find_map(|line| line.strip_prefix("CapPrm:\t")).unwrap();
    // Root keeps CAP_DAC_OVERRIDE.
    assert_eq!(u64::from_str_radix(permitted, 16).unwrap() & !2, 0);
    assert!(!cluster.log(0).contains("write tracking is unavailable"), "{}", cluster.logs());
}
