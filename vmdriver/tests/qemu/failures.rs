//! A QEMU that hangs, dies at the worst moment, or is not QEMU at all. Every wait must be bounded, and nothing may be
//! left behind. None of these tests waits for a guest to boot.

use std::error::Error;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use sustain_proto::RegionName;
use sustain_store::RegionSource;
use sustain_testkit::host::{Need, lacks};
use sustain_vmdriver::{
    Accel, CheckError, ErrorKind, MachineSpec, QemuDriver, RestoreMode, SnapshotError, SnapshotScope,
    SnapshotSink, StartError, Vm, VmDriver, VmState, limits,
};

use crate::support::{MEMORY_BYTES, Regions, emulated_spec};

fn signal(name: &str, pid: u32) {
    assert!(Command::new("kill").args([&format!("-{name}"), &pid.to_string()]).status().unwrap().success());
}

fn start(name: &str, dir: &Path) -> Box<dyn Vm> {
    QemuDriver::new().start(&emulated_spec(name), &dir.join(name)).unwrap()
}

/// Maximum time to detect a hung QEMU: the failing command, the attempt to resume and the liveness check, doubled for
/// a busy host.
fn hang_timeout() -> Duration {
    2 * (limits::QMP_COMMAND_TIMEOUT + 2 * limits::QMP_WATCH_TIMEOUT)
}

/// Both cases are in one test, so that their waits overlap.
#[test]
#[ignore = "long; make test-vm runs it"]
fn a_hung_qemu_is_detected_and_a_stalled_one_recovers() {
    let dir = tempfile::tempdir().unwrap();
    thread::scope(|scope| {
        scope.spawn(|| hangs_while_idle(start("idle", dir.path())));
        scope.spawn(|| hangs_in_a_snapshot_and_recovers(start("snapshot", dir.path())));
    });
}

fn hangs_while_idle(mut vm: Box<dyn Vm>) {
    let pid = vm.pid();
    signal("STOP", pid);
    let started = Instant::now();
    let silent = loop {
        match vm.state() {
            VmState::Hung { silent } => break silent,
            VmState::Running => thread::sleep(Duration::from_millis(50)),
            other => panic!("{other:?}"),
        }
        assert!(started.elapsed() < hang_timeout(), "not detected after {:?}", started.elapsed());
    };
    println!("hang detected after {:?}", started.elapsed());
    assert!(silent >= 2 * limits::QMP_WATCH_TIMEOUT, "declared hung after only {silent:?}");
    drop(vm);
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
}

fn hangs_in_a_snapshot_and_recovers(mut vm: Box<dyn Vm>) {
    signal("STOP", vm.pid());
    let started = Instant::now();
    let error = vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap_err();
    println!("snapshot of a hung QEMU: {error} after {:?}", started.elapsed());
    assert!(started.elapsed() < hang_timeout());
    assert!(matches!(error, SnapshotError::Qmp { .. } | SnapshotError::Resume { .. }), "{error}");
    signal("CONT", vm.pid());
    // The guest may be paused, but QEMU is alive, and the next snapshot resumes it.
    assert!(matches!(vm.state(), VmState::Running | VmState::Paused));
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    assert_eq!(regions.0["ram"].len() as u64, MEMORY_BYTES);
    assert_eq!(vm.state(), VmState::Running);
}

/// A sink that kills QEMU when it receives the first region.
struct Killing(u32);

impl SnapshotSink for Killing {
    fn region(
        &mut self,
        _name: &RegionName,
        _source: &dyn RegionSource,
        _changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        signal("KILL", self.0);
        Ok(())
    }
}

#[test]
#[ignore = "make test-vm runs it"]
fn an_exit_during_a_snapshot_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = start("dies", dir.path());
    let mut sink = Killing(vm.pid());
    // This snapshot may have completed, depending on when the sink was called. The next one cannot.
    let first = vm.snapshot(SnapshotScope::Whole, &mut sink);
    let error = first.err().unwrap_or_else(|| {
        vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).expect_err("QEMU is dead")
    });
    assert_eq!(error.kind(), ErrorKind::Gone, "{error}");
    assert!(matches!(vm.state(), VmState::Exited(report) if report.signal == Some(9)));
}

