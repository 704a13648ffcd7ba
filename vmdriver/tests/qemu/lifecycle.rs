//! How a VM's process ends: with its handle, with its node, or by itself. Also invalid restores. None of these tests
//! waits for a guest to boot.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use crate::support::{MEMORY_BYTES, Regions, emulated_spec};
use sustain_proto::{Region, RegionName};
use sustain_vmdriver::{
    ErrorKind, QemuDriver, RestoreMode, SnapshotError, SnapshotScope, StartError, VmDriver, VmState,
};

/// Set in the subprocess that acts as the node, to its working directory.
const NODE_DIR: &str = "SUSTAIN_TEST_NODE_FOLDER";

/// Maximum time for a kill to take effect.
const DEATH_TIMEOUT: Duration = Duration::from_secs(10);

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out after 60 s waiting for: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn process_exists(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

/// The subprocess that the next test starts and kills.
fn node_that_will_be_killed(dir: &Path) {
    let vm = QemuDriver::new().start(&emulated_spec("doomed"), &dir.join("vm")).unwrap();
    fs::write(dir.join("pid.new"), vm.pid().to_string()).unwrap();
    fs::rename(dir.join("pid.new"), dir.join("pid")).unwrap();
    std::thread::sleep(Duration::from_secs(600));
}

#[test]
fn killing_the_node_kills_its_vm() {
    if let Some(dir) = env::var_os(NODE_DIR) {
        return node_that_will_be_killed(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    let mut node = Command::new(env::current_exe().unwrap())
        .args(["--exact", "lifecycle::killing_the_node_kills_its_vm"])
        .env(NODE_DIR, dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let pid_file = dir.path().join("pid");
    wait_until("the VM's start", || {
        assert!(node.try_wait().unwrap().is_none(), "the node exited before its VM started");
        pid_file.exists()
    });
    let pid: u32 = fs::read_to_string(&pid_file).unwrap().parse().unwrap();
    let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
    assert!(command_line.contains("sustain:doomed"), "{command_line}");

    let killed = Instant::now();
    node.kill().unwrap();
    node.wait().unwrap();
    wait_until("QEMU's end", || !is_running(pid, "sustain:doomed"));
    assert!(killed.elapsed() < DEATH_TIMEOUT, "QEMU outlived its node by {:?}", killed.elapsed());
    // Memory files are anonymous, so only the log remains.
    let left: Vec<_> = fs::read_dir(dir.path().join("vm")).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["console.log"]);
}

/// Whether this process exists and is not a zombie.
fn is_running(pid: u32, word: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(word))
}

#[test]
#[ignore = "make test-vm runs it"]
fn dropping_the_handle_kills_the_vm() {
    let dir = tempfile::tempdir().unwrap();
    let vm = QemuDriver::new().start(&emulated_spec("dropped"), dir.path()).unwrap();
    let pid = vm.pid();
    assert!(process_exists(pid));
    drop(vm);
    assert!(!process_exists(pid));
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_killed_vm_is_reported_as_exited() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = QemuDriver::new().start(&emulated_spec("gone"), dir.path()).unwrap();
    assert_eq!(vm.state(), VmState::Running);
    let killed = Command::new("kill").args(["-KILL", &vm.pid().to_string()]).status().unwrap();
    assert!(killed.success());
    let error = vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Gone, "{error}");
    assert!(matches!(&error, SnapshotError::Exited { report, .. } if report.signal == Some(9)), "{error}");
    assert!(matches!(vm.state(), VmState::Exited(report) if report.signal == Some(9)));
    vm.stop().unwrap();
}

/// QEMU starts while its memory is filled, and must not survive an abandoned restore.
#[test]
#[ignore = "make test-vm runs it"]
fn an_abandoned_restore_leaves_only_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let prepared =
        QemuDriver::new().prepare(&emulated_spec("given-up"), dir.path(), RestoreMode::AsSaved).unwrap();
    let ram = Region { name: RegionName::new("ram").unwrap(), bytes: MEMORY_BYTES };
    prepared.target().open(&ram).unwrap();
    let running = || {
        let processes = fs::read_dir("/proc").unwrap();
        let mut pids = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        pids.any(|pid| is_running(pid, "sustain:given-up"))
    };
    // The command line is briefly empty during each exec on the way to QEMU.
    let deadline = Instant::now() + Duration::from_secs(20);
    while !running() {
        assert!(Instant::now() < deadline, "QEMU did not start before its memory was filled");
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(prepared);
    assert!(!running());
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["console.log"]);
}

