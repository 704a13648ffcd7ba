//! The `mount` process: its start, and every way in which it can end. Requires permission to mount FUSE file systems.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sustain_testkit::host::{Need, lacks};

use crate::support::{Bench, PROGRAM, noise, run_of, snapctl};

/// A `snapctl mount` process, killed on drop.
pub(crate) struct Mounted {
    process: Child,
    pub(crate) point: PathBuf,
    event: Value,
}

impl Mounted {
    /// Mounts the store. Returns `None` if the test must be skipped.
    pub(crate) fn start(bench: &Bench, options: &[&str]) -> Option<Self> {
        if lacks(Need::Fuse) {
            return None;
        }
        let point = bench.path("mount");
        // After a killed mount the directory exists, but cannot be examined.
        let _ = fs::create_dir(&point);
        let mut command = snapctl();
        command.arg("--store").arg(bench.store()).args(["--json", "mount"]).arg(&point).args(options);
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        let mounted = Self { process, point, event };
        assert_eq!(mounted.event["event"], "mounted", "{line}");
        Some(mounted)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits for the process to exit. Returns its exit code and standard error.
    fn end(mut self) -> (Option<i32>, String) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while self.process.try_wait().unwrap().is_none() {
            assert!(Instant::now() < deadline, "the mount did not exit");
            std::thread::sleep(Duration::from_millis(20));
        }
        let mut stderr = String::new();
        self.process.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        (self.process.wait().unwrap().code(), stderr)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // A failed test must not leave a mount behind.
        wait_for(&self.point, "the watcher to unmount", |point| !is_mount_point(point));
    }
}

fn is_mount_point(path: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    mounts.lines().any(|line| line.split(' ').nth(4) == path.to_str())
}

