//! Programs that fail, hang or leave files behind, services that die, and nodes that are killed.

use std::env;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use sustain_vmdriver::{CommandDriver, CommandSettings, ErrorKind, SnapshotScope, Vm, VmDriver, VmState};

use crate::support::{Fixture, Regions, ask, is_running, spec, wait_until};

fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    sustain_base::error_chain(error)
}

fn snapshot_failure(vm: &mut dyn Vm) -> String {
    chain(&vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap_err())
}

#[test]
fn a_service_resumes_after_a_snapshot_fails_or_hangs_in_the_pause() {
    let fixture = Fixture::new();
    let settings = CommandSettings { snapshot_timeout: Duration::from_secs(2), ..fixture.settings() };
    let mut vm = CommandDriver::new(settings).start(&spec(), &fixture.path("run")).unwrap();
    ask(&*vm, "/count");
    fixture.replace(
        "snapshot",
        "kill -STOP $SUSTAIN_PID; echo half > $SUSTAIN_SNAPSHOT/state; echo disk full >&2; exit 1",
    );
    let message = snapshot_failure(&mut *vm);
    assert!(message.contains("snapshot failed: exit code 1; output: disk full"), "{message}");
    assert_eq!(ask(&*vm, "/count").0, 2, "the service is resumed");
    assert_eq!(
        fs::read_dir(fixture.path("run/snapshot")).unwrap().count(),
        0,
        "partial snapshot files are removed"
    );

    fixture.replace("snapshot", "kill -STOP $SUSTAIN_PID; sleep 600");
    let started = Instant::now();
    let message = snapshot_failure(&mut *vm);
    assert!(message.contains("timed out after 2 s and was killed"), "{message}");
    assert!(started.elapsed() < sustain_testkit::timed::time_max(Duration::from_secs(10)));
    assert_eq!(ask(&*vm, "/count").0, 3);
}

#[test]
fn invalid_snapshot_files_are_rejected() {
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    for (script, expected) in [
        ("ln -s /etc/passwd $SUSTAIN_SNAPSHOT/state", "is not a valid snapshot region"),
        ("rm -f $SUSTAIN_SNAPSHOT/*", "left 0 files"),
        (": > $SUSTAIN_SNAPSHOT/State", "is not allowed"),
    ] {
        fixture.replace("snapshot", script);
        let message = snapshot_failure(&mut *vm);
        assert!(message.contains(expected), "{script}: {message}");
    }
    assert_eq!(vm.state(), VmState::Running);
}

/// Regression: a hung snapshot delayed both the detection of a service's exit and the node's shutdown until it timed
/// out.
#[test]
fn a_hung_snapshot_ends_on_cancellation_or_service_exit() {
    struct Cancelled;
    impl sustain_vmdriver::SnapshotSink for Cancelled {
        fn region(
            &mut self,
            _: &sustain_proto::RegionName,
            _: &dyn sustain_store::RegionSource,
            _: Option<&[std::ops::Range<u64>]>,
        ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
            Ok(())
        }

        fn is_cancelled(&self) -> bool {
            true
        }
    }
    let fixture = Fixture::new();
    let mut settings = fixture.settings();
    settings.snapshot_timeout = Duration::from_secs(600);
    let mut vm = CommandDriver::new(settings).start(&spec(), &fixture.path("run")).unwrap();
    fixture.replace("snapshot", "kill -STOP $SUSTAIN_PID; sleep 600");
    let began = Instant::now();
    let message = chain(&vm.snapshot(SnapshotScope::Whole, &mut Cancelled).unwrap_err());
    assert!(message.contains("the service is stopping"), "{message}");
    assert_eq!(ask(&*vm, "/count").0, 1, "the service is resumed");
    fixture.replace("snapshot", "kill -KILL $SUSTAIN_PID; sleep 600");
    let error = vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Gone, "{}", chain(&error));
    assert!(began.elapsed() < Duration::from_secs(300));
}

