//! Tests that need KVM. `make test-kvm` runs them in one process with the consistency and clock tests.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_proto::ThrottleSetting;
use sustain_vmdriver::{Accel, MachineSpec, QemuDriver, SnapshotScope, TrackingReport, VmDriver};

use crate::agent::run;
use crate::disk::{blocks, driver, instants, restore, spec_with_disk, wait_for_writes};
use crate::support::{Regions, spec, wait_for_agent, wait_for_boot};

/// The size of the file that the guest reads.
const READ_MIB: u64 = 32;

const ROUNDS: usize = 5;

/// The probe's result is cached, so this also shows that the other tests of the process use KVM.
#[test]
#[ignore = "needs KVM: make test-kvm"]
fn kvm_and_kernel_tracking_are_the_default() {
    let report = QemuDriver::new().check(&spec("default")).unwrap();
    assert_eq!((report.accel, report.tracking), (Accel::Kvm, Some(TrackingReport::Kernel)));
}

/// The page faults that KVM has handled for the VM of this process.
fn faults(pid: u32) -> u64 {
    let mut vms = fs::read_dir("/sys/kernel/debug/kvm").unwrap().map(Result::unwrap);
    let vm = vms.find(|vm| vm.file_name().to_string_lossy().starts_with(&format!("{pid}-"))).unwrap();
    fs::read_to_string(vm.path().join("pf_taken")).unwrap().trim().parse().unwrap()
}

/// Regression: each scan made KVM drop all mappings, so every page that the guest read faulted again.
#[test]
#[ignore = "needs KVM and debugfs: make test-kvm"]
fn a_snapshot_does_not_make_read_pages_fault_again() {
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { memory_bytes: 256 << 20, ..spec("reader") };
    let mut vm = QemuDriver::new().start(&spec, dir.path()).unwrap();
    wait_for_boot(&mut *vm);
    let agent = wait_for_agent(&mut *vm);
    let shell = |script: &str| assert_eq!(run(&*agent, script).unwrap().0.code, Some(0), "{script}");
    shell(&format!("dd if=/dev/zero of=/file bs=1M count={READ_MIB}"));
    let (mut regions, pid) = (Regions::default(), vm.pid());
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.committed();

    let mut median_faults = |script: &str, takes_snapshots: bool| {
        let mut round = || {
            let before = faults(pid);
            if takes_snapshots {
                vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();
                vm.committed();
            }
            shell(script);
            faults(pid) - before
        };
        let mut counts: Vec<u64> = (0..ROUNDS).map(|_| round()).collect();
        counts.sort_unstable();
        counts[ROUNDS / 2]
    };
    let read = "dd if=/file of=/dev/null bs=16k";
    let unprotected = median_faults(read, false);
    // Starting a program writes to memory, which must fault.
    let starting = median_faults(&format!("{read} count=1"), true);
    let reading = median_faults(read, true);
    let pages = READ_MIB << 8;
    println!(
        "KVM page faults per round: {reading} with a snapshot and {pages} pages read, \
         {starting} with a snapshot and 4 pages read, {unprotected} without a snapshot"
    );
    assert!(starting > 0, "the counter does not count");
    assert!(reading < starting + pages / 4, "read pages fault after a snapshot");
}

/// A guest chooses the instruction for its hypercalls by the vendor string, and `ptp_kvm` makes one when it is loaded.
#[test]
#[ignore = "needs KVM on AMD: make test-kvm"]
fn hypercalls_on_amd_need_the_hosts_vendor_string() {
    assert!(fs::read_to_string("/proc/cpuinfo").unwrap().contains("AuthenticAMD"));
    let load_module = |cpu: &str| {
        let dir = tempfile::tempdir().unwrap();
        let mut vm = QemuDriver::new()
            .start(&MachineSpec { cpu: cpu.to_owned(), ..spec("vendor") }, dir.path())
            .unwrap();
        wait_for_boot(&mut *vm);
        let script = "grep -m1 vendor_id /proc/cpuinfo; ls /modules/ptp_kvm.ko
                      insmod /modules/ptp_kvm.ko; dmesg | tail -n 70";
        let output = run(&*wait_for_agent(&mut *vm), script).unwrap().1;
        assert!(output.contains("/modules/ptp_kvm.ko"), "{output}");
        output
    };
    let portable = load_module("x86-64-v2");
    assert!(portable.contains("GenuineIntel") && portable.contains("Oops"), "{portable}");
    let native = load_module("x86-64-v2,vendor=AuthenticAMD");
    assert!(native.contains("AuthenticAMD") && !native.contains("Oops"), "{native}");
}

const TRACING: &str = "/sys/kernel/tracing";

/// Counts the requests `KVM_GET_LAPIC` of all processes while `work` runs. QEMU passes that number with its sign.
fn apic_reads(work: impl FnOnce()) -> usize {
    let event = format!("{TRACING}/events/syscalls/sys_enter_ioctl");
    fs::write(format!("{event}/filter"), "cmd == 0x8400ae8e || cmd == 0xffffffff8400ae8e").unwrap();
    fs::write(format!("{TRACING}/trace"), "").unwrap();
    fs::write(format!("{event}/enable"), "1").unwrap();
    work();
    fs::write(format!("{event}/enable"), "0").unwrap();
    fs::write(format!("{event}/filter"), "0").unwrap();
    fs::read_to_string(format!("{TRACING}/trace")).unwrap().matches("8400ae8e").count()
}

/// Keeps each of the host's processors busy until it is dropped.
struct HostLoad(Arc<AtomicBool>);

impl HostLoad {
    fn start() -> Self {
        let is_running = Arc::new(AtomicBool::new(true));
        for _ in 0..std::thread::available_parallelism().unwrap().get() {
            let is_running = is_running.clone();
            std::thread::spawn(move || {
                while is_running.load(Ordering::Relaxed) {
                    std::hint::black_box((0..1_000).sum::<u64>());
                }
            });
        }
        Self(is_running)
    }
}

impl Drop for HostLoad {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// QEMU saves the former APIC of a processor that has not run since the last pause. The guest's disk requests then lose
/// their interrupts in a restore.
#[test]
#[ignore = "needs KVM, tracefs and two processors: make test-kvm"]
fn every_snapshot_of_a_throttled_guest_on_a_busy_host_has_its_interrupts() {
    const RESTORES: usize = 12;
    const SNAPSHOTS: usize = 20;
    assert!(std::thread::available_parallelism().unwrap().get() >= 2);
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { cpus: 2, ..spec_with_disk("interrupts", dir.path()) };
    let run_dir = dir.path().join("vm");
    let mut vm = driver().start(&spec, &run_dir).unwrap();
    wait_for_boot(&mut *vm);
    instants(&*vm, "?run=1").unwrap();
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.committed();
    let mut reads = Vec::new();
    for _ in 0..RESTORES {
        wait_for_writes(&mut *vm, 3);
        let load = HostLoad::start();
        reads.push(apic_reads(|| {
            for _ in 0..SNAPSHOTS {
                vm.throttle_control()
                    .unwrap()
                    .apply(ThrottleSetting { is_suspended: true, ..ThrottleSetting::default() });
                vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();
                vm.committed();
            }
        }));
        drop(load);
        println!("{reads:?} readings of an APIC in each {SNAPSHOTS} snapshots of 2 processors");
        vm.stop().unwrap();
        vm = restore(&spec, &regions, &blocks(&regions), &run_dir);
    }
    wait_for_writes(&mut *vm, 3);
    assert!(reads.iter().all(|count| *count >= 2 * SNAPSHOTS), "{reads:?}");
}