#[test]
#[ignore = "make test-vm runs it"]
fn regions_of_the_wrong_size_are_rejected_before_writing() {
    let dir = tempfile::tempdir().unwrap();
    let prepared =
        QemuDriver::new().prepare(&emulated_spec("sizes"), dir.path(), RestoreMode::AsSaved).unwrap();
    let open = |name: &str, bytes| {
        let region = Region { name: RegionName::new(name).unwrap(), bytes };
        prepared.target().open(&region).map(drop).map_err(|error| error.to_string())
    };
    assert!(open("ram", sustain_vmdriver::limits::MEMORY_BYTES_MAX).unwrap_err().contains("memory"));
    assert!(open("device", 1 << 40).is_err());
    assert!(open("disk9", 4_096).unwrap_err().contains("no region disk9"));
    assert!(open("ram", MEMORY_BYTES).is_ok());
    assert!(open("device", 300_000).is_ok());
}

#[test]
#[ignore = "make test-vm runs it"]
fn an_incomplete_restore_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let driver = QemuDriver::new();
    let prepare = || driver.prepare(&emulated_spec("unfilled"), dir.path(), RestoreMode::AsSaved).unwrap();
    let region = |name: &str, bytes: usize| (name.to_owned(), vec![0; bytes]);
    let ram_bytes = usize::try_from(MEMORY_BYTES).unwrap();

    let error = prepare().resume().err().unwrap();
    assert!(matches!(error, StartError::RegionMissing { name: "device" }), "{error}");

    let prepared = prepare();
    Regions([region("ram", ram_bytes)].into()).restore(prepared.target()).unwrap();
    let error = prepared.resume().err().unwrap();
    assert!(matches!(error, StartError::RegionMissing { name: "device" }), "{error}");

    // Filled, and then abandoned by the store.
    let prepared = prepare();
    let regions = Regions([region("ram", ram_bytes), region("device", 4_096)].into());
    regions.restore(prepared.target()).unwrap();
    prepared.target().abandon();
    assert!(
        regions.restore(prepared.target()).is_err(),
        "a second restore would expose the first in its holes"
    );
    assert!(matches!(prepared.resume().err().unwrap(), StartError::RegionMissing { .. }));
}

#[test]
#[ignore = "make test-vm runs it"]
fn corrupt_device_state_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let driver = QemuDriver::new();
    let mut vm = driver.start(&emulated_spec("damaged"), &dir.path().join("saved")).unwrap();
    let mut saved = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut saved).unwrap();
    vm.stop().unwrap();

    let good = saved.0["device"].clone();
    let cut = good[..good.len() / 2].to_vec();
    let mut flipped = good.clone();
    flipped[0] ^= 1;
    for (what, device) in [("empty", Vec::new()), ("cut", cut), ("flipped", flipped)] {
        saved.0.insert("device".into(), device);
        let prepared =
            driver.prepare(&emulated_spec("damaged"), &dir.path().join(what), RestoreMode::AsSaved).unwrap();
        saved.restore(prepared.target()).unwrap();
        let error = prepared.resume().err().expect("a corrupt state is rejected");
        println!("{what}: {error}");
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{what}: {error}");
    }
    // The intact state loads, so the corruption caused the failures above.
    saved.0.insert("device".into(), good);
    let prepared =
        driver.prepare(&emulated_spec("damaged"), &dir.path().join("whole"), RestoreMode::AsSaved).unwrap();
    saved.restore(prepared.target()).unwrap();
    assert_eq!(prepared.resume().unwrap().state(), VmState::Running);
}

#[test]
fn a_failed_start_reports_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let driver = QemuDriver::new();
    let mut unknown = emulated_spec("refused");
    unknown.machine = "no-such-machine".into();
    let error = driver.start(&unknown, dir.path()).err().unwrap();
    assert!(error.to_string().contains("unsupported machine type"), "{error}");
    assert_eq!(error.kind(), ErrorKind::Gone);

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut taken = emulated_spec("refused");
    taken.forwards[0].host = listener.local_addr().unwrap();
    let error = driver.start(&taken, dir.path()).err().unwrap();
    assert!(error.to_string().contains("host forwarding rule"), "{error}");

    let mut missing = emulated_spec("refused");
    missing.kernel = Some("/nowhere/vmlinuz".into());
    assert_eq!(driver.start(&missing, dir.path()).err().unwrap().kind(), ErrorKind::Missing);
    missing = emulated_spec("refused");
    missing.qemu = Some("/nowhere/qemu".into());
    assert_eq!(driver.check(&missing).unwrap_err().kind(), ErrorKind::Missing);
    missing = emulated_spec("refused");
    missing.memory_bytes = 1;
    assert_eq!(driver.check(&missing).unwrap_err().kind(), ErrorKind::Invalid);
}
