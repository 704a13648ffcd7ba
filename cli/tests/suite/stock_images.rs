//! Services created from what users download: a Debian image with cloud-init, and an installation ISO.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use sustain_testkit::process::output;

use crate::cluster::Cluster;
use crate::support::guest;

/// Debian boots in about two minutes under emulation, and several times slower on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(20 * 60);

const VARIABLE: &str = "/sys/firmware/efi/efivars/Note-0f5a1c3e-7b42-4d19-9c66-2e8d41a7b530";

fn cloud_image() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/guest-cloud");
    let image = std::env::var_os("SUSTAIN_GUEST_CLOUD_DIR").map_or(built, PathBuf::from).join("disk.qcow2");
    assert!(image.exists(), "{} is missing: run `make guest-cloud`", image.display());
    image
}

fn run(cluster: &Cluster, node: usize, arguments: &[&str]) {
    cluster.try_at(node, arguments).unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
}

/// Runs a command in the guest, through a node. The host key must never change.
fn ssh(dir: &Path, node: Ipv4Addr, command: &str) -> Option<String> {
    let mut ssh = Command::new("ssh");
    ssh.current_dir(dir).stdin(Stdio::null()).args(["-F", "none", "-i", "key", "-p", "2222"]);
    for option in [
        "BatchMode=yes",
        "IdentitiesOnly=yes",
        "ConnectTimeout=60",
        "HostKeyAlias=guest",
        "UserKnownHostsFile=known_hosts",
        "StrictHostKeyChecking=accept-new",
    ] {
        ssh.args(["-o", option]);
    }
    output(ssh.arg(format!("debian@{node}")).arg(command)).ok()
}

#[test]
#[ignore = "boots Debian twice; make test-images runs it"]
fn guest_cloud_image_keeps_files_and_uefi_variables_through_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let dir = cluster.directory().to_owned();
    output(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(dir.join("key")))
        .unwrap();
    std::fs::write(dir.join("user-data"), "#cloud-config\nruncmd:\n  - echo configured >>/etc/note\n")
        .unwrap();
    let (image, key, user_data) = (cloud_image(), dir.join("key.pub"), dir.join("user-data"));
    let [image, key, user_data] = [&image, &key, &user_data].map(|path| path.to_str().unwrap());
    let files = ["--disk", image, "--ssh-key", key, "--cloud-init", user_data];
    let options = ["--firmware", "uefi", "--memory", "512M", "--forward", "2222:22", "--durability", "sync"];
    cluster.create_service(0, "web", &[files.as_slice(), &options].concat());
    let log_in = |cluster: &Cluster, command: &str| {
        cluster.wait_up_to(BOOT_TIMEOUT, command, || ssh(&dir, cluster.address(2), command))
    };

    // The guest has no outbound access.
    assert!(log_in(&cluster, "sudo cloud-init status --wait; true").contains("status: done"));
    let cpu = log_in(&cluster, "/lib64/ld-linux-x86-64.so.2 --help; cat /proc/cpuinfo");
    assert!(cpu.contains("x86-64-v2 (supported"), "{cpu}");
    let is_on_amd = cluster.try_at(0, &["service", "ls"]).unwrap().to_string().contains("AuthenticAMD");
    assert!(cpu.contains(if is_on_amd { "AuthenticAMD" } else { "GenuineIntel" }), "{cpu}");
    log_in(
        &cluster,
        &format!(r"echo written >note; printf '\7\0\0\0kept\n' | sudo tee {VARIABLE} >/dev/null"),
    );
    let look = format!("cat note /etc/note; cat {VARIABLE} | tail -c +5; hostname");
    let (expected, boot_id) = ("written\nconfigured\nkept\nweb", "cat /proc/sys/kernel/random/boot_id");
    assert_eq!(log_in(&cluster, &look).trim(), expected);
    let booted = log_in(&cluster, boot_id);

    cluster.wait_for_durability(0);
    cluster.kill_with_vm(0);
    assert_eq!(log_in(&cluster, boot_id), booted, "the guest was rebooted, not resumed");
    assert_eq!(log_in(&cluster, &look).trim(), expected);

    run(&cluster, 1, &["service", "restart", "web", "--yes", "--timeout", "10m"]);
    assert_ne!(log_in(&cluster, boot_id), booted);
    assert!(log_in(&cluster, "sudo cloud-init status --wait; true").contains("status: done"));
    assert_eq!(log_in(&cluster, &look).trim(), expected);
}

/// Only the installed system runs the counter.
fn install_from_an_iso(firmware: &str) {
    let cluster = Cluster::start(3, &[]);
    let iso = cluster.directory().join("installer.iso");
    let build = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/guest/build-installer");
    output(Command::new(build).arg(guest()).arg(&iso)).unwrap();
    let options = ["--firmware", firmware, "--memory", "384M", "--forward", "8080", "--durability", "sync"];
    // Frequent snapshots pause the VM while its firmware reads the ISO.
    let source = ["--iso", iso.to_str().unwrap(), "--interval", "500ms"];
    cluster.create_service(0, "new", &[source.as_slice(), &options].concat());
    std::fs::remove_file(iso).unwrap();
    let (_, installed) = cluster.wait_up_to(BOOT_TIMEOUT, "the installed system", || cluster.ask(2, "/peek"));

    let inserted = cluster.config(0).with_file_name("run").join("new/boot/iso");
    assert!(inserted.exists());
    run(&cluster, 1, &["service", "set", "new", "--eject"]);
    cluster.wait("the ejection", || (!inserted.exists()).then_some(()));
    assert_eq!(cluster.wait("a response", || cluster.ask(2, "/peek")).1, installed);
    run(&cluster, 1, &["service", "restart", "new", "--yes"]);
    let (_, restarted) =
        cluster.wait_up_to(BOOT_TIMEOUT, "a boot without the ISO", || cluster.ask(2, "/peek"));
    assert_ne!(restarted, installed);
    assert!(!cluster.logs().contains("the VM is lost"), "{}", cluster.logs());
}

#[test]
#[ignore = "boots three times; make test-images runs it"]
fn guest_is_installed_from_an_iso_by_bios() {
    install_from_an_iso("bios");
}

#[test]
#[ignore = "boots three times; make test-images runs it"]
fn guest_is_installed_from_an_iso_by_uefi() {
    install_from_an_iso("uefi");
}
