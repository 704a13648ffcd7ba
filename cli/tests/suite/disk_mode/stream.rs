//! The stream of writes at the host's speed. The test writes to the disk of an idle guest, and knows every byte of it.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use rustix::process::{Pid, Signal};
use sustain_testkit::timed::time_max;

use super::client::Client;
use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, TIMEOUT};
use crate::faults::processes::kill_disk_servers;
use crate::layouts::in_namespaces;

const DISK_BYTES: usize = 96 << 20;

/// The guest must find no file system at the start of the disk.
const START: usize = 1 << 20;

struct Bench {
    counter: Counter,
    model: Vec<u8>,
    random: StdRng,
}

/// Starts a node on which every flush waits for its commit, because a client on the host passes no output gate.
fn spawn(cluster: &mut Cluster, node: u8) {
    let mut command = cluster.command(node, &cluster.programs[0]);
    command.env("SUSTAIN_BENCH_FLUSH_AWAITS_COMMIT", "1");
    let log = File::create(cluster.config(node.into()).with_file_name("log")).unwrap();
    cluster.try_spawn_with(node, command, log).unwrap();
}

impl Bench {
    fn start() -> Self {
        Self::start_on(Cluster::planned(3, &[]))
    }

    fn start_on(mut cluster: Cluster) -> Self {
        (0..3).for_each(|node| spawn(&mut cluster, node));
        let bench = Self::create(cluster);
        bench.counter.wait_until_safe();
        bench
    }

    fn create(cluster: Cluster) -> Self {
        let options = ["--durability", "disk", "--probe=http:/peek", "--disk-size=96M"];
        let counter = Counter::create(cluster, TIMEOUT, &options);
        Self { counter, model: vec![0; DISK_BYTES], random: StdRng::seed_from_u64(1) }
    }

    fn directory(&self) -> PathBuf {
        self.counter.config(self.counter.primary()).with_file_name("run").join(SERVICE).join("disk")
    }

    fn connect(&self) -> Client {
        self.counter.until("the disk server", || Client::connect(&self.directory().join("nbd.sock")).ok())
    }

    /// The number of the newest layer, which grows with each freeze.
    fn layer(&self) -> u64 {
        let names = fs::read_dir(self.directory()).unwrap().map(|file| file.unwrap().file_name());
        names
            .filter_map(|name| name.to_str()?.strip_prefix("layer-")?.strip_suffix(".map")?.parse().ok())
            .max()
            .unwrap()
    }

    fn write(&mut self, client: &mut Client, offset: usize, bytes: usize) {
        let data = &mut self.model[offset..][..bytes];
        // Small changes to a page are encoded against its previous contents.
        let changed = if self.random.random() { bytes } else { bytes.min(16) };
        self.random.fill_bytes(&mut data[..changed]);
        assert_eq!(client.write(offset as u64, data).unwrap(), 0);
    }

    fn zero(&mut self, client: &mut Client, offset: usize, bytes: usize) {
        self.model[offset..][..bytes].fill(0);
        assert_eq!(client.zero(offset as u64, bytes as u32).unwrap(), 0);
    }

    /// Changes sectors, pages and long ranges, mostly in a small part of the disk. It flushes now and then.
    fn change(&mut self, client: &mut Client, count: usize) {
        for _ in 0..count {
            let bytes = [512, 4_096, 4_096, 8_192, 66_048, 1 << 20][self.random.random_range(0..6)];
            let end = if self.random.random_ratio(3, 4) { 4 << 20 } else { DISK_BYTES };
            let unit = if bytes % 4_096 == 0 { 4_096 } else { 512 };
            let offset = self.random.random_range(START..end - bytes) / unit * unit;
            match self.random.random_range(0..8) {
                0 => self.zero(client, offset, bytes),
                1 | 2 => assert_eq!(client.flush().unwrap(), 0),
                _ => self.write(client, offset, bytes),
            }
        }
    }

    /// Fills these MiB with new data, flushes after each, and returns the longest wait.
    fn fill(&mut self, client: &mut Client, mebibytes: Range<usize>) -> Duration {
        let mut longest = Duration::ZERO;
        for offset in mebibytes.map(|number| number << 20) {
            let data = &mut self.model[offset..][..1 << 20];
            self.random.fill_bytes(data);
            let began = Instant::now();
            assert_eq!(client.write(offset as u64, data).unwrap(), 0);
            assert_eq!(client.flush().unwrap(), 0);
            longest = longest.max(began.elapsed());
        }
        longest
    }

