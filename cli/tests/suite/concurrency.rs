//! Concurrent commands on one store, killed at random. No data is lost or corrupted, and no command waits for another
//! to finish.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hasher};
use std::io::Read;
use std::process::{Child, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::mount::Mounted;
use crate::support::{Bench, noise, patch, snapctl};

const RAM_BYTES: usize = 2 << 20;

/// The duration of the stress test. `make soak-crash SLICE=concurrency` sets a longer one.
fn duration() -> Duration {
    let seconds = std::env::var("SUSTAIN_CONCURRENCY_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(5))
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// The pushes of one service, in order.
#[derive(Default)]
struct Pushed {
    /// Every attempt: the thread, and a hash of the contents.
    attempts: Vec<(u64, u64)>,
    /// For each thread, the number of its last acknowledged attempt.
    acknowledged: BTreeMap<u64, usize>,
    count: u64,
}

/// State shared by all threads.
struct Work {
    bench: Bench,
    until: Instant,
    pushed: Mutex<BTreeMap<String, Pushed>>,
    kills: AtomicU64,
}

impl Work {
    fn spawn(&self, arguments: &[&str]) -> Child {
        let mut command = snapctl();
        command.arg("--store").arg(self.bench.store()).arg("--json").args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Runs a command. One in five is killed at a random moment, and then the result is `None`.
    fn run(&self, seed: u64, arguments: &[&str]) -> Option<Output> {
        let mut process = self.spawn(arguments);
        let random = u64::from_le_bytes(noise(seed, 8).try_into().unwrap());
        if random % 5 == 0 {
            std::thread::sleep(Duration::from_micros((random >> 8) % 150_000));
            if process.try_wait().unwrap().is_none() {
                process.kill().unwrap();
                self.kills.fetch_add(1, Ordering::Relaxed);
            }
        }
        let output = process.wait_with_output().unwrap();
        output.status.code().map(|_| output)
    }

    /// Whether the command succeeded. Panics if it failed with an exit code that is not in `may`.
    fn expect(&self, output: &Output, may: &[i32], what: &str) -> bool {
        let code = output.status.code().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(code == 0 || may.contains(&code), "{what}: {code}: {stderr}");
        code == 0
    }

    /// Repeats `work` until the deadline has passed and it has succeeded twice.
    fn repeat(&self, thread: u64, mut work: impl FnMut(u64) -> bool) {
        let mut done = 0;
        for round in 0.. {
            if Instant::now() >= self.until && done >= 2 {
                return;
            }
            assert!(round < 100_000, "no command succeeds");
            done += u32::from(work(thread * 1_000_000 + round));
        }
    }

    /// Asserts that `bytes` are a state that some thread tried to push.
    fn check(&self, service: &str, bytes: &[u8], what: &str) {
        let pushed = self.pushed.lock();
        let hashed = hash(bytes);
        assert!(
            pushed[service].attempts.iter().any(|(_, attempts)| *attempts == hashed),
            "{what}: wrong bytes of {service}"
        );
    }

    /// Pushes successive states of a service.
    fn push(&self, service: &str, thread: u64) {
        let ram = self.bench.write(&format!("ram-{thread}"), &noise(thread + 1, RAM_BYTES));
        let region = format!("ram={}", ram.display());
        self.repeat(thread, |seed| {
            patch(&ram, (seed % 31) << 16, &noise(seed + 7, 70_000));
            let hashed = hash(&fs::read(&ram).unwrap());
            let number = {
                let mut pushed = self.pushed.lock();
                let attempts = &mut pushed.get_mut(service).unwrap().attempts;
                attempts.push((thread, hashed));
                attempts.len()
            };
            let Some(output) = self.run(seed, &["push", service, "--region", &region]) else { return false };
            let done = self.expect(&output, &[11], "push");
            if done {
                let mut pushed = self.pushed.lock();
                let pushed = pushed.get_mut(service).unwrap();
                pushed.acknowledged.insert(thread, number);
                pushed.count += 1;
            }
            done
        });
    }

    fn gather(&self, thread: u64) {
        self.repeat(thread, |seed| {
            let service = format!("s{}", seed % 3);
            let directory = self.bench.path(&format!("out-{thread}"));
            let to = directory.to_str().unwrap();
            let gather = ["gather", &format!("{service}@latest"), "--force", "--to", to];
            let Some(output) = self.run(seed, &gather) else { return false };
            // There may be no snapshot yet, or a concurrent rebase may have replaced the latest.
            let done = self.expect(&output, &[10], "gather");
            if done {
                self.check(&service, &fs::read(directory.join("ram")).unwrap(), "gather");
            }
            done
        });
    }

    fn cat(&self, thread: u64) {
        self.repeat(thread, |seed| {
            let service = format!("s{}", seed % 3);
            let arguments = ["cat", &format!("{service}@latest"), "ram"];
            let mut command = snapctl();
            let output = command.arg("--store").arg(self.bench.store()).args(arguments).output().unwrap();
            let done = self.expect(&output, &[10], "cat");
            if done {
                self.check(&service, &output.stdout, "cat");
            }
            done
        });
    }

    fn maintain(&self, thread: u64) {
        self.repeat(thread, |seed| {
            let service = format!("s{}", seed % 3);
            let latest = format!("{service}@latest");
            let arguments: &[&str] = match seed % 6 {
                0 | 1 => &["rebase", &service],
                2 => &["gc", "--keep-last", "2"],
                3 => &["pin", &latest, "--name", "p"],
                4 => &["unpin", "p"],
                _ => &["log", &service],
            };
            let Some(output) = self.run(seed, arguments) else { return false };
            // The pin may or may not exist, because the previous command may have been killed.
            self.expect(&output, &[2, 10, 11], arguments[0])
        });
    }

    fn verify(&self, thread: u64) {
        self.repeat(thread, |seed| {
            let Some(output) = self.run(seed, &["verify"]) else { return false };
            let done = self.expect(&output, &[], "verify");
            let report: Value = serde_json::from_slice(&output.stdout).unwrap();
            assert_eq!(report["bad"].as_array().unwrap().len(), 0, "{report}");
            done
        });
    }

    /// Reads through a mount that lasts for the whole test.
    fn read_mounted(&self, mounted: &Mounted, thread: u64) {
        self.repeat(thread, |seed| {
            let service = format!("s{}", seed % 3);
            match fs::read(mounted.point.join(&service).join("latest/ram")) {
                Ok(bytes) => {
                    self.check(&service, &bytes, "mount");
                    true
                }
                Err(error) => {
                    // A rebase replaced the link's target while the link was being followed.
                    assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
                    false
                }
            }
        });
    }
}

#[test]
fn concurrent_commands_with_random_kills_lose_and_corrupt_nothing() {
    let bench = Bench::new();
    let names = ["s0", "s1", "s2"];
    let mut pushed: BTreeMap<String, Pushed> = BTreeMap::new();
    for name in names {
        let ram = bench.write("first", &noise(99, RAM_BYTES));
        bench.push(name, &[("ram", &ram)]);
        let attempts = vec![(u64::MAX, hash(&fs::read(&ram).unwrap()))];
        pushed.insert(name.to_owned(), Pushed { attempts, acknowledged: BTreeMap::new(), count: 1 });
    }
    let mounted = Mounted::start(&bench, &[]);
    let until = Instant::now() + duration();
    let work = Work { bench, until, pushed: Mutex::new(pushed), kills: AtomicU64::new(0) };
    std::thread::scope(|scope| {
        // Two threads push the last service.
        for (thread, service) in ["s0", "s1", "s2", "s2"].into_iter().enumerate() {
            let work = &work;
            scope.spawn(move || work.push(service, thread as u64));
        }
        scope.spawn(|| work.gather(4));
        scope.spawn(|| work.maintain(5));
        scope.spawn(|| work.verify(6));
        scope.spawn(|| work.cat(7));
        if let Some(mounted) = &mounted {
            scope.spawn(|| work.read_mounted(mounted, 8));
        }
    });
    drop(mounted);
    let Work { bench, pushed, kills, .. } = work;
    assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
    for (service, pushed) in pushed.into_inner() {
        let found = fs::read(bench.gather(&format!("{service}@latest"), "found").join("ram")).unwrap();
        let number = pushed.attempts.iter().rposition(|(_, attempts)| *attempts == hash(&found));
        let number = number.unwrap_or_else(|| panic!("{service}: wrong bytes"));
        // Another thread's concurrent push may have committed in either order.
        let acknowledged = pushed.acknowledged.get(&pushed.attempts[number].0).copied().unwrap_or(0);
        assert!(
            number + 1 >= acknowledged,
            "{service}: number {number} is the newest, {acknowledged} was stored"
        );
        let log = bench.json(&["log", &service]);
        let seq = log.as_array().unwrap().last().unwrap()["seq"].as_u64().unwrap();
        assert!(
            seq >= pushed.count,
            "{service}: {} are stored, and the newest is number {seq}",
            pushed.count
        );
    }
    assert!(kills.into_inner() > 0, "nothing was killed");
    for directory in ["tmp", "processes"] {
        assert_eq!(fs::read_dir(bench.store().join(directory)).unwrap().count(), 0, "{directory}");
    }
    let gone = bench.json(&["gc", "--dry-run"]);
    assert_eq!(gone["unlisted"]["packs"], 0, "unlisted packs remain");
}

/// `cat` blocks midway because its output is not read.
#[test]
fn a_blocked_command_delays_no_other() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(1, 6 << 20));
    bench.push("s", &[("ram", &ram)]);
    let before = fs::read(&ram).unwrap();
    let mut cat = snapctl();
    cat.arg("--store").arg(bench.store()).args(["cat", "s@latest", "ram"]);
    let mut cat = cat.stdout(Stdio::piped()).spawn().unwrap();
    let mut first = [0; 1_000];
    cat.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
    for round in 2..5_u64 {
        fs::write(&ram, noise(round, 6 << 20)).unwrap();
        bench.push("s", &[("ram", &ram)]);
        bench.json(&["rebase", "s"]);
    }
    bench.json(&["gc"]);
    assert_eq!(bench.json(&["log", "s"]).as_array().unwrap().len(), 1);
    assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
    assert!(cat.try_wait().unwrap().is_none(), "cat must still be blocked");
    let mut read = first.to_vec();
    cat.stdout.take().unwrap().read_to_end(&mut read).unwrap();
    assert!(cat.wait().unwrap().success() && read == before);
    // The packs that `cat` had pinned were removed when it exited.
    assert_eq!(bench.json(&["gc", "--dry-run"])["unlisted"]["packs"], 0);
}

#[test]
fn a_process_stopped_during_a_commit_is_identified() {
    let bench = Bench::new();
    bench.push("s", &[("ram", &bench.write("ram", b"hello"))]);
    let store = fs::File::open(bench.store()).unwrap();
    flock(&store, FlockOperation::LockExclusive).unwrap();
    let output = bench.run(&["log", "s"]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(11), "{stderr}");
    let own = std::process::id();
    assert!(
        stderr.contains(&format!("process {own}")) && stderr.contains(&format!("kill -CONT {own}")),
        "{stderr}"
    );
    drop(store);
    bench.json(&["log", "s"]);
}

#[test]
fn the_store_of_a_running_node_is_readable() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(3, 1 << 20));
    let region = format!("ram={}", ram.display());
    let cluster = Cluster::start(1, &[]);
    let push = || cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
    push();
    for _ in 0..2 {
        let mut cat = snapctl();
        cat.args(["cat", "files@latest", "ram", "--config"]).arg(cluster.config(0));
        let output = cat.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(output.stdout == fs::read(&ram).unwrap());
        patch(&ram, 70_000, b"changed");
        push();
    }
    let verified = cluster.at(0, &["verify"]).unwrap();
    assert_eq!(verified["bad"].as_array().unwrap().len(), 0);
}
