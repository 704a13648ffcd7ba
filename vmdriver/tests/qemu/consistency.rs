//! Everything that a sink receives before and after the pause must add up to guest memory as of the pause. The
//! reference is a full copy made during the pause, and both trackers are tested.

use std::env;
use std::error::Error;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use crate::support::{
    BOOT_TIMEOUT, MEMORY_BYTES, Regions, ask, emulated_spec, set_load, spec, wait_for_agent, wait_for_boot,
};
use sustain_proto::{RegionName, ThrottleSetting};
use sustain_store::RegionSource;
use sustain_testkit::host::{Need, as_nobody, copy_for_nobody, lacks};
use sustain_vmdriver::{
    GuestCommand, MachineSpec, QemuDriver, RestoreMode, SnapshotError, SnapshotScope, SnapshotSink,
    SnapshotTimings, TrackingReport, Vm, VmDriver,
};

/// Snapshots per run, unless `SUSTAIN_SOAK_SNAPSHOTS` overrides it.
const SNAPSHOTS: usize = 12;

/// Set in the subprocess that runs as an unprivileged user.
const ORDINARY: &str = "SUSTAIN_TEST_ORDINARY_USER";

fn snapshots() -> usize {
    env::var("SUSTAIN_SOAK_SNAPSHOTS").map_or(SNAPSHOTS, |number| number.parse().unwrap())
}

/// A sink that assembles regions like a store, with fault injection.
#[derive(Default)]
struct Assembled {
    regions: Regions,
    /// The reference copy. Buffers of this size are reused, because page faults would dominate the tests' time.
    witness: Vec<u8>,
    /// Whether the reference copy belongs to the last snapshot.
    has_witness: bool,
    /// Whether only the changed ranges of memory are read, instead of their chunks.
    is_exact: bool,
    /// Number of calls until the sink fails, if it is to fail.
    fails_after: Option<u32>,
    bytes: u64,
}

impl SnapshotSink for Assembled {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        match &mut self.fails_after {
            Some(0) => return Err("the disk is full".into()),
            Some(left) => *left -= 1,
            None => {}
        }
        if name.as_str() == "witness" {
            let length = usize::try_from(source.bytes())?;
            if self.witness.len() != length {
                self.witness = vec![0; length];
            }
            source.read_at(0, &mut self.witness)?;
            self.has_witness = true;
            return Ok(());
        }
        if name.as_str() == "ram" {
            self.bytes +=
                changed.map_or(source.bytes(), |ranges| ranges.iter().map(|r| r.end - r.start).sum());
            if let Some(ranges) = changed.filter(|_| self.is_exact) {
                let ram = self.regions.0.get_mut("ram").unwrap();
                for range in ranges {
                    source.read_at(range.start, &mut ram[range.start as usize..range.end as usize])?;
                }
                return Ok(());
            }
        }
        self.regions.region(name, source, changed)
    }
}

impl Assembled {
    fn assert_equals_witness(&self, number: usize) {
        assert!(self.has_witness, "snapshot {number} has no reference copy");
        let (ram, witness) = (&self.regions.0["ram"], &self.witness);
        assert_eq!((ram.len(), witness.len()), (MEMORY_BYTES as usize, MEMORY_BYTES as usize));
        if ram == witness {
            return;
        }
        let pages = ram.chunks(4_096).zip(witness.chunks(4_096)).enumerate();
        let wrong: Vec<usize> = pages.filter(|(_, (ram, all))| ram != all).map(|(page, _)| page).collect();
        panic!(
            "snapshot {number}: {} pages differ, the first are {:?}",
            wrong.len(),
            &wrong[..wrong.len().min(8)]
        );
    }
}

/// Overwrites regions with others of the same names, reusing their buffers.
fn copy_regions(from: &Regions, to: &mut Regions) {
    assert!(from.0.keys().eq(to.0.keys()));
    to.0.values_mut().zip(from.0.values()).for_each(|(to, from)| to.clone_from(from));
}

fn take(
    vm: &mut dyn Vm,
    scope: SnapshotScope,
    sink: &mut Assembled,
) -> Result<SnapshotTimings, SnapshotError> {
    sink.bytes = 0;
    sink.has_witness = false;
    vm.snapshot(scope, sink)
}