/// Regression: a symlink in place of the directory was followed, and a missing directory failed all later snapshots.
#[test]
fn a_symlinked_or_missing_snapshot_directory_fails_once_and_is_recreated() {
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let good = fs::read_to_string(fixture.path("programs/snapshot")).unwrap();
    let good = good.strip_prefix("#!/bin/sh\n").unwrap();
    fs::create_dir(fixture.path("elsewhere")).unwrap();
    fs::write(fixture.path("elsewhere/state"), "somebody's own").unwrap();
    let link =
        format!("rm -rf $SUSTAIN_SNAPSHOT; ln -s {} $SUSTAIN_SNAPSHOT", fixture.path("elsewhere").display());
    for script in [link.as_str(), "rm -rf $SUSTAIN_SNAPSHOT"] {
        fixture.replace("snapshot", script);
        let message = snapshot_failure(&mut *vm);
        assert!(message.contains("cannot read") && message.contains("run/snapshot"), "{message}");
        fixture.replace("snapshot", good);
        vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap();
    }
    assert_eq!(fs::read_to_string(fixture.path("elsewhere/state")).unwrap(), "somebody's own");
}

/// Regression: the previous call's files were accepted as the new snapshot.
#[test]
fn a_snapshot_that_writes_nothing_fails() {
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    fixture.replace("snapshot", "echo state > $SUSTAIN_SNAPSHOT/state");
    for _ in 0..3 {
        vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap();
    }
    fixture.replace("snapshot", "exit 0");
    let message = snapshot_failure(&mut *vm);
    assert!(message.contains("wrote no file"), "{message}");
    fixture.replace("snapshot", "touch $SUSTAIN_SNAPSHOT/state");
    for _ in 0..3 {
        vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap();
    }
}

#[test]
fn a_file_that_grows_while_it_is_read_fails_the_snapshot() {
    struct Growing(std::path::PathBuf);
    impl sustain_vmdriver::SnapshotSink for Growing {
        fn region(
            &mut self,
            _: &sustain_proto::RegionName,
            _: &dyn sustain_store::RegionSource,
            _: Option<&[std::ops::Range<u64>]>,
        ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
            Ok(fs::write(&self.0, "more than there was")?)
        }
    }
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    fixture.replace("snapshot", "echo state > $SUSTAIN_SNAPSHOT/state");
    let mut sink = Growing(fixture.path("run/snapshot/state"));
    let message = chain(&vm.snapshot(SnapshotScope::Whole, &mut sink).unwrap_err());
    assert!(message.contains("changed while it was read"), "{message}");
}

#[test]
fn failed_starts_report_the_cause_and_leave_no_process() {
    let start = |fixture: &Fixture| fixture.driver().start(&spec(), &fixture.path("run")).err().unwrap();
    let fixture = Fixture::new();
    fixture.replace("start", "echo no database >&2; exit 4");
    let error = start(&fixture);
    assert_eq!(error.kind(), ErrorKind::Gone);
    assert!(chain(&error).contains("exit code 4; output: no database"), "{}", chain(&error));

    let fixture = Fixture::new();
    fixture.replace("start", "echo $$ > $SUSTAIN_RUN/pid; exec sleep 600");
    let settings = CommandSettings { start_timeout: Duration::from_secs(2), ..fixture.settings() };
    let error = CommandDriver::new(settings).start(&spec(), &fixture.path("run")).err().unwrap();
    assert!(chain(&error).contains("not alive after 2 s"), "{}", chain(&error));
    let pid = fs::read_to_string(fixture.path("run/pid")).unwrap().trim().parse().unwrap();
    assert!(!is_running(pid));

    fixture.remove("restore");
    let error = fixture.driver().check(&spec()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Missing);
    assert!(chain(&error).contains("programs/restore"), "{}", chain(&error));
    let fixture = Fixture::new();
    fixture.replace("check", "echo the license has run out >&2; exit 1");
    assert!(chain(&fixture.driver().check(&spec()).unwrap_err()).contains("license has run out"));
}

