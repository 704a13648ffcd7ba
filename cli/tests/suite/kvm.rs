//! A created service under KVM, as its clients see it.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::cluster::Cluster;
use crate::counter::Counter;
use crate::support::{PROGRAM, guest, processes_with};
use crate::synchronous::survives_the_loss_of_nodes;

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
    let options = ["--memory", "128M", "--forward", "8080", "--interval", "1h", "--cpu", "common"];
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
    // The module makes a hypercall, which faults unless the default model names the vendor of the hosts.
    let loaded = counter.shell("ls /modules/ptp_kvm.ko; insmod /modules/ptp_kvm.ko; dmesg | tail -n 70");
    assert!(loaded.contains("/modules/ptp_kvm.ko") && !loaded.contains("Oops"), "{loaded}");
    survives_the_loss_of_nodes(&mut counter);
    assert_has_kvm_cpu(vm(&counter));
}

const TRACING: &str = "/sys/kernel/tracing";

/// The `ioctl` calls of all processes since the trace was last cleared.
fn traced_calls() -> u64 {
    let stats = fs::read_to_string(format!("{TRACING}/per_cpu/cpu0/stats")).unwrap();
    let counts =
        stats.lines().filter_map(|line| line.strip_prefix("entries: ").or(line.strip_prefix("overrun: ")));
    counts.map(|count| count.parse::<u64>().unwrap()).sum()
}

/// Returns the `ioctl` calls and the VM exits per checkpoint of a guest that answers one client.
fn checkpoint_costs(snapctl: &Path) -> [u64; 2] {
    const REQUESTS: usize = 96;
    let mut cluster = Cluster::planned_with(snapctl, &std::env::temp_dir(), 1, &[]);
    cluster.spawn(0);
    let counter =
        Counter::create(cluster, TIMEOUT, &["--durability", "sync", "--interval=1h", "--disk-size=8M"]);
    let requests = |count| {
        for _ in 0..count {
            counter.wait_up_to(TIMEOUT, "a count", || counter.ask(0, "/count"));
        }
    };
    let read = || {
        let exits = fs::read_to_string("/sys/kernel/debug/kvm/exits").unwrap().trim().parse().unwrap();
        [traced_calls(), exits, counter.service(0)["log"]["checkpoints"].as_u64().unwrap()]
    };
    // The guest's boot ends meanwhile.
    requests(REQUESTS);
    let before = read();
    requests(REQUESTS);
    let after = read();
    [0, 1].map(|at| (after[at] - before[at]) / (after[2] - before[2]))
}

#[test]
#[ignore = "needs KVM, tracefs and an earlier build: make test-kvm"]
#[expect(clippy::print_stdout, reason = "the test is also a measurement")]
fn guest_under_kvm_needs_half_the_calls_and_exits_of_release_0_2_for_a_checkpoint() {
    let switch = format!("{TRACING}/events/syscalls/sys_enter_ioctl/enable");
    fs::write(&switch, "1").unwrap();
    let [old_calls, old_exits] = checkpoint_costs(std::env::var_os("SUSTAIN_OLD_SNAPCTL").unwrap().as_ref());
    let [calls, exits] = checkpoint_costs(PROGRAM.as_ref());
    fs::write(&switch, "0").unwrap();
    println!(
        "per checkpoint: {calls} ioctl calls and {exits} exits; the earlier build: {old_calls} and {old_exits}"
    );
    assert!(calls > 0 && 2 * calls <= old_calls);
    assert!(exits > 0 && 2 * exits <= old_exits);
}
