//! Pushing from and gathering to block devices, and other writes that leave no modification time.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use sustain_testkit::host::{Need, lacks, tool};

use crate::cluster::Cluster;
use crate::support::{Bench, flip, noise, pack_of, patch};

const MIB: usize = 1 << 20;

/// A loop device, linked from `volumes/disk` as LVM links its volumes.
struct Volume {
    link: PathBuf,
    backing: PathBuf,
    /// The kernel detaches the device when this is closed, even if the test is killed.
    _held: File,
}

impl Volume {
    fn new(bench: &Bench, contents: &[u8]) -> Option<Self> {
        if lacks(Need::LoopDevices) {
            return None;
        }
        let (backing, link) = (bench.write("backing", contents), bench.path("volumes/disk"));
        let attached = tool("losetup").args(["-f", "--show"]).arg(&backing).output().unwrap();
        assert!(attached.status.success(), "{attached:?}");
        let device = std::str::from_utf8(&attached.stdout).unwrap().trim();
        let held = File::open(device).unwrap();
        assert!(tool("losetup").args(["-d", device]).status().unwrap().success());
        fs::create_dir(bench.path("volumes")).unwrap();
        symlink(device, &link).unwrap();
        Some(Self { link, backing, _held: held })
    }

    /// Reads below the device, so only what was synced counts.
    fn assert_holds(&self, expected: &[u8]) {
        assert!(self.link.metadata().unwrap().file_type().is_block_device(), "the link was replaced");
        assert!(fs::read(&self.backing).unwrap() == expected, "the device has other contents");
    }
}

fn gather(bench: &Bench, snapshot: &str, options: &[&str]) -> Output {
    bench.run(&[&["gather", snapshot, "--to", bench.path("volumes").to_str().unwrap()], options].concat())
}

fn assert_fails(output: &Output, code: i32, reason: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(reason), "{output:?}");
}

#[test]
fn gather_overwrites_a_device_including_zeros_and_keeps_what_lies_beyond_the_region() {
    let (bench, mut expected) = (Bench::new(), noise(1, 13 * MIB));
    let Some(volume) = Volume::new(&bench, &expected) else { return };
    // The last gap does not end on a sector boundary.
    let disk = [vec![0; MIB], noise(2, MIB), vec![0; 9 * MIB], noise(3, 70_000), vec![0; 200_001]].concat();
    bench.push("s", &[("cpu", &bench.write("cpu", b"registers")), ("disk", &bench.write("disk", &disk))]);
    let directory = bench.gather("s@latest", "volumes");
    expected[..disk.len()].copy_from_slice(&disk);
    volume.assert_holds(&expected);
    assert_eq!(fs::read(directory.join("cpu")).unwrap(), b"registers");
}

#[test]
fn a_node_pushes_a_device_and_gathers_onto_it() {
    let (bench, contents) = (Bench::new(), noise(1, MIB));
    let Some(volume) = Volume::new(&bench, &contents) else { return };
    let cluster = Cluster::start(1, &[]);
    cluster.wait("the node", || cluster.status(0));
    cluster.at(0, &["push", "s", "--region", &format!("disk={}", volume.link.display())]).unwrap();
    patch(&volume.backing, 5, b"overwritten");
    cluster
        .at(0, &["gather", "s@latest", "--force", "--to", bench.path("volumes").to_str().unwrap()])
        .unwrap();
    volume.assert_holds(&contents);
}

#[test]
fn a_refused_gather_leaves_the_device_untouched() {
    let (bench, before) = (Bench::new(), noise(1, 8 * MIB));
    let Some(volume) = Volume::new(&bench, &before) else { return };
    let pushed = bench.push("s", &[("disk", &bench.write("disk", &noise(2, 8 * MIB)))]);
    bench.push("large", &[("disk", &bench.write("disk", &vec![0; 8 * MIB + 1]))]);
    assert_fails(&gather(&bench, "large@latest", &["--force"]), 1, "too small");
    assert_fails(&gather(&bench, "s@latest", &[]), 2, "is a block device");
    // The claim that a mounted file system holds.
    let claim = rustix::fs::open(&volume.link, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()).unwrap();
    assert_fails(&gather(&bench, "s@latest", &["--force"]), 1, "in use");
    drop(claim);
    flip(&pack_of(&bench, &pushed));
    assert_fails(&gather(&bench, "s@latest", &["--force"]), 13, "damaged");
    volume.assert_holds(&before);
    assert!(fs::read(&volume.link).unwrap() == before);
}