/// A wrapper that runs a script before QEMU.
fn fake(dir: &Path, name: &str, script: &str) -> MachineSpec {
    let path = dir.join(name);
    let text = format!(
        "#!/bin/sh\ncase \"$*\" in *sustain:*) ;; *) exec qemu-system-x86_64 \"$@\" ;; esac\n{script}\n\
         exec qemu-system-x86_64 \"$@\"\n"
    );
    // Write from another process: if this one forked while the file was open, executing it would fail with ETXTBSY.
    let write = "printf %s \"$2\" > \"$1\" && chmod 755 \"$1\"";
    assert!(Command::new("sh").args(["-c", write, "sh"]).arg(&path).arg(text).status().unwrap().success());
    let mut spec = emulated_spec("fake");

    spec.qemu = Some(path);
    spec
}

const GREETING: &str = concat!(
    r#"{"QMP": {"version": {"qemu": {"micro": 0, "minor": 2, "major": 7}, "package": ""}, "#,
    r#""capabilities": []}}"#
);

#[test]
fn a_broken_qemu_fails_the_start_and_leaves_only_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("run");
    let note = "echo $$ >&2";
    for (name, script, expected) in [
        ("ends", "echo no such luck >&2; exit 3", "no such luck"),
        ("babbles", "echo '{\"event\": \"HELLO\"}'; exec sleep 600", "greeting"),
        ("floods", "exec head -c 100000000 /dev/zero", "QEMU"),
        ("greets", &format!("echo '{GREETING}'; read -r line <&1; exit 4"), "exit code 4"),
    ] {
        let spec = fake(dir.path(), name, &format!("{note}\n{script}"));
        let started = Instant::now();
        let error = QemuDriver::new().start(&spec, &run).err().expect("the fake QEMU is rejected");
        let message = sustain_base::error_chain(&error);
        println!("{name}: {message}");
        assert!(message.contains(expected), "{name}: {message}");
        assert!(!matches!(error, StartError::Check(_)), "{name}: {message}");
        assert!(started.elapsed() < limits::QEMU_START_TIMEOUT, "{name}");
        let log = fs::read_to_string(run.join("console.log")).unwrap();
        let pid: u32 = log.lines().next().unwrap().parse().unwrap();
        assert!(!Path::new("/proc").join(pid.to_string()).exists(), "{name} is left behind");
        let left: Vec<PathBuf> = fs::read_dir(&run).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(left, [run.join("console.log")]);
    }
}

#[test]
#[ignore = "make test-vm runs it"]
fn an_exit_during_a_restore_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = start("saved", dir.path());
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();
    let script =
        format!("case \"$*\" in *-incoming*) echo '{GREETING}'; read -r line <&1; kill -KILL $$ ;; esac");
    let mut dying = fake(dir.path(), "dying", &script);
    dying.service = emulated_spec("saved").service;
    let prepared = QemuDriver::new().prepare(&dying, &dir.path().join("run"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    let error = prepared.resume().err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Gone, "{error}");
    // The snapshot is still usable.
    let good = emulated_spec("saved");
    let prepared = QemuDriver::new().prepare(&good, &dir.path().join("run"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    assert_eq!(prepared.resume().unwrap().state(), VmState::Running);
}

#[test]
fn requiring_kvm_fails_where_it_is_unavailable() {
    if lacks(Need::NoKvm) {
        return;
    }
    let mut kvm = emulated_spec("kvm");
    kvm.accel = Accel::Kvm;
    let error = QemuDriver::new().check(&kvm).unwrap_err();
    assert!(matches!(error, CheckError::NoKvm), "{error}");
}

#[test]
fn insufficient_memory_is_detected_before_anything_starts() {
    let driver = QemuDriver::new();
    let dir = tempfile::tempdir().unwrap();
    let mut large = emulated_spec("large");
    large.memory_bytes = sustain_vmdriver::limits::MEMORY_BYTES_MAX;
    assert_eq!(driver.start(&large, dir.path()).err().unwrap().kind(), ErrorKind::NoMemory);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
