//! What a host can show about a snapshot without running it, and what a guest shows about itself.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sustain_vmdriver::disk::{BlockSource, ChunkContent, Unavailable};
use sustain_vmdriver::{Accel, MachineSpec, Proof, RestoreMode, SnapshotScope, StartError, Vm, VmDriver};

use crate::agent::run;
use crate::consistency::with_wrapper;
use crate::disk::{blocks, blocks_of, driver, spec_with_disk};
use crate::support::{BOOT_TIMEOUT, Regions, emulated_spec, wait_for_agent, wait_for_boot};

/// A region that counts the chunks that are read from it.
struct Counted(Arc<dyn BlockSource>, AtomicU64);

impl BlockSource for Counted {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        self.1.fetch_add(1, Ordering::SeqCst);
        self.0.read_chunk(chunk, buffer)
    }
}

/// Returns the proof, and the number of chunks that it has read of the guest's memory.
fn prove(spec: &MachineSpec, regions: &Regions, dir: &Path, earlier: Option<&Proof>) -> (Proof, u64) {
    let memory = Arc::new(Counted(blocks_of(&regions.0["ram"]), AtomicU64::new(0)));
    let open = |name: &str| match name {
        "ram" => Ok(Some(memory.clone() as Arc<_>)),
        _ => Ok(regions.0.get(name).map(|bytes| blocks_of(bytes) as Arc<_>)),
    };
    let proof = driver().prove(spec, &dir.join("proof"), &open, earlier).unwrap();
    (proof, memory.1.load(Ordering::SeqCst))
}

fn save(vm: &mut dyn Vm) -> Regions {
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    regions
}

fn resume(
    spec: &MachineSpec,
    regions: &Regions,
    dir: &Path,
    may_boot: bool,
) -> Result<Box<dyn Vm>, StartError> {
    let spec = spec.clone();
    let mut prepared = driver().prepare(&spec, &dir.join("restored"), RestoreMode::AsSaved).unwrap();
    prepared.set_disk(blocks(regions));
    regions.restore(prepared.target()).unwrap();
    if may_boot {
        prepared.allow_boot();
    }
    prepared.resume()
}