#[test]
fn gather_does_not_replace_links_to_special_files_or_to_absent_devices() {
    let bench = Bench::new();
    bench.push("s", &[("disk", &bench.write("disk", b"data"))]);
    fs::create_dir(bench.path("volumes")).unwrap();
    let (pipe, link) = (bench.path("pipe"), bench.path("volumes/disk"));
    assert!(tool("mkfifo").arg(&pipe).status().unwrap().success());
    for (target, reason) in
        [(pipe, "neither a regular file"), ("/dev/sustain-test/absent".into(), "unavailable")]
    {
        symlink(&target, &link).unwrap();
        assert_fails(&gather(&bench, "s@latest", &["--force"]), 1, reason);
        assert_eq!(link.read_link().unwrap(), target);
        fs::remove_file(&link).unwrap();
    }
}

/// Writes a counter to both ends of 8 MiB, and pushes until a push is refused. One may succeed while the writer waits
/// for a processor, but only with a state that existed.
fn assert_never_torn(bench: &Bench, path: &Path, mut write: impl FnMut(u64, u64)) {
    const END: usize = 8 * MIB - 8;
    let mut count = |counter| [0, END as u64].map(|offset| write(offset, counter));
    count(0);
    let push_until_refused = || {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let pushed = bench.run(&["push", "s", "--region", &format!("disk={}", path.display())]);
            if !pushed.status.success() {
                return assert_fails(&pushed, 1, "changed while it was read; nothing was stored");
            }
            let stored = fs::read(bench.gather("s@latest", "out").join("disk")).unwrap();
            let [first, last] = [0, END].map(|at| u64::from_le_bytes(stored[at..at + 8].try_into().unwrap()));
            assert!(first == last || first == last + 1, "torn: {first} at the start, {last} at the end");
            assert!(Instant::now() < deadline, "no push overlapped a write");
        }
    };
    std::thread::scope(|scope| {
        let pusher = scope.spawn(push_until_refused);
        for counter in (1..).take_while(|_| !pusher.is_finished()) {
            count(counter);
            std::thread::sleep(Duration::from_micros(200));
        }
    });
    bench.push("s", &[("disk", path)]);
}

#[test]
fn a_device_that_is_written_during_a_push_is_refused() {
    let bench = Bench::new();
    let Some(volume) = Volume::new(&bench, &noise(1, 8 * MIB)) else { return };
    // Writes to the backing file bypass the device's page cache, as those of a mounted file system do.
    for written in [&volume.link, &volume.backing] {
        let file = File::options().write(true).open(written).unwrap();
        let write = |offset, counter: u64| file.write_all_at(&counter.to_le_bytes(), offset).unwrap();
        assert_never_torn(&bench, &volume.link, write);
    }
}

#[test]
fn a_file_that_is_written_through_a_mapping_during_a_push_is_refused() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(1, 8 * MIB));
    // A paused machine whose memory is written through QEMU's test protocol. It dies with this thread.
    let mut qemu = Command::new("setpriv");
    qemu.args([
        "--pdeathsig=KILL",
        "qemu-system-x86_64",
        "-nodefaults",
        "-display",
        "none",
        "-S",
        "-m",
        "8M",
    ]);
    qemu.args(["-machine", "pc,memory-backend=ram", "-qtest", "stdio", "-qtest-log", "none", "-object"]);
    qemu.arg(format!("memory-backend-file,id=ram,size=8M,share=on,mem-path={}", ram.display()));
    let mut qemu = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut replies = BufReader::new(qemu.stdout.take().unwrap()).lines();
    assert_never_torn(&bench, &ram, |offset, counter| {
        writeln!(qemu.stdin.as_ref().unwrap(), "writeq {offset} {counter}").unwrap();
        assert_eq!(replies.next().unwrap().unwrap(), "OK");
    });
    qemu.kill().unwrap();
    qemu.wait().unwrap();
}

#[test]
fn a_push_reads_the_device_and_not_its_stale_page_cache() {
    let bench = Bench::new();
    let Some(volume) = Volume::new(&bench, &noise(1, 5 * MIB + 512)) else { return };
    bench.push("s", &[("disk", &volume.link)]);
    let offsets = [7, 200_000, 5 * MIB as u64 + 100];
    offsets.iter().for_each(|offset| patch(&volume.backing, *offset, b"new"));
    let list = bench.write("list", offsets.map(|offset| format!("{offset} 3\n")).concat().as_bytes());
    let [region, list] = [&volume.link, &list].map(|path| format!("disk={}", path.display()));
    bench.json(&["push", "s", "--region", &region, "--changed", &list]);
    volume.assert_holds(&fs::read(bench.gather("s@latest", "out").join("disk")).unwrap());
}
