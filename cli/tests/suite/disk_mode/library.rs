//! A photo library that fills most of each node's file system. The test writes to the disk of an idle guest, and knows
//! every byte of it.

#![expect(clippy::print_stdout, reason = "the rates and the space are the result of make test-library")]

mod file_systems;
mod household;
mod rot;
mod space;
mod years;

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sustain_proto::{VersionedManifest, needed_keys};

use super::client::Client;
use crate::archive::burn_down;
use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, TIMEOUT};
use crate::faults::disk::{Disk, FileSystem};
use crate::faults::processes::kill_disk_servers;
use crate::faults::testbed::move_to_disk;
use crate::layouts::in_namespaces;
use crate::recovery::recover_with;
use crate::support::{Bench, PROGRAM};
use crate::upgrade::released_snapctl;

/// Retains what the defaults do within one hour. With more, a test that runs into the next hour would keep a snapshot
/// with the data that it has deleted or overwritten.
const RETENTION: [&str; 2] = ["--keep-hourly=1", "--keep-daily=1"];

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4_096;

/// The guest must find no file system at the start of the disk.
const FIRST_BLOCK: u64 = 256;

/// The most blocks in a request, and in a file.
const REQUEST_BLOCKS: u64 = 256;
const FILE_BLOCKS_MAX: u64 = 1_536;

/// The disk server's answer to a request that QEMU would repeat.
const POSTPONED: u32 = Errno::NOSPC.raw_os_error() as u32;

/// The incompressible contents of a block that has been written this many times.
fn fill(block: u64, version: u8, bytes: &mut [u8]) {
    if version == 0 {
        bytes.fill(0);
    } else {
        blake3::Hasher::new().update(&block.to_le_bytes()).update(&[version]).finalize_xof().fill(bytes);
    }
}

/// The space of the files in a directory.
fn space(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let of = |entry: fs::DirEntry| Some(entry.metadata().ok()?.blocks() * 512 + space(&entry.path()));
    entries.filter_map(of).sum()
}

struct Library {
    counter: Counter,
    disks: Vec<Disk>,
    file_system_bytes: u64,
    /// How often each block has been written.
    versions: Vec<u8>,
    random: StdRng,
}

fn mount(cluster: &Cluster, node: u8, file_system: FileSystem, bytes: u64) -> Disk {
    let config = cluster.config(node.into());
    move_to_disk(&config, "store");
    move_to_disk(&config, "run");
    Disk::mount_sized(config.with_file_name("disk"), file_system, bytes)
}

/// Starts a node on which every flush waits for its commit, because a client on the host passes no output gate.
fn spawn(cluster: &mut Cluster, disk: &Disk, node: u8) {
    let mut command = disk.wrap(&cluster.command(node, &cluster.programs[0]));
    command.env("SUSTAIN_BENCH_FLUSH_AWAITS_COMMIT", "1");
    let log =
        File::options().create(true).append(true).open(cluster.config(node.into()).with_file_name("log"));
    cluster.try_spawn_with(node, command, log.unwrap()).unwrap();
}

impl Library {
    fn start(file_system_bytes: u64, data_bytes: u64) -> Self {
        let mut cluster = Cluster::planned(3, &[]);
        if let Some(program) = std::env::var_os("SUSTAIN_BENCH_SNAPCTL") {
            cluster.programs.fill(program.into());
        }
        Self::start_on(cluster, FileSystem::Ext4, file_system_bytes, data_bytes)
    }

    fn start_on(
        mut cluster: Cluster,
        file_system: FileSystem,
        file_system_bytes: u64,
        data_bytes: u64,
    ) -> Self {
        let disks: Vec<Disk> =
            (0..3).map(|node| mount(&cluster, node, file_system, file_system_bytes)).collect();
        (0..).zip(&disks).for_each(|(node, disk)| spawn(&mut cluster, disk, node));
        let size = format!("--disk-size={}M", data_bytes / MIB + 1);
        let options = [&["--durability", "disk", "--probe=http:/peek", &size][..], &RETENTION].concat();
        let counter = Counter::create(cluster, 4 * TIMEOUT, &options);
        counter.wait_until_safe();
        let versions = vec![0; (FIRST_BLOCK + data_bytes / BLOCK) as usize];
        Self { counter, disks, file_system_bytes, versions, random: StdRng::seed_from_u64(1) }
    }

    fn run_directory(&self, node: usize) -> PathBuf {
        let home = self.disks.get(node).map(Disk::outside_path);
        home.map_or_else(|| self.counter.config(node).with_file_name("run"), |home| home.join("run"))
    }

