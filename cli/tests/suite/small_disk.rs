//! Full and read-only disks. Each is a real file system of a few MiB in a private mount namespace, which disappears
//! with the process that holds it.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use sustain_testkit::host::{Need, lacks};

use crate::support::{Bench, noise, patch, set_environment};

/// A small, private file system.
struct SmallDisk {
    holder: Child,
    directory: PathBuf,
}

impl SmallDisk {
    /// Returns `None` if the test must be skipped.
    fn mount(directory: &Path, size: &str) -> Option<Self> {
        if lacks(Need::Mounts) {
            return None;
        }
        fs::create_dir_all(directory).unwrap();
        let script =
            format!("mount -t tmpfs -o size={size} small \"$1\" && echo ready && exec cat > /dev/null");
        let mut holder = Command::new("unshare");
        holder.args(["-m", "sh", "-c", &script, "sh"]).arg(directory);
        holder.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = holder.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let disk = Self { holder, directory: directory.to_owned() };
        assert_eq!(line, "ready\n");
        Some(disk)
    }

    /// A command that runs in the mount namespace.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-m", "-t", &self.holder.id().to_string(), program]);
        set_environment(&mut command);
        command
    }

    fn sh(&self, script: &str) {
        let status = self.command("sh").args(["-c", script, "sh"]).arg(&self.directory).status().unwrap();
        assert!(status.success(), "{script}");
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let mut command = self.command(env!("CARGO_BIN_EXE_snapctl"));
        command.arg("--store").arg(self.directory.join("store")).arg("--json").args(arguments);
        command.output().unwrap()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a command that must fail with exit code 1. Returns its standard error.
    fn fails(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
        assert!(stderr.contains("\nhint: "), "{arguments:?}: {stderr}");
        stderr
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The namespace and its mount disappear with the process.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

#[test]
fn a_full_disk_is_reported_and_pushes_work_once_space_is_freed() {
    let bench = Bench::new();
    let Some(disk) = SmallDisk::mount(&bench.path("small"), "12m") else { return };
    let ram = bench.write("ram", &noise(1, 3 << 20));
    let region = format!("ram={}", ram.display());
    let push = ["push", "s", "--region", &region];
    disk.json(&push);
    let before = fs::read(&ram).unwrap();
    // Leave space for a third of the next push.
    let free = "$(df --output=avail -k \"$1\" | tail -n 1)";
    disk.sh(&format!("dd if=/dev/zero of=\"$1\"/filler bs=1k count=$(({free} - 1024)) 2> /dev/null"));
    patch(&ram, 0, &noise(2, 3 << 20));
    let stderr = disk.fails(&push);
    assert!(stderr.contains("No space left") && stderr.contains("free some space"), "{stderr}");
    let out = bench.path("out");
    let gather = ["gather", "s@latest", "--force", "--to", out.to_str().unwrap()];
    disk.json(&gather);
    assert!(fs::read(out.join("ram")).unwrap() == before, "the failed push must leave the store unchanged");
    // A gather that runs out of space leaves no files either.
    let small = disk.directory.join("out");
    disk.fails(&["gather", "s@latest", "--to", small.to_str().unwrap()]);
    disk.sh("test -z \"$(ls -A \"$1\"/out)\"");
    disk.sh("rm \"$1\"/filler");
    assert_eq!(disk.json(&push)["seq"], 2);
    disk.json(&gather);
    assert!(fs::read(out.join("ram")).unwrap() == fs::read(&ram).unwrap());
    assert_eq!(disk.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
}

/// Regression: no command could open the store, because there was no space to register a process.
#[test]
fn a_completely_full_disk_can_be_read_and_collected() {
    let bench = Bench::new();
    let Some(disk) = SmallDisk::mount(&bench.path("small"), "12m,nr_inodes=400") else { return };
    let ram = bench.write("ram", &noise(1, 2 << 20));
    let region = format!("ram={}", ram.display());
    let push = ["push", "s", "--region", &region];
    let mut states = Vec::new();
    for step in 0..4 {
        patch(&ram, 0, &noise(step + 2, 1 << 20));
        disk.json(&push);
        states.push(fs::read(&ram).unwrap());
    }
    disk.json(&["pin", "s@-2", "--name", "keep"]);
    // Use up all blocks and inodes.
    disk.sh("cat /dev/zero > \"$1\"/filler 2> /dev/null; n=0; while touch \"$1\"/$n 2> /dev/null; do n=$((n+1)); done");
    assert_eq!(disk.json(&["log", "s"]).as_array().unwrap().len(), 4);
    assert_eq!(disk.json(&["pins"]).as_array().unwrap().len(), 1);
    assert_eq!(disk.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
    let gathered = |selector: &str| {
        let out = bench.path(&format!("out-{selector}"));
        disk.json(&["gather", selector, "--force", "--to", out.to_str().unwrap()]);
        fs::read(out.join("ram")).unwrap()
    };
    assert!(gathered("s@latest") == states[3] && gathered("s@-3") == states[0]);
    patch(&ram, 0, &noise(9, 1 << 20));
    let stderr = disk.fails(&push);
    assert!(stderr.contains("No space left") && stderr.contains("free some space"), "{stderr}");
    disk.json(&["unpin", "keep"]);
    let collected = disk.json(&["gc", "s", "--keep-last", "1"]);
    assert_eq!(collected["services"][0]["goes"].as_array().unwrap().len(), 2, "{collected}");
    assert!(gathered("s@latest") == states[3]);
    assert_eq!(disk.json(&push)["seq"], 5);
    assert!(gathered("s@latest") == fs::read(&ram).unwrap());
    assert_eq!(disk.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
}

/// Regression: a store on a read-only file system could not even be listed.
#[test]
fn a_read_only_store_is_readable_and_explains_failed_writes() {
    let bench = Bench::new();
    let Some(disk) = SmallDisk::mount(&bench.path("small"), "12m") else { return };
    let ram = bench.write("ram", &noise(1, 2 << 20));
    let region = format!("ram={}", ram.display());
    let push = ["push", "s", "--region", &region];
    disk.json(&push);
    // Opening a writable store would remove this leftover of an interrupted push.
    disk.sh("echo half > \"$1\"/store/tmp/pack-0011223344556677 && mount -o remount,ro \"$1\"");
    assert_eq!(disk.json(&["log", "s"]).as_array().unwrap().len(), 1);
    assert_eq!(disk.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
    let out = bench.path("out");
    disk.json(&["gather", "s@latest", "--to", out.to_str().unwrap()]);
    assert!(fs::read(out.join("ram")).unwrap() == fs::read(&ram).unwrap());
    patch(&ram, 0, b"changed");
    let stderr = disk.fails(&push);
    assert!(
        stderr.contains("Read-only file system") && stderr.contains("mount the file system writable"),
        "{stderr}"
    );
    // Push a second snapshot, so that the rebase has something to drop.
    disk.sh("mount -o remount,rw \"$1\"");
    disk.json(&push);
    disk.sh("mount -o remount,ro \"$1\"");
    let stderr = disk.fails(&["rebase", "s"]);
    assert!(stderr.contains("Read-only file system"), "{stderr}");
    disk.sh("mount -o remount,rw \"$1\"");
    assert_eq!(disk.json(&push)["seq"], 3);
}