/// The process that watches a mount. Its command line is briefly empty after it starts, because the kernel resumes
/// the parent before it copies the arguments.
fn watcher_of(point: &Path) -> u32 {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let watchers = crate::support::processes_with(&format!("sustain-mount-watcher\0{}", point.display()));
        if let [watcher] = watchers[..] {
            return watcher;
        }
        assert!(watchers.is_empty() && Instant::now() < deadline, "watchers: {watchers:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn wait_for(path: &Path, what: &str, holds: impl Fn(&Path) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !holds(path) {
        if Instant::now() > deadline {
            assert!(std::thread::panicking(), "timed out waiting for {what}");
            return;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn bench() -> Bench {
    let bench = Bench::new();
    bench.push("s", &[("ram", &bench.write("ram", &noise(1, 300_000)))]);
    bench
}

#[test]
fn sigint_and_sigterm_unmount() {
    let bench = bench();
    for signal in [Signal::INT, Signal::TERM] {
        let Some(mounted) = Mounted::start(&bench, &[]) else { return };
        let point = mounted.point.clone();
        assert_eq!(mounted.event["path"], point.to_str().unwrap());
        assert!(fs::read(point.join("s/latest/ram")).unwrap() == noise(1, 300_000));
        mounted.signal(signal);
        let (code, stderr) = mounted.end();
        assert_eq!(code, Some(0), "{stderr}");
        assert_eq!(stderr, format!("unmounted {}\n", point.display()));
        assert!(!is_mount_point(&point) && fs::read_dir(&point).unwrap().next().is_none());
    }
}

#[test]
fn a_killed_mount_is_unmounted_by_its_watcher() {
    let bench = bench();
    let Some(mounted) = Mounted::start(&bench, &[]) else { return };
    let point = mounted.point.clone();
    mounted.signal(Signal::KILL);
    mounted.end();
    wait_for(&point, "the watcher to unmount", |point| !is_mount_point(point));
    assert!(fs::read_dir(&point).unwrap().next().is_none());
}

/// The watcher can be killed too.
#[test]
fn a_killed_mount_without_a_watcher_fails_fast_and_can_be_remounted() {
    let bench = bench();
    let Some(mounted) = Mounted::start(&bench, &[]) else { return };
    let point = mounted.point.clone();
    let watcher = watcher_of(&point);
    kill_process(Pid::from_raw(watcher as i32).unwrap(), Signal::KILL).unwrap();
    // The watcher is a child of the mount process, so the test does not reap it.
    mounted.signal(Signal::KILL);
    let mut mounted = mounted;
    mounted.process.wait().unwrap();
    let error = fs::metadata(&point).unwrap_err();
    assert_eq!(
        error.raw_os_error(),
        Some(rustix::io::Errno::NOTCONN.raw_os_error()),
        "access must fail immediately"
    );
    let next = Mounted::start(&bench, &[]).unwrap();
    assert!(fs::read(point.join("s/latest/ram")).unwrap() == noise(1, 300_000));
    next.signal(Signal::INT);
    let (code, stderr) = next.end();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains("removing a stale mount whose process was killed"), "{stderr}");
}

#[test]
fn reading_damaged_data_fails_and_is_logged_once() {
    let bench = bench();
    let pack = crate::support::files_below(&bench.store().join("packs")).remove(0);
    let bytes = fs::read(&pack).unwrap();
    crate::support::patch(&pack, 150_000, &[bytes[150_000] ^ 1]);
    let Some(mounted) = Mounted::start(&bench, &[]) else { return };
    assert!(fs::read(mounted.point.join("s/latest/ram")).is_err());
    assert!(fs::read(mounted.point.join("s/latest/ram")).is_err());
    mounted.signal(Signal::INT);
    let (_, stderr) = mounted.end();
    let reports =
        stderr.lines().filter(|line| line.contains("damaged") && line.contains("region ram")).count();
    assert_eq!(reports, 1, "{stderr}");
}

#[test]
fn an_unsuitable_mount_point_is_refused_with_a_hint() {
    let bench = bench();
    let full = bench.path("full");
    fs::create_dir(&full).unwrap();
    fs::write(full.join("x"), b"x").unwrap();
    for (path, reason, hint) in [
        (bench.path("absent"), "is not a usable mount directory", "hint: create an empty directory first"),
        (full.join("x"), "is not a usable mount directory", "hint: create an empty directory first"),
        (full.clone(), "is not empty", "hint: use an empty directory"),
    ] {
        let store = bench.store();
        let arguments = ["--store", store.to_str().unwrap(), "mount", path.to_str().unwrap()];
        let stderr = crate::usage::fails(&arguments, 2);
        assert!(stderr.contains(reason) && stderr.contains(hint), "{stderr}");
    }
}

#[test]
fn other_users_can_read_only_with_allow_other() {
    use std::os::unix::fs::PermissionsExt;
    let bench = bench();
    for (options, mode) in [(&[][..], 0o400), (&["--allow-other"], 0o444)] {
        let Some(mounted) = Mounted::start(&bench, options) else { return };
        let found = fs::metadata(mounted.point.join("s/latest/ram")).unwrap();
        assert_eq!(found.permissions().mode() & 0o777, mode);
        mounted.signal(Signal::INT);
        assert_eq!(mounted.end().0, Some(0));
    }
}

/// Regression: the refused mount's check of the directory made the kernel cache the first mount's attributes for
/// another second. The watcher took that as a sign of life, and the mount point stayed broken.
#[test]
fn a_refused_second_mount_does_not_prevent_the_cleanup_of_the_first() {
    let bench = bench();
    let Some(mounted) = Mounted::start(&bench, &[]) else { return };
    let point = mounted.point.clone();
    let store = bench.store();
    let again = ["--store", store.to_str().unwrap(), "mount", point.to_str().unwrap()];
    assert!(crate::usage::fails(&again, 11).contains("is already mounted on"));
    mounted.signal(Signal::KILL);
    mounted.end();
    wait_for(&point, "the watcher to unmount", |point| !is_mount_point(point));
}

#[test]
fn the_readmes_commands_store_gather_and_mount_a_disk_image() {
    if lacks(Need::Fuse) {
        return;
    }
    let bench = Bench::new();
    let mut image = noise(1, 1 << 20);
    bench.write("monday.img", &image);
    image[5_000] ^= 1;
    bench.write("tuesday.img", &image);
    let section = include_str!("../../../README.md").split_once("## The snapshot store").unwrap().1;
    let block = section.split("```").nth(1).unwrap().strip_prefix("sh\n").unwrap();
    let (commands, mount) = block.trim_end().rsplit_once('\n').unwrap();
    let shell = |script: &str| {
        let mut command = run_of("bash".as_ref());
        command.args(["-ec", &script.replace("snapctl", PROGRAM)]).current_dir(bench.path(""));
        command
    };
    let output = shell(commands).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(fs::read(bench.path("restored/disk")).unwrap() == image);

    let process = shell(&format!("exec {mount}")).stderr(Stdio::piped()).spawn().unwrap();
    let mounted = Mounted { process, point: bench.path("past"), event: Value::Null };
    wait_for(&mounted.point, "the mount", is_mount_point);
    assert!(fs::read(bench.path("past/pc/latest/disk")).unwrap() == image);
    mounted.signal(Signal::INT);
    assert_eq!(mounted.end().0, Some(0));
}
