//! A guest with a disk: server kills, unavailable blocks, and consistency between memory and disk in a snapshot.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sustain_testkit::host::{Need, lacks};
use sustain_vmdriver::disk::{BlockSource, ChunkContent, DiskOptions, Unavailable};
use sustain_vmdriver::{
    Accel, DiskSpec, MachineSpec, QemuDriver, RestoreMode, SnapshotScope, Vm, VmDriver, VmState,
};

use crate::agent;
use crate::support::{ANSWER_TIMEOUT, Regions, ask, get, spec, wait_for_agent, wait_for_boot};

/// Rounds of snapshot and restore, unless `SUSTAIN_INSTANT_ROUNDS` overrides it.
const ROUNDS: usize = 2;
const DISK_BYTES: u64 = 64 << 20;
/// The marker that precedes the guest's counter in memory, where each byte is XORed with 0x55.
const MARKER: &[u8; 16] = b"sustain instant ";

pub(crate) fn driver() -> QemuDriver {
    let server = vec![env!("CARGO_BIN_EXE_sustain-disk-server").into()];
    QemuDriver::new().with_disks(DiskOptions { server, syncs: false })
}

fn run(program: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}: run `make setup`"));
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

/// A guest with an empty ext4 disk.
pub(crate) fn spec_with_disk(service: &str, dir: &Path) -> MachineSpec {
    let image = dir.join("image");
    File::create(&image).unwrap().set_len(DISK_BYTES).unwrap();
    let (code, text) = run("/usr/sbin/mke2fs", &["-q", "-t", "ext4", image.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{text}");
    let mut spec = spec(service);
    spec.disk = Some(DiskSpec { image });
    spec
}

/// The guest's report on its counter.
#[derive(Debug, Clone, serde::Deserialize)]
pub(crate) struct Instants {
    pub(crate) memory: u64,
    pub(crate) disk: Option<u64>,
    mismatches: u64,
    pub(crate) errors: u64,
}

pub(crate) fn instants(vm: &dyn Vm, query: &str) -> Option<Instants> {
    instants_within(vm, query, ANSWER_TIMEOUT)
}

fn instants_within(vm: &dyn Vm, query: &str, timeout: Duration) -> Option<Instants> {
    let path = format!("/instant{query}");
    serde_json::from_str(&get(vm.forwards()[0].host, &path, timeout)?).ok()
}

/// Waits until the guest's counter has advanced by `more`. Polling the state resumes a VM that a disk error paused.
pub(crate) fn wait_for_writes(vm: &mut dyn Vm, more: u64) -> Instants {
    let started = Instant::now();
    let attempt = Duration::from_secs(5);
    let first = loop {
        vm.state();
        if let Some(first) = instants_within(vm, "", attempt) {
            break first;
        }
        assert!(started.elapsed() < 2 * ANSWER_TIMEOUT, "no answer; the VM is {:?}", vm.state());
    };
    loop {
        vm.state();
        if let Some(now) = instants_within(vm, "", attempt).filter(|now| now.memory >= first.memory + more) {
            assert_eq!((now.errors, now.mismatches), (0, 0), "{now:?}");
            return now;
        }
        assert!(started.elapsed() < 2 * ANSWER_TIMEOUT, "no writes; the VM is {:?}", vm.state());
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The counter in the snapshot's memory.
pub(crate) fn number_in_memory(ram: &[u8]) -> u64 {
    let marker = MARKER.map(|byte| byte ^ 0x55);
    // The marker is word-aligned.
    let found =
        ram.as_chunks::<8>().0.iter().enumerate().filter(|(_, word)| **word == marker[..8]).filter_map(
            |(at, _)| {
                let rest = ram.get(at * 8 + 8..at * 8 + 24)?;
                (rest[..8] == marker[8..]).then(|| u64::from_le_bytes(rest[8..].try_into().unwrap()))
            },
        );
    found.max().expect("the counter is in guest memory")
}

/// The counter on the snapshot's disk. The file system must need no repair beyond a journal replay.
pub(crate) fn number_on_disk(disk: &[u8], dir: &Path) -> u64 {
    let path = dir.join("restored");
    std::fs::write(&path, disk).unwrap();
    let path = path.to_str().unwrap();
    let (code, text) = run("/usr/sbin/e2fsck", &["-E", "journal_only", "-y", path]);
    assert!(matches!(code, Some(0 | 1)), "{code:?}: {text}");
    let (code, text) = run("/usr/sbin/e2fsck", &["-f", "-n", path]);
    assert_eq!(code, Some(0), "the file system is corrupt: {text}");
    let dump = dir.join("dump");
    let request = format!("dump /instant {}", dump.display());
    let (_, text) = run("/usr/sbin/debugfs", &["-R", &request, path]);
    let bytes = std::fs::read(&dump).unwrap_or_else(|error| panic!("{error}: {text}"));
    u64::from_le_bytes(bytes[..8].try_into().unwrap())
}

/// A snapshot's disk as a block source.
pub(crate) struct Blocks {
    bytes: Vec<u8>,
    fails: AtomicBool,
    /// Reads block while this is set.
    blocks: AtomicBool,
}

impl BlockSource for Blocks {
    fn bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        // QEMU reads the first chunk at startup.
        while chunk > 0 && self.blocks.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        if self.fails.load(Ordering::SeqCst) {
            return Err(Unavailable::new("injected failure"));
        }
        let start = chunk as usize * 65_536;
        buffer.copy_from_slice(&self.bytes[start..start + buffer.len()]);
        Ok(ChunkContent::Data)
    }
}

pub(crate) fn restore(
    spec: &MachineSpec,
    regions: &Regions,
    blocks: &Arc<Blocks>,
    run_dir: &Path,
) -> Box<dyn Vm> {
    let mut prepared = driver().prepare(spec, run_dir, RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    prepared.set_disk(Arc::clone(blocks) as Arc<_>);
    prepared.resume().unwrap()
}

pub(crate) fn blocks(regions: &Regions) -> Arc<Blocks> {
    blocks_of(&regions.0["disk0"])
}

pub(crate) fn blocks_of(bytes: &[u8]) -> Arc<Blocks> {
    Arc::new(Blocks { bytes: bytes.to_vec(), fails: AtomicBool::new(false), blocks: AtomicBool::new(false) })
}

#[test]
fn a_snapshot_captures_memory_and_disk_at_one_instant() {
    let rounds = std::env::var("SUSTAIN_INSTANT_ROUNDS").ok().and_then(|text| text.parse().ok());
    let rounds = rounds.unwrap_or(ROUNDS);
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("instant", dir.path());
    let mut vm = driver().start(&spec, &dir.path().join("vm")).unwrap();
    let boot = wait_for_boot(&mut *vm);
    let before = instants(&*vm, "?run=1").unwrap();
    assert_eq!((before.memory, before.errors), (0, 0));
    let mut regions = Regions::default();
    let (mut ahead, mut phase) = (0, 1);
    for round in 0..rounds {
        wait_for_writes(&mut *vm, 20);
        // Vary the phase of the write cycle, which the last response has synchronized with.
        phase = phase * 7 % 31;
        std::thread::sleep(Duration::from_millis(phase));
        // Later snapshots are incremental, and accumulate in `regions`.
        let scope = if round == 0 { SnapshotScope::Whole } else { SnapshotScope::Changes };
        let timings = vm.snapshot(scope, &mut regions).unwrap();
        vm.committed();
        let memory = number_in_memory(&regions.0["ram"]);
        let disk = number_on_disk(&regions.0["disk0"], dir.path());
        println!("round {round}: memory {memory}, disk {disk}, {timings:.1?}");
        assert!(memory == disk || memory == disk + 1, "memory {memory}, disk {disk}");
        ahead += u64::from(memory > disk);

        // The old VM runs a little longer. Its later writes must not appear after the restore.
        wait_for_writes(&mut *vm, 5);
        vm.stop().unwrap();
        // The restoring node does not need the original image.
        let _ = std::fs::remove_file(dir.path().join("image"));
        vm = restore(&spec, &regions, &blocks(&regions), &dir.path().join("vm"));
        let now = wait_for_writes(&mut *vm, 5);
        assert!(now.memory > memory && now.disk == Some(now.memory), "{now:?} after {memory}");
        assert_eq!(ask(&mut *vm, "/peek").boot_id, boot.boot_id);
    }
    println!("{rounds} rounds, {ahead} with a write in flight");
}

#[test]
#[ignore = "make test-vm runs it"]
fn killing_the_disk_server_is_invisible_to_the_guest() {
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("killed", dir.path());
    let mut vm = driver().start(&spec, &dir.path().join("vm")).unwrap();
    wait_for_boot(&mut *vm);
    instants(&*vm, "?run=1").unwrap();
    wait_for_writes(&mut *vm, 20);
    for _ in 0..5 {
        let pid = server_of(&dir.path().join("vm/disk"));
        let killed = Command::new("kill").args(["-KILL", &pid.to_string()]).status().unwrap();
        assert!(killed.success());
        let started = Instant::now();
        wait_for_writes(&mut *vm, 20);
        println!("20 writes {} ms after the kill", started.elapsed().as_millis());
    }
    // The disk contains what the guest wrote.
    instants(&*vm, "?run=0").unwrap();
    let last = instants(&*vm, "").unwrap();
    assert_eq!((last.disk, last.errors, last.mismatches), (Some(last.memory), 0, 0));
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    assert_eq!(number_on_disk(&regions.0["disk0"], dir.path()), last.memory);
}

/// The process id of the disk server for this directory.
fn server_of(dir: &Path) -> u32 {
    let is_server = |pid: &u32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).into_owned();
        line.contains("sustain-disk-server\0") && line.contains(dir.to_str().unwrap())
    };
    let processes = std::fs::read_dir("/proc").unwrap();
    let mut pids = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(is_server).expect("the disk has a server")
}

#[test]
#[ignore = "long; make test-vm runs it"]
fn unavailable_blocks_pause_the_guest_without_an_io_error() {
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("reach", dir.path());
    let mut vm = driver().start(&spec, &dir.path().join("first")).unwrap();
    wait_for_boot(&mut *vm);
    instants(&*vm, "?run=1").unwrap();
    wait_for_writes(&mut *vm, 5);
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();

    let blocks = blocks(&regions);
    blocks.fails.store(true, Ordering::SeqCst);
    let started = Instant::now();
    let mut vm = restore(&spec, &regions, &blocks, &dir.path().join("second"));
    println!("resumed after {} ms without a block of its disk", started.elapsed().as_millis());
    let mut seen = 0;
    while seen < 3 {
        if vm.state() == VmState::Stalled {
            seen += 1;
            let error = vm.snapshot(SnapshotScope::Changes, &mut Regions::default()).unwrap_err();
            assert_eq!(error.kind(), sustain_vmdriver::ErrorKind::Busy, "{error}");
            // Long enough for a retry in between.
            let since = Instant::now();
            while since.elapsed() < Duration::from_secs(1) {
                vm.state();
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        assert!(started.elapsed() < Duration::from_secs(60), "the VM is {:?}", vm.state());
        std::thread::sleep(Duration::from_millis(20));
    }
    blocks.fails.store(false, Ordering::SeqCst);
    // This also checks for I/O errors and wrong values.
    wait_for_writes(&mut *vm, 20);
    assert_eq!(vm.state(), VmState::Running);
    let console = std::fs::read_to_string(dir.path().join("second/console.log")).unwrap();
    assert!(!console.contains("I/O error") && !console.contains("EXT4-fs error"), "{console}");
}

/// Regression: QEMU completes a pause only after pending disk requests, so each snapshot paused the guest for as long
/// as its blocks were unavailable.
#[test]
#[ignore = "long; make test-vm runs it"]
fn no_snapshot_pauses_a_guest_that_waits_for_unavailable_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("waits", dir.path());
    let mut vm = driver().start(&spec, &dir.path().join("first")).unwrap();
    wait_for_boot(&mut *vm);
    instants(&*vm, "?run=1").unwrap();
    wait_for_writes(&mut *vm, 5);
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();

    let blocks = blocks(&regions);
    blocks.blocks.store(true, Ordering::SeqCst);
    let mut vm = restore(&spec, &regions, &blocks, &dir.path().join("second"));
    let (started, mut skipped, mut pauses) = (Instant::now(), 0, Vec::new());
    while skipped < 10 {
        match vm.snapshot(SnapshotScope::Changes, &mut regions) {
            Ok(timings) => pauses.push(timings.pause_ms),
            Err(error) => {
                assert_eq!(error.kind(), sustain_vmdriver::ErrorKind::Busy, "{error}");
                skipped += u32::from(error.to_string().contains("unavailable disk blocks"));
            }
        }
        vm.state();
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "skipped snapshots: {skipped}, pauses: {pauses:?}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    println!("skipped snapshots: {skipped}, pauses: {pauses:.1?}");
    // The disk's read timeout is 2 s.
    assert!(pauses.iter().all(|pause| *pause < 1_000.0), "{pauses:?}");
    blocks.blocks.store(false, Ordering::SeqCst);
    wait_for_writes(&mut *vm, 20);
    vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();
}

/// A resizable tmpfs.
struct Tmpfs(std::path::PathBuf);

impl Tmpfs {
    fn mount(path: std::path::PathBuf, size: &str) -> Result<Self, String> {
        std::fs::create_dir(&path).unwrap();
        let options = format!("size={size}");
        match run("mount", &["-t", "tmpfs", "-o", &options, "sustain-test", path.to_str().unwrap()]) {
            (Some(0), _) => Ok(Self(path)),
            (_, text) => Err(text),
        }
    }

    fn grow(&self, size: &str) {
        let options = format!("remount,size={size}");
        let (code, text) = run("mount", &["-o", &options, self.0.to_str().unwrap()]);
        assert_eq!(code, Some(0), "{text}");
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        run("umount", &[self.0.to_str().unwrap()]);
    }
}

/// A source behind a slow link, which supplies only the chunks that the guest waits for.
struct Slow(Arc<Blocks>);

impl BlockSource for Slow {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        std::thread::sleep(Duration::from_millis(130));
        self.0.read_chunk(chunk, buffer)
    }

    fn prefetch_chunk(&self, _: u64, _: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        Ok(None)
    }
}

/// Regression: every pause failed a read in flight, so the guest was not saved until it stopped reading.
#[test]
#[ignore = "long; make test-vm runs it"]
fn a_guest_that_keeps_reading_from_a_slow_source_is_saved() {
    const PAYLOAD_MIB: u64 = 48;
    let dir = tempfile::tempdir().unwrap();
    let (spec, files) = (spec_with_disk("slow", dir.path()), dir.path().join("files"));
    std::fs::create_dir(&files).unwrap();
    std::fs::write(files.join("payload"), vec![1; (PAYLOAD_MIB << 20) as usize]).unwrap();
    let image = spec.disk.as_ref().unwrap().image.to_str().unwrap();
    let (code, text) =
        run("/usr/sbin/mke2fs", &["-q", "-F", "-t", "ext4", "-d", files.to_str().unwrap(), image]);
    assert_eq!(code, Some(0), "{text}");
    let mut vm = driver().start(&spec, &dir.path().join("first")).unwrap();
    wait_for_boot(&mut *vm);
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();

    let mut prepared = driver().prepare(&spec, &dir.path().join("second"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    prepared.set_disk(Arc::new(Slow(blocks(&regions))));
    let mut vm = prepared.resume().unwrap();
    let (address, next, done) = (vm.forwards()[0].host, AtomicU64::new(0), AtomicBool::new(false));
    let read = || {
        while !done.load(Ordering::SeqCst) && next.load(Ordering::SeqCst) < PAYLOAD_MIB {
            get(
                address,
                &format!("/sum?mib={}", next.fetch_add(1, Ordering::SeqCst)),
                Duration::from_secs(20),
            );
        }
    };
    let saved = std::thread::scope(|scope| {
        // With two readers, one is always waiting.
        let readers = [scope.spawn(read), scope.spawn(read)];
        let mut saved = 0;
        while saved < 3 && !readers.iter().any(|reader| reader.is_finished()) {
            vm.state();
            let is_reading = next.load(Ordering::SeqCst) > 2;
            saved += u32::from(is_reading && vm.snapshot(SnapshotScope::Changes, &mut regions).is_ok());
            std::thread::sleep(Duration::from_millis(500));
        }
        done.store(true, Ordering::SeqCst);
        saved
    });
    assert_eq!(saved, 3);
}

#[test]
#[ignore = "long; make test-vm runs it"]
fn a_full_file_system_pauses_the_guest_until_there_is_space() {
    if lacks(Need::Mounts) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("full", dir.path());
    let tmpfs = Tmpfs::mount(dir.path().join("small"), "24m").unwrap();
    let mut vm = driver().start(&spec, &tmpfs.0.join("vm")).unwrap();
    wait_for_boot(&mut *vm);
    let agent = wait_for_agent(&mut *vm);
    let writing = std::thread::spawn(move || {
        agent::run(&*agent, "yes sustain | head -c 40000000 > /data/big && sync && md5sum /data/big").unwrap()
    });
    let started = Instant::now();
    while vm.state() != VmState::Stalled {
        assert!(started.elapsed() < Duration::from_secs(60), "the VM is {:?}", vm.state());
        assert!(!writing.is_finished(), "40 MB were written to a 24 MiB file system");
        std::thread::sleep(Duration::from_millis(5));
    }
    println!("stalled after {} ms", started.elapsed().as_millis());
    tmpfs.grow("128m");
    let started = Instant::now();
    while !writing.is_finished() {
        vm.state();
        assert!(started.elapsed() < Duration::from_secs(60), "the VM is {:?}", vm.state());
        std::thread::sleep(Duration::from_millis(20));
    }
    let (exit, text) = writing.join().unwrap();
    assert_eq!(exit.code, Some(0), "{text}");
    let (_, expected) = run("sh", &["-c", "yes sustain | head -c 40000000 | md5sum"]);
    assert_eq!(text.split_whitespace().next(), expected.split_whitespace().next());
    let console = std::fs::read_to_string(tmpfs.0.join("vm/console.log")).unwrap();
    assert!(!console.contains("I/O error") && !console.contains("EXT4-fs error"), "{console}");
    vm.stop().unwrap();
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_vm_with_a_disk_cannot_be_restored_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { accel: Accel::Tcg, ..spec_with_disk("missing", dir.path()) };
    let prepared = driver().prepare(&spec, dir.path(), RestoreMode::AsSaved).unwrap();
    let regions =
        Regions([("ram".to_owned(), vec![0; 128 << 20]), ("disk0".to_owned(), vec![1; 512])].into());
    regions.restore(prepared.target()).unwrap();
    let error = prepared.resume().err().unwrap();
    assert!(error.to_string().contains("disk0"), "{error}");
    let image = File::open(&spec.disk.unwrap().image).unwrap();
    assert!(image.read_at(&mut [0; 1], 0).is_ok(), "the image is intact");
}
