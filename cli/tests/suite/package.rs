//! What apt makes of the package's dependencies.

use std::fs;
use std::process::Command;

use sustain_testkit::process::output;

/// The QEMU of Proxmox VE conflicts with Debian's, and provides its name without a version.
const PROXMOX: &str = "Package: pve-qemu-kvm\nVersion: 11.0.0-2\nArchitecture: all\nStatus: install ok installed\n\
                       Provides: qemu-system-x86, qemu-utils\nConflicts: qemu-system-x86, qemu-utils\n\n\
                       Package: pve-edk2-firmware\nVersion: 4\nArchitecture: all\nStatus: install ok installed\n";

#[test]
fn the_qemu_and_the_firmware_of_proxmox_satisfy_the_package() {
    let control = include_str!("../../../packaging/debian/control.amd64");
    let depends = control.lines().find_map(|line| line.strip_prefix("Depends: ")).unwrap();
    let needed: Vec<_> =
        depends.split(", ").filter(|it| it.contains("qemu") || it.contains("ovmf")).collect();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("status"), PROXMOX).unwrap();
    let mut apt = Command::new("apt-get");
    for (key, name) in [("State::status", "status"), ("State", ""), ("Cache", ""), ("Etc", ""), ("Log", "")] {
        apt.arg("-o").arg(format!("Dir::{key}={}", dir.path().join(name).display()));
    }
    let plan = output(apt.env("LC_ALL", "C").args(["--simulate", "satisfy", &needed.join(", ")])).unwrap();
    assert!(plan.contains("0 newly installed, 0 to remove"), "{plan}");
}

/// The value of a numeric setting in the packaged unit.
pub(crate) fn number_in_unit(key: &str) -> i32 {
    let unit = include_str!("../../../packaging/sustain.service");
    unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')?.parse().ok()).unwrap()
}

#[test]
fn the_unit_gives_the_node_precedence_over_other_programs() {
    // The defaults are 100 and 0.
    assert!(number_in_unit("CPUWeight") >= 1_000 && number_in_unit("Nice") <= -10);
}

#[test]
fn the_unit_raises_the_limits_on_socket_buffers_and_never_lowers_them() {
    let unit = include_str!("../../../packaging/sustain.service");
    let line = unit.lines().find(|line| line.contains("mem_max") && !line.starts_with('#')).unwrap();
    let script = line.strip_prefix("ExecStartPre=-+/bin/sh -c '").unwrap().strip_suffix('\'').unwrap();
    let directory = tempfile::tempdir().unwrap();
    let script = script.replace("$$", "$").replace("/proc/sys/net/core", directory.path().to_str().unwrap());
    let limits = ["rmem_max", "wmem_max"].map(|name| directory.path().join(name));
    for (before, after) in [("212992\n", "4194304\n"), ("8388608\n", "8388608\n")] {
        limits.iter().for_each(|limit| fs::write(limit, before).unwrap());
        output(Command::new("sh").args(["-c", &script])).unwrap();
        assert_eq!(limits.each_ref().map(|limit| fs::read_to_string(limit).unwrap()), [after; 2]);
    }
}