    /// Waits until a snapshot has all writes and its layer is gone, and returns the MiB that the lowest layer occupies.
    fn folded_mib(&self) -> u64 {
        let files = || fs::read_dir(self.directory()).unwrap().flatten().map(|file| file.path());
        let mib = |path: PathBuf| path.metadata().map_or(0, |found| found.blocks() >> 11);
        self.counter.until("the end of the folds", || {
            let mut layers =
                files().filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("layer-"));
            layers.all(|path| mib(path) == 0).then_some(())
        });
        mib(self.directory().join("lower.data"))
    }

    fn compare(&self, client: &mut Client) {
        for (number, expected) in self.model.chunks(1 << 20).enumerate() {
            let found = client.read((number as u64) << 20, expected.len()).unwrap().unwrap();
            assert!(found == expected, "MiB {number} differs\n{}", self.counter.logs());
        }
    }

    /// Writes to this many random pages.
    fn scatter(&mut self, client: &mut Client, count: usize) {
        for _ in 0..count {
            let offset = self.random.random_range(START..DISK_BYTES) / 4_096 * 4_096;
            self.write(client, offset, 4_096);
        }
    }

    /// Flushes, kills the primary at once, and compares the disk of its successor with the model.
    fn fail_over(&mut self, mut client: Client) {
        assert_eq!(client.flush().unwrap(), 0);
        let killed = self.counter.kill_primary();
        self.counter.read("/peek");
        self.compare(&mut self.connect());
        spawn(&mut self.counter, killed as u8);
        self.counter.wait_for_voters(3);
    }
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_disk_keeps_every_flushed_byte_through_kills_of_its_server_and_its_primary() {
    let mut bench = Bench::start();
    for kills in [0, 1, 3, 0] {
        let mut client = bench.connect();
        bench.change(&mut client, 600);
        for _ in 0..kills {
            // This write is acknowledged, but the node has not heard of it.
            bench.write(&mut client, START, 4_096);
            let daemon = bench.counter.nodes[bench.counter.primary()].as_ref().unwrap();
            assert_eq!(kill_disk_servers(Pid::from_child(daemon)), 1);
            client = bench.connect();
            bench.change(&mut client, 20);
        }
        bench.fail_over(client);
    }
}

#[test]
fn guest_disk_is_flushed_without_a_layer_and_discarded_by_ranges() {
    let mut bench = Bench::start();
    let mut client = bench.connect();
    let snapshots =
        |bench: &Bench| bench.counter.service(bench.counter.primary())["running_seq"].as_u64().unwrap();
    let before = (bench.layer(), snapshots(&bench));
    for page in 0..300 {
        bench.write(&mut client, START + page * 4_096, 4_096);
        assert_eq!(client.flush().unwrap(), 0);
    }
    let layers = bench.layer() - before.0;
    let snapshots = snapshots(&bench) - before.1;
    assert!(layers <= snapshots + 5, "{layers} layers for 300 flushes and {snapshots} snapshots");
    for offset in (START..START + (40 << 20)).step_by(1 << 20) {
        bench.model[offset..][..1 << 20].fill(1);
        assert_eq!(client.write(offset as u64, &bench.model[offset..][..1 << 20]).unwrap(), 0);
    }
    bench.zero(&mut client, START + 4_096, 39 << 20);
    bench.fail_over(client);
}

#[test]
fn guest_bulk_data_is_read_from_the_store_without_a_second_copy() {
    let mut bench = Bench::start();
    let mut client = bench.connect();
    // The second pass replaces data that is in the lowest layer, in the store and in the reader's cache.
    for mebibytes in [1..40, 2..30] {
        bench.fill(&mut client, mebibytes);
        bench.scatter(&mut client, 20);
        bench.folded_mib();
        bench.compare(&mut client);
    }
    // A periodic snapshot may have cut off a part that is too small.
    let folded_mib = bench.folded_mib();
    assert!(folded_mib < 30, "the disk keeps {folded_mib} of 39 MiB\n{}", bench.counter.logs());
    let daemon = bench.counter.nodes[bench.counter.primary()].as_ref().unwrap();
    assert_eq!(kill_disk_servers(Pid::from_child(daemon)), 1);
    client = bench.connect();
    bench.change(&mut client, 50);
    bench.compare(&mut client);
    bench.fail_over(client);
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_bulk_data_keeps_its_second_copy_while_no_other_node_has_it() {
    let mut cluster = Cluster::planned(1, &[]);
    spawn(&mut cluster, 0);
    let mut bench = Bench::create(cluster);
    let mut client = bench.connect();
    bench.fill(&mut client, 1..40);
    assert_eq!(bench.folded_mib(), 39);
}

/// Each successor takes over with pages whose chunks it has not read, and is killed soon after its first snapshot.
#[test]
#[ignore = "make test-disk runs it"]
fn guest_disk_keeps_scattered_writes_through_successive_takeovers() {
    let mut bench = Bench::start();
    let mut client = bench.connect();
    bench.fill(&mut client, 1..96);
    for count in [6_000, 300, 1, 3_000] {
        bench.scatter(&mut client, count);
        bench.fail_over(client);
        client = bench.connect();
    }
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_bulk_data_leaves_the_primary_once_and_survives_the_voter_that_passes_it_on() {
    in_namespaces(|| {
        for signal in [Signal::KILL, Signal::STOP] {
            let cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
            (0..3).for_each(|node| cluster.network().limit_upload(node, 1_000));
            cluster.network().enter(2);
            let mut bench = Bench::start_on(cluster);
            let mut client = bench.connect();
            let primary = bench.counter.primary();
            let sent = |bench: &Bench| [0, 1, 2].map(|node| bench.counter.network().uploaded_bytes(node));
            bench.fill(&mut client, 1..48);
            let before = sent(&bench);
            bench.fill(&mut client, 48..80);
            let after = sent(&bench);
            let mebibytes = |node: usize| (after[node] - before[node]) >> 20;
            assert!(mebibytes(primary) < 48, "32 MiB have cost the primary {}", mebibytes(primary));

            let carrier = bench.counter.standbys().into_iter().max_by_key(|node| mebibytes(*node)).unwrap();
            bench.counter.signal(carrier, signal);
            let longest = bench.fill(&mut client, 80..96);
            assert!(longest < time_max(Duration::from_secs(1)), "{longest:?} after {signal:?}");
            bench.counter.kill(carrier);
            spawn(&mut bench.counter, carrier as u8);
            bench.counter.wait_for_voters(3);
            bench.fail_over(client);
        }
    });
}