/// Boots once and takes snapshots under varying load, some failed and some uncommitted. Then restores and takes more.
fn check_snapshots(name: &str, driver: &QemuDriver, kernel_tracking: bool) {
    let dir = tempfile::tempdir().unwrap();
    let spec = spec(name);
    let mut vm = driver.start(&spec, &dir.path().join("first")).unwrap();
    wait_for_boot(&mut *vm);
    assert_eq!(ask(&mut *vm, "/count").count, 1);
    let mut sink = Assembled::default();
    set_load(&*vm, 5_000, 24);
    take(&mut *vm, SnapshotScope::Whole, &mut sink).unwrap();
    sink.assert_equals_witness(0);
    vm.committed();

    let (mut pauses, mut last, mut changed) = (Vec::new(), sink.regions.0["ram"].clone(), 0_usize);
    let mut stored = sink.regions.clone();
    for number in 1..=snapshots() {
        match number % 6 {
            0 => set_load(&*vm, 0, 1),
            1 => set_load(&*vm, 1_000, 16),
            3 => set_load(&*vm, 40_000, 24),
            _ => {}
        }
        sink.is_exact = number % 4 >= 2;
        std::thread::sleep(Duration::from_millis(50));
        if number % 5 == 2 {
            // A failed snapshot is discarded entirely.
            sink.fails_after = Some(u32::try_from(number % 3).unwrap());
            let failed = take(&mut *vm, SnapshotScope::Changes, &mut sink);
            if failed.is_err() {
                copy_regions(&stored, &mut sink.regions);
            }
            sink.fails_after = None;
        }
        let timings = take(&mut *vm, SnapshotScope::Changes, &mut sink).unwrap();
        sink.assert_equals_witness(number);
        pauses.push(timings.pause_ms);
        let ram = &sink.regions.0["ram"];
        changed += ram.chunks(4_096).zip(last.chunks(4_096)).filter(|(new, old)| new != old).count();
        last.clone_from(ram);
        if number % 4 == 0 {
            // The snapshot succeeds but is never committed.
            copy_regions(&stored, &mut sink.regions);
        } else {
            vm.committed();
            copy_regions(&sink.regions, &mut stored);
        }
    }
    assert!(changed > 1_000, "the guest must write between snapshots: {changed} pages");
    pauses.sort_by(f64::total_cmp);
    println!("{name}: {} snapshots, pauses {:.1?}, {changed} pages changed", pauses.len(), pauses);
    let count = ask(&mut *vm, "/count");
    assert_eq!(count.count, 2, "the service was restarted, so the guest did not have the intended load");
    take(&mut *vm, SnapshotScope::Changes, &mut sink).unwrap();
    vm.stop().unwrap();

    let prepared = driver.prepare(&spec, &dir.path().join("restored"), RestoreMode::AsSaved).unwrap();

    sink.regions.restore(prepared.target()).unwrap();
    let mut vm = prepared.resume().unwrap();
    // The load resumes with the guest, and only its writes reach the sink.
    for number in 1..=3 {
        let timings = take(&mut *vm, SnapshotScope::Changes, &mut sink).unwrap();
        sink.assert_equals_witness(number);
        println!("restored: {} bytes passed to the sink, {timings:.1?}", sink.bytes);
        // The store's writes into the already mapped memory must not count as guest writes.
        assert!(!kernel_tracking || sink.bytes < MEMORY_BYTES / 2, "{number}: {} bytes", sink.bytes);
        vm.committed();
        assert_eq!(ask(&mut *vm, "/peek").count, count.count);
    }
}

#[test]
fn with_kernel_tracking() {
    if lacks(Need::WriteTracking) {
        return;
    }
    let driver = QemuDriver::new().with_witness();
    let report = driver.check(&spec("kernel")).unwrap();
    assert_eq!(report.tracking, Some(TrackingReport::Kernel));
    check_snapshots("kernel", &driver, true);
}

#[test]
#[ignore = "make test-vm runs it"]
fn with_compare_tracking() {
    let driver = QemuDriver::new().comparing().with_witness();
    check_snapshots("compared", &driver, false);
}

/// A spec whose QEMU is a wrapper script.
pub(crate) fn with_wrapper(name: &str, dir: &Path, line: &str) -> MachineSpec {
    let mut spec = emulated_spec(name);
    let qemu = spec.qemu.take().unwrap_or_else(|| "qemu-system-x86_64".into());
    let script = dir.join("qemu");
    std::fs::write(&script, format!("#!/bin/sh\n{}\n", line.replace("QEMU", qemu.to_str().unwrap())))
        .unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    spec.qemu = Some(script);
    spec
}

/// Verifies four snapshots during boot.
fn check_boot_snapshots(driver: &QemuDriver, spec: &MachineSpec, dir: &Path) {
    let mut vm = driver.start(spec, dir).unwrap();
    let mut sink = Assembled::default();
    for number in 0..4 {
        let scope = if number == 0 { SnapshotScope::Whole } else { SnapshotScope::Changes };
        take(&mut *vm, scope, &mut sink).unwrap();
        sink.assert_equals_witness(number);
        vm.committed();
    }
}

/// Debian's `kvm` is such a script.
#[test]
#[ignore = "make test-vm runs it"]
fn kernel_tracking_works_through_a_wrapper_script() {
    if lacks(Need::WriteTracking) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let driver = QemuDriver::new().with_witness();
    let spec = with_wrapper("script", dir.path(), "true | cat\nexec QEMU \"$@\"");
    assert_eq!(driver.check(&spec).unwrap().tracking, Some(TrackingReport::Kernel));
    check_boot_snapshots(&driver, &spec, &dir.path().join("vm"));
}