#[test]
fn an_exit_or_a_hang_is_detected() {
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let killed = Command::new("kill").args(["-KILL", &vm.pid().to_string()]).status().unwrap();
    assert!(killed.success());
    wait_until(
        "the exit is detected",
        || matches!(vm.state(), VmState::Exited(report) if report.signal == Some(9)),
    );
    let error = vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Gone);
    vm.stop().unwrap();

    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let pid = vm.pid();
    fixture.replace("alive", "exit 1");
    wait_until("the hang is detected", || matches!(vm.state(), VmState::Hung { .. }));
    drop(vm);
    assert!(!is_running(pid));
}

#[test]
fn a_service_that_ignores_stop_is_killed() {
    let fixture = Fixture::new();
    fixture.replace("start", "trap '' TERM; while :; do sleep 0.1; done");
    fixture.remove("alive");
    fixture.replace("stop", "exit 1");
    let vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let pid = vm.pid();
    vm.stop().unwrap();
    assert!(!is_running(pid));
}

/// Set in the subprocess that acts as the node, to its working directory.
const NODE_DIR: &str = "SUSTAIN_TEST_NODE_FOLDER";

/// The subprocess that the next test starts and kills.
fn node_that_will_be_killed(dir: &Path) {
    let fixture = Fixture::new();
    // A service with several processes, of which only the first is a child of this process.
    fixture.replace("start", "sleep 600 & echo $! > $SUSTAIN_RUN/child; wait");
    fixture.remove("alive");
    let vm = fixture.driver().start(&spec(), &dir.join("run")).unwrap();
    wait_until("the child", || {
        fs::read_to_string(dir.join("run/child")).is_ok_and(|text| text.ends_with('\n'))
    });
    // Pause the group, as during a snapshot.
    let stopped = Command::new("kill").args(["-STOP", "--", &format!("-{}", vm.pid())]).status().unwrap();
    assert!(stopped.success());
    fs::write(dir.join("pid.new"), vm.pid().to_string()).unwrap();
    fs::rename(dir.join("pid.new"), dir.join("pid")).unwrap();
    std::thread::sleep(Duration::from_secs(600));
}

/// Regression: the watcher was paused along with the group. The kernel resumed it only if the group was orphaned
/// while fully stopped, which never happens if a process in the same session adopts orphans, as a container's init
/// can.
#[test]
fn killing_the_node_kills_all_processes_of_its_service() {
    if let Some(dir) = env::var_os(NODE_DIR) {
        return node_that_will_be_killed(Path::new(&dir));
    }
    rustix::process::set_child_subreaper(Some(rustix::process::getpid())).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut node = Command::new(env::current_exe().unwrap())
        .args(["--exact", "failures::killing_the_node_kills_all_processes_of_its_service"])
        .env(NODE_DIR, dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("the service's start", || {
        assert!(node.try_wait().unwrap().is_none(), "the node exited before its service started");
        dir.path().join("pid").exists()
    });
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap().trim().parse::<u32>().unwrap();
    let (pid, child) = (read("pid"), read("run/child"));
    assert!(is_running(pid) && is_running(child));
    node.kill().unwrap();
    node.wait().unwrap();
    wait_until("the service's exit", || !is_running(pid) && !is_running(child));
}

/// Regression: the state stayed in the run directory after the node exited, until the service next ran there.
#[test]
fn state_is_removed_with_the_service_but_logs_remain() {
    let fixture = Fixture::new();
    let run = fixture.path("run");
    let state = |run: &std::path::Path| ["state", "snapshot"].map(|name| run.join(name).exists());
    let mut vm = fixture.driver().start(&spec(), &run).unwrap();
    vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap();
    assert_eq!(state(&run), [true, true]);
    vm.stop().unwrap();
    assert_eq!(state(&run), [false, false]);
    assert!(run.join("start.log").exists());
    // Dropped, as when the node abandons the service.
    drop(fixture.driver().start(&spec(), &run).unwrap());
    assert_eq!(state(&run), [false, false]);
    // The state that a killed node leaves.
    std::fs::create_dir_all(run.join("state")).unwrap();
    std::fs::write(run.join("state/secret"), "of the service").unwrap();
    sustain_vmdriver::remove_left_behind(&run).unwrap();
    assert_eq!(state(&run), [false, false]);
    assert!(run.join("start.log").exists());
}