    fn connect(&self) -> Client {
        self.counter.until("the disk server", || {
            let primary = self.counter.find_primary(self.counter.live())?;
            Client::connect(&self.run_directory(primary).join(SERVICE).join("disk/nbd.sock")).ok()
        })
    }

    /// Files of random sizes that fill the disk.
    fn files(&mut self) -> Vec<Range<u64>> {
        let end = self.versions.len() as u64;
        let mut files = Vec::new();
        let mut next = FIRST_BLOCK;
        while next < end {
            files.push(next..end.min(next + self.random.random_range(1..=FILE_BLOCKS_MAX)));
            next = files[files.len() - 1].end;
        }
        files
    }

    /// Files at random places that overwrite a tenth of the disk, and single blocks in a hundredth of its chunks.
    fn overwrites(&mut self) -> Vec<Range<u64>> {
        let end = self.versions.len() as u64;
        let mut files = Vec::new();
        let mut overwritten = 0;
        while overwritten < end / 10 {
            let blocks = self.random.random_range(1..=FILE_BLOCKS_MAX);
            let first = self.random.random_range(FIRST_BLOCK..end - blocks);
            files.push(first..first + blocks);
            overwritten += blocks;
        }
        for _ in 0..end / 16 / 100 {
            let block = self.random.random_range(FIRST_BLOCK..end);
            files.push(block..block + 1);
        }
        files
    }

