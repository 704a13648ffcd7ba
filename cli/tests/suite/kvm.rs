//! A created service under KVM, as its clients see it.

use std::time::{Duration, UNIX_EPOCH};

use crate::cluster::Cluster;
use crate::support::{guest, processes_with};
use crate::synchronous::{Counter, survives_the_loss_of_nodes};

/// KVM nested in an emulated VM is about fifty times slower than on hardware.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The accepted error of the guest's clock.
const CLOCK_TOLERANCE_MS: u64 = 500;

fn host_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

fn assert_uses_kvm(name: &str) {
    let vms = processes_with(&format!("sustain:{name}"));
    assert_eq!(vms.len(), 1, "there is one VM");
    assert_has_kvm_cpu(vms[0].into());
}

fn assert_has_kvm_cpu(pid: u64) {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let mut targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    assert!(targets.any(|target| target.to_string_lossy().contains("kvm-vcpu")), "the VM is emulated");
}

#[test]
#[ignore = "needs KVM: make test-kvm"]
fn guest_under_kvm_survives_a_failover_with_a_correct_clock_and_restarts() {
    let (mut cluster, name) = (Cluster::start(2, &[]), format!("kvm-{}", std::process::id()));
    let (kernel, initramfs) = (guest().join("vmlinuz"), guest().join("initramfs.cpio.gz"));
    let files = ["--kernel", kernel.to_str().unwrap(), "--initramfs", initramfs.to_str().unwrap()];
    // With a single emulated CPU, periodic snapshots would keep the guest from booting.
    let options = ["--memory", "128M", "--forward", "8080", "--interval", "1h"];
    cluster.create_service(0, &name, &[files.as_slice(), &options].concat());
    let count = |cluster: &Cluster| cluster.wait_up_to(TIMEOUT, "a count", || cluster.ask(1, "/count"));
    let (_, boot) = cluster.wait_up_to(TIMEOUT, "the boot", || cluster.ask(1, "/peek"));
    let counted = (0..5).map(|_| count(&cluster).0).max().unwrap();
    assert_uses_kvm(&name);
    let set = |cluster: &Cluster, options: &[&str]| {
        let result = cluster.try_at(1, &[&["service", "set", &name, "--yes"], options].concat());
        result.unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
    };
    set(&cluster, &["--interval", "15s"]);
    cluster.try_wait_for_durability(0, TIMEOUT).unwrap();
    cluster.kill_with_vm(0);

    let (restored, same) = cluster.wait_up_to(TIMEOUT, "the failover", || cluster.ask(1, "/peek"));
    assert_eq!(same, boot, "the guest was rebooted, not resumed");
    assert!(restored >= counted, "{counted} was durable, but {restored} was restored");
    assert_uses_kvm(&name);
    // The guest's clock stood still during the failover, which takes seconds.
    cluster.wait_up_to(TIMEOUT, "a correct clock", || {
        let sent_ms = host_ms();
        let guest_ms = cluster.get(1, "/clock")?["wall_ms"].as_u64()?;
        (guest_ms.abs_diff(sent_ms).max(guest_ms.abs_diff(host_ms())) <= CLOCK_TOLERANCE_MS).then_some(())
    });

    cluster.spawn(0);
    cluster.wait_for_peers(1);
    set(&cluster, &["--memory", "192M", "--interval", "1h"]);
    assert_ne!(count(&cluster).1, boot, "the guest was not restarted");
    assert_uses_kvm(&name);
}

#[test]
#[ignore = "needs KVM: make test-kvm"]
fn guest_under_kvm_loses_no_acknowledged_write_in_sync_mode() {
    let options = ["--durability", "sync", "--interval", "1h"];
    let mut counter = Counter::create(Cluster::start(3, &[]), TIMEOUT, &options);
    let vm = |counter: &Counter| counter.service(counter.primary())["vm_pid"].as_u64().unwrap();
    assert_has_kvm_cpu(vm(&counter));
    survives_the_loss_of_nodes(&mut counter);
    assert_has_kvm_cpu(vm(&counter));
}