fn wait_until_silence_is(vm: &mut dyn Vm, is_silent: bool) {
    let started = Instant::now();
    while vm.kernel_state().is_silent != is_silent {
        assert!(started.elapsed() < BOOT_TIMEOUT, "the VM is {:?}", vm.state());
        vm.state();
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The processor time of this process's children that have ended, in milliseconds; see `proc_pid_stat(5)`.
fn children_cpu_ms() -> u64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
    fields.skip(13).take(2).map(|ticks| 10 * ticks.parse::<u64>().unwrap()).sum()
}

#[test]
fn a_proof_follows_the_hosts_qemu_and_agrees_with_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let spec = MachineSpec { accel: Accel::Tcg, ..spec_with_disk("proof", dir) };
    let mut vm = driver().start(&spec, &dir.join("vm")).unwrap();
    assert!(vm.kernel_state().is_silent);
    wait_until_silence_is(&mut *vm, false);
    wait_for_boot(&mut *vm);
    let regions = save(&mut *vm);
    vm.set_memory_optional(true);
    let optional = save(&mut *vm);
    vm.stop().unwrap();

    let before_ms = children_cpu_ms();
    let (proof, chunks) = prove(&spec, &regions, dir, None);
    println!("{:?} after {} ms of QEMU's processor time", proof.outcome, children_cpu_ms() - before_ms);
    assert!(
        proof.outcome.is_ok() && proof.resumes && chunks <= 64,
        "{:?} with {chunks} chunks",
        proof.outcome
    );

    let with_qemu = |line| MachineSpec { qemu: with_wrapper("proof", dir, line).qemu, ..spec.clone() };
    let standby = with_qemu(r#"exec QEMU "$@""#);
    let (passed, _) = prove(&standby, &regions, dir, Some(&proof));
    assert!(passed.outcome.is_ok() && passed.installation.is_current(), "{:?}", passed.outcome);
    let standby = with_qemu(r#"exec QEMU "$@" -global qemu64-x86_64-cpu.cx16=off"#);
    assert!(!passed.installation.is_current());
    let (failed, _) = prove(&standby, &regions, dir, Some(&passed));
    assert!(failed.outcome.unwrap_err().contains("CPU features"));
    assert!(matches!(resume(&standby, &regions, dir, true), Err(StartError::Incompatible { .. })));

    let (boots, _) = prove(&standby, &optional, dir, None);
    assert!(boots.outcome.is_ok() && !boots.resumes, "{:?}", boots.outcome);
    assert!(matches!(resume(&standby, &optional, dir, false), Err(StartError::Incompatible { .. })));
    assert!(resume(&standby, &optional, dir, true).unwrap().awaits_boot());

    let mut damaged = regions;
    let device = damaged.0.get_mut("device").unwrap();
    device.truncate(device.len() / 2);
    let why = prove(&spec, &damaged, dir, None).0.outcome.unwrap_err();
    assert!(why.contains("QEMU cannot load") && why.contains("qemu-system"), "{why}");
}

/// Beside blank memory, QEMU rejects a queue whose index is about to wrap around.
#[test]
#[ignore = "make test-vm runs it"]
fn a_proof_fetches_the_rings_of_a_queue_that_blank_memory_would_contradict() {
    // BusyBox reads directly only in whole pages.
    const READS: &str = "while left=$(awk '{ print 65400 - $1 - $5 - $12 - $16 }' /sys/block/vda/stat); \
                         [ $left -gt 0 ]; do \
                         dd if=/dev/vda of=/dev/null bs=4096 iflag=direct count=$left; done";
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("rings", dir.path());
    let mut vm = driver().start(&spec, &dir.path().join("vm")).unwrap();
    wait_for_boot(&mut *vm);
    let agent = wait_for_agent(&mut *vm);
    let (_, usual_chunks) = prove(&spec, &save(&mut *vm), dir.path(), None);
    assert_eq!(run(&*agent, &format!("umount /data; {READS}")).unwrap().0.code, Some(0));
    let (proof, chunks) = prove(&spec, &save(&mut *vm), dir.path(), None);
    assert!(proof.outcome.is_ok() && chunks > usual_chunks, "{:?} with {chunks} chunks", proof.outcome);
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_guest_with_too_little_memory_stays_silent_also_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { memory_bytes: 64 << 20, ..spec_with_disk("silent", dir.path()) };
    let mut vm = driver().start(&spec, &dir.path().join("vm")).unwrap();
    let started = Instant::now();
    while vm.kernel_state().resets < 2 {
        assert!(vm.kernel_state().is_silent && started.elapsed() < BOOT_TIMEOUT);
        vm.state();
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(resume(&spec, &save(&mut *vm), dir.path(), false).unwrap().kernel_state().is_silent);
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_guest_boots_on_an_emulated_x86_64_v3_and_is_silent_again_after_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { cpu: "x86-64-v3".to_owned(), ..emulated_spec("v3") };
    let mut vm = driver().start(&spec, dir.path()).unwrap();
    wait_for_boot(&mut *vm);
    wait_until_silence_is(&mut *vm, false);
    let agent = wait_for_agent(&mut *vm);
    assert!(run(&*agent, "cat /proc/cpuinfo").unwrap().1.contains(" avx2 "));
    crate::support::get(vm.forwards()[0].host, "/reboot", Duration::from_millis(200));
    wait_until_silence_is(&mut *vm, true);
    wait_until_silence_is(&mut *vm, false);
}

/// Linux chooses its defences by the model, and would take the lesser of these two for one without MDS.
#[test]
#[ignore = "make test-vm runs it"]
fn a_guest_of_different_hosts_knows_the_faults_of_each() {
    let hosts = ["common-intel-6.122.8-3f", "common-intel-6.158.10-3f"];
    let [one, other] = hosts.map(|name| sustain_vmdriver::CommonCpu::parse(name).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { cpu: one.common_with(other).to_string(), ..emulated_spec("faults") };
    let mut vm = driver().start(&spec, dir.path()).unwrap();
    wait_for_boot(&mut *vm);
    let (_, bugs) = run(&*wait_for_agent(&mut *vm), "grep -m1 ^bugs /proc/cpuinfo").unwrap();
    for bug in ["l1tf", "mds", "mmio_stale_data", "retbleed"] {
        assert!(bugs.split_whitespace().any(|known| known == bug), "{bug}: {bugs}");
    }
}