    /// Writes the next version of some blocks, and flushes.
    fn write(&mut self, client: &mut Client, blocks: Range<u64>) -> io::Result<()> {
        let succeeded =
            |code| if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code as i32)) };
        for first in blocks.clone().step_by(REQUEST_BLOCKS as usize) {
            let mut data = vec![0; ((blocks.end - first).min(REQUEST_BLOCKS) * BLOCK) as usize];
            for (block, bytes) in (first..).zip(data.chunks_mut(BLOCK as usize)) {
                fill(block, self.versions[block as usize] + 1, bytes);
            }
            let mut code = client.write(first * BLOCK, &data)?;
            while code == POSTPONED {
                std::thread::sleep(Duration::from_millis(20));
                code = client.write(first * BLOCK, &data)?;
            }
            succeeded(code)?;
        }
        succeeded(client.flush()?)?;
        self.versions[blocks.start as usize..blocks.end as usize]
            .iter_mut()
            .for_each(|version| *version += 1);
        Ok(())
    }

    /// Compares blocks with their flushed versions. Those in `interrupted` may also have the next one.
    fn compare(&self, blocks: Range<u64>, interrupted: &Range<u64>) {
        let mut client = self.connect();
        for first in blocks.clone().step_by(REQUEST_BLOCKS as usize) {
            let found =
                client.read(first * BLOCK, ((blocks.end - first).min(REQUEST_BLOCKS) * BLOCK) as usize);
            self.expect(first, &found.unwrap().unwrap(), interrupted);
        }
    }

    fn expect(&self, first: u64, found: &[u8], interrupted: &Range<u64>) {
        let mut expected = [0; BLOCK as usize];
        for (block, bytes) in (first..).zip(found.chunks(BLOCK as usize)) {
            let version = self.versions[block as usize];
            let is_right = (version..=version + u8::from(interrupted.contains(&block))).any(|version| {
                fill(block, version, &mut expected);
                bytes == expected
            });
            assert!(is_right, "block {block} differs\n{}", self.counter.logs());
        }
    }

    fn step(&mut self, what: &str, work: impl FnOnce(&mut Self)) {
        let began = Instant::now();
        work(self);
        let used = |node: usize| {
            let usage = rustix::fs::statvfs(self.disks.get(node)?.outside_path()).ok()?;
            Some((
                (usage.f_blocks - usage.f_bfree) * usage.f_frsize / MIB,
                space(&self.run_directory(node)) / MIB,
            ))
        };
        let used: Vec<_> = self.counter.live().into_iter().filter_map(used).collect();
        println!("{what}: {:.1?}; MiB in use on each node, and of that in run: {used:?}", began.elapsed());
    }

    fn compare_all(&mut self, what: &str) {
        self.step(what, |library| library.compare(0..library.versions.len() as u64, &(0..0)));
    }

    fn write_all(&mut self, choose: fn(&mut Self) -> Vec<Range<u64>>) {
        let primary = self.counter.primary();
        let mut client = self.connect();
        for file in choose(self) {
            self.write(&mut client, file).unwrap_or_else(|error| panic!("{error}\n{}", self.counter.logs()));
        }
        assert_eq!(self.counter.primary(), primary);
    }

    /// Runs `snapctl` at the primary, whose file system only its own processes see.
    fn try_run(&self, arguments: &[&str]) -> Result<Value, String> {
        let primary = self.counter.primary();
        let command = self.disks[primary].wrap(&Command::new(&self.counter.programs[0]));
        self.counter.try_at_with(command, primary, arguments).map_err(|error| error.to_string())
    }

    fn run(&self, arguments: &[&str]) -> Value {
        self.try_run(arguments).unwrap_or_else(|error| panic!("{error}\n{}", self.counter.logs()))
    }

    fn change_key(&mut self) {
        self.run(&["key", "change", SERVICE]);
        self.forget_old_key();
    }

    /// Whether the primary's store has a snapshot from the middle of a key change in steps.
    fn has_half_changed_key(&self) -> bool {
        let manifests = self.disks[self.counter.primary()].outside_path().join("store/manifests");
        let needs_two_keys = |entry: fs::DirEntry| {
            let (_, manifest) = VersionedManifest::decode(&fs::read(entry.path()).ok()?).ok()?;
            Some(needed_keys(&manifest).len() == 2)
        };
        fs::read_dir(manifests).unwrap().flatten().filter_map(needs_two_keys).any(|is_half| is_half)
    }

    fn forget_old_key(&self) {
        let deadline = Instant::now() + Duration::from_secs(120 + self.file_system_bytes / (10 * MIB));
        while !self.run(&["key", "forget", SERVICE])["forgotten"][0].is_string() {
            assert!(Instant::now() < deadline, "the old key is still in use\n{}", self.counter.logs());
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    fn fail_over(&mut self) -> usize {
        let killed = self.counter.kill_primary();
        self.counter.read("/peek");
        killed
    }

    /// Kills a daemon or a disk server at a random moment while it writes files, and returns how many it has written.
    fn write_until_kill(&mut self, files: &[Range<u64>], turn: usize, longest: Duration) -> usize {
        let primary = self.counter.primary();
        let victim = if turn % 3 == 1 { self.counter.standbys()[turn % 2] } else { primary };
        let daemon = Pid::from_child(self.counter.nodes[victim].as_ref().unwrap());
        let delay = longest.mul_f64(self.random.random());
        let mut client = self.connect();
        let written = std::thread::scope(|scope| {
            let killer = scope.spawn(|| {
                std::thread::sleep(delay);
                if turn % 3 == 2 {
                    assert_eq!(kill_disk_servers(daemon), 1);
                } else {
                    kill_process(daemon, Signal::KILL).unwrap();
                }
                // The writer continues for a while without a standby.
                std::thread::sleep(longest / 4);
            });
            let mut is_written = |file: &Range<u64>| self.write(&mut client, file.clone()).is_ok();
            files.iter().take_while(|file| !killer.is_finished() && is_written(file)).count()
        });
        if turn % 3 != 2 {
            self.counter.kill(victim);
            self.counter.read("/peek");
            spawn(&mut self.counter, &self.disks[victim], victim as u8);
        }
        let interrupted = files.get(written).cloned().unwrap_or_default();
        for file in files[written.saturating_sub(20)..].iter().take(21) {
            self.compare(file.clone(), &interrupted);
        }
        self.counter.wait_for_voters(3);
        written
    }
}

fn fits_and_fails_over(file_system_bytes: u64, data_bytes: u64) -> (Library, usize) {
    let mut library = Library::start(file_system_bytes, data_bytes);
    library.step("writing", |library| library.write_all(Library::files));
    library.step("changing the key", Library::change_key);
    library.step("overwriting", |library| library.write_all(Library::overwrites));
    library.compare_all("reading on the first primary");
    let killed = library.fail_over();
    library.compare_all("reading after a failover");
    (library, killed)
}

#[test]
fn guest_data_fits_into_less_than_twice_its_size() {
    in_namespaces(|| drop(fits_and_fails_over(960 * MIB, 480 * MIB)));
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn guest_saved_by_the_release_keeps_an_evicted_disk_and_completes_its_key_change() {
    in_namespaces(|| {
        let cluster = Cluster::planned_with(&released_snapctl(), &std::env::temp_dir(), 3, &[]);
        let mut library = Library::start_on(cluster, FileSystem::Ext4, 960 * MIB, 480 * MIB);
        library.write_all(Library::files);
        assert!(space(&library.run_directory(0)) < 400 * MIB, "nothing was evicted");
        library.run(&["key", "change", SERVICE]);
        library.counter.until("a step of the key change", || library.has_half_changed_key().then_some(()));
        library.counter.kill_all(&[0, 1, 2]);

        library.counter.programs.fill(PROGRAM.into());
        (0..).zip(&library.disks).for_each(|(node, disk)| spawn(&mut library.counter, disk, node));
        library.counter.read("/peek");
        library.compare_all("reading after the upgrade");
        library.forget_old_key();
        library.fail_over();
        library.compare_all("reading under the new key");
    });
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_library_survives_a_failover_a_new_node_and_the_loss_of_all_nodes() {
    in_namespaces(|| {
        let bench = Bench::new();
        let (mut library, killed) = fits_and_fails_over(10 << 30, 8 << 30);
        let primary = library.counter.primary();
        library.run(&["remove", &format!("node-{}", killed + 1), "--yes"]);
        library.step("replacing a node", |library| {
            let node = library.counter.join_node(primary, &[]);
            library.disks.push(mount(&library.counter, node, FileSystem::Ext4, library.file_system_bytes));
            spawn(&mut library.counter, &library.disks[usize::from(node)], node);
            library.counter.wait_for_voters(3);
            library.counter.wait_until_safe();
        });
        library.run(&["move", SERVICE, "node-4"]);
        library.compare_all("reading on the new node");

        let recovery = bench.path("recovery");
        library.run(&["key", "export", "--recovery", "--to", recovery.to_str().unwrap()]);
        let archive = bench.path("archive");
        library.step("uploading", |library| {
            library.run(&["archive", "set", archive.to_str().unwrap()]);
            library.run(&["archive", "run"]);
        });
        library.counter.kill_all(&library.counter.live());
        library.disks.clear();
        burn_down(&mut library.counter);
        library.step("recovering", |library| {
            let (code, output) = recover_with(&library.counter, 0, &recovery, &archive, &[]);
            assert_eq!(code, Some(0), "{output}");
            library.counter.spawn(0);
            library.counter.read("/peek");
        });
        library.compare_all("reading after the recovery");
    });
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_library_keeps_every_flushed_byte_through_kills_at_random_moments() {
    in_namespaces(|| {
        let mut library = Library::start(10 << 30, 8 << 30);
        let files = [library.files(), library.overwrites()].concat();
        let mut written = 0;
        let mut turn = 0;
        while written < files.len() {
            // The cache evicts throughout the second half, which therefore gets more kills.
            let is_early = files[written].end < library.versions.len() as u64 / 2 && turn < 6;
            let longest = Duration::from_secs(if is_early { 40 } else { 20 });
            library.step(&format!("kill {turn} after file {written} of {}", files.len()), |library| {
                written += library.write_until_kill(&files[written..], turn, longest);
            });
            turn += 1;
        }
        library.compare_all("reading on the last primary");
        library.fail_over();
        library.compare_all("reading after a failover");
    });
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_data_that_does_not_fit_is_reported_early_and_loses_nothing() {
    in_namespaces(|| {
        let mut library = Library::start(2 << 30, 1 << 30);
        let ballast: Vec<_> = library.disks.iter().map(|disk| disk.outside_path().join("ballast")).collect();
        for path in &ballast {
            fallocate(File::create(path).unwrap(), FallocateFlags::empty(), 0, 1 << 30).unwrap();
        }
        let files = library.files();
        let mut client = library.connect();
        let mut warned_at = None;
        let written = (0..files.len()).position(|number| {
            let status = library.counter.status(0).unwrap_or_default().to_string();
            if status.contains("nearly full") {
                warned_at.get_or_insert(number);
            }
            // This is about the rate of a camera's upload over a LAN.
            std::thread::sleep(Duration::from_millis(300));
            status.contains(space::SHORTAGE) || library.write(&mut client, files[number].clone()).is_err()
        });
        let written = written.expect("the data must not fit");
        println!("the status warned at file {warned_at:?}, and file {written} did not fit");
        assert!(warned_at.is_some_and(|number| number < written), "{}", library.counter.logs());
        drop(client);
        ballast.iter().for_each(|path| fs::remove_file(path).unwrap());
        library.counter.read("/peek");
        library.compare(0..library.versions.len() as u64, &files[written]);
        library.write(&mut library.connect(), files[written].clone()).unwrap();
        library.fail_over();
        library.compare_all("reading after a failover");
    });
}