/// A script that unsets `LD_PRELOAD` stands in for any reason why QEMU does not load the library.
#[test]
#[ignore = "make test-vm runs it"]
fn an_untrackable_qemu_falls_back_to_comparison_and_reports_why() {
    let dir = tempfile::tempdir().unwrap();
    let spec = with_wrapper("unloaded", dir.path(), "unset LD_PRELOAD\nexec QEMU \"$@\"");
    let driver = QemuDriver::new().with_witness();
    let report = driver.check(&spec).unwrap();
    let Some(TrackingReport::Comparison { reason, hint }) = report.tracking else {
        panic!("{:?}", report.tracking)
    };
    assert!(reason.contains("did not load"), "{reason}");
    assert!(hint.contains("dynamically linked"), "{hint}");
    check_boot_snapshots(&driver, &spec, &dir.path().join("vm"));
}

/// The subprocess of the next test.
fn as_ordinary_user() {
    let driver = QemuDriver::new().with_witness();
    let report = driver.check(&spec("ordinary")).unwrap();
    println!("as an ordinary user: {:?}", report.tracking);
    assert_eq!(report.tracking, Some(TrackingReport::Kernel));
    let dir = tempfile::tempdir().unwrap();
    let mut vm = driver.start(&spec("ordinary"), dir.path()).unwrap();
    let mut sink = Assembled::default();
    // Booting provides enough load.
    for number in 0..10 {
        let scope = if number == 0 { SnapshotScope::Whole } else { SnapshotScope::Changes };
        take(&mut *vm, scope, &mut sink).unwrap();
        sink.assert_equals_witness(number);
        vm.committed();
        std::thread::sleep(Duration::from_millis(50));
    }
    println!("ordinary user done");
}

#[test]
#[ignore = "make test-vm runs it"]
fn kernel_tracking_needs_no_privileges() {
    if env::var_os(ORDINARY).is_some() {
        return as_ordinary_user();
    }
    if lacks(Need::WriteTracking) || lacks(Need::OtherUser) {
        return;
    }
    let (this, initramfs) = (env::current_exe().unwrap(), spec("ordinary").initramfs.unwrap());
    let copies = copy_for_nobody(&[&this, &initramfs, &initramfs.with_file_name("vmlinuz")]);
    let mut command = as_nobody(&copies.path().join(this.file_name().unwrap()));
    command
        .args([
            "--exact",
            "consistency::kernel_tracking_needs_no_privileges",
            "--include-ignored",
            "--nocapture",
        ])
        .current_dir(&copies)
        .env("SUSTAIN_GUEST_DIR", copies.path())
        .env(ORDINARY, "1")
        .env("TMPDIR", "/tmp");
    command.process_group(0);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && text.contains("ordinary user done"));
}

/// Takes a program's output more slowly than the guest writes it, and reports progress. Fails once nobody listens.
struct SlowOutput(SyncSender<()>);

impl Write for SlowOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        std::thread::sleep(Duration::from_millis(50));
        match self.0.try_send(()) {
            Err(TrySendError::Disconnected(())) => Err(io::ErrorKind::BrokenPipe.into()),
            _ => Ok(bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Regression: a read from a full port during the pause made QEMU complete the guest's queued output, so that memory
/// and the device state disagreed about the queue.
#[test]
#[ignore = "make test-vm runs it"]
fn reading_a_programs_output_does_not_change_memory_during_a_pause() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = emulated_spec("output");
    spec.gateway = Some(sustain_gateway::Settings::default());
    let mut vm = QemuDriver::new().comparing().with_witness().start(&spec, dir.path()).unwrap();
    let agent = wait_for_agent(&mut *vm);
    let (sender, progress) = sync_channel(0);
    let streaming = std::thread::spawn(move || {
        let arguments = vec!["/dev/zero".to_owned()];
        let command = GuestCommand {
            program: "cat".to_owned(),
            arguments,
            environment: Vec::new(),
            deadline: 5 * BOOT_TIMEOUT,
        };
        let input: &mut dyn Read = &mut io::empty();
        agent.stream(&command, Read::take(input, 0), &mut SlowOutput(sender))
    });
    let mut sink = Assembled::default();
    for number in 0..snapshots() {
        for _ in 0..3 {
            progress.recv_timeout(BOOT_TIMEOUT).unwrap();
        }
        let scope = if number == 0 { SnapshotScope::Whole } else { SnapshotScope::Changes };
        // The ports of a throttled guest settle within the pause.
        vm.throttle_control()
            .unwrap()
            .apply(ThrottleSetting { is_tight: number % 2 == 1, ..ThrottleSetting::default() });
        take(&mut *vm, scope, &mut sink).unwrap();
        sink.assert_equals_witness(number);
        vm.committed();
    }
    drop(progress);
    vm.stop().unwrap();
    streaming.join().unwrap().unwrap_err();
}
