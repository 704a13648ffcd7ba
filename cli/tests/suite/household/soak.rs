//! Five weeks of a household in accelerated time. dev/testkit/fault-testing.md has the schedule and the rules.

#![expect(clippy::print_stdout, reason = "the timeline and the summary are the test's output")]

mod trims;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::iter::{Once, once};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::process::Signal;
use serde_json::{Value, json};
use sustain_testkit::process::output;
use sustain_testkit::report::{median, percentile};
use sustain_testkit::seaweed::Seaweed;

use crate::archive::burn_down;
use crate::cluster::Cluster;
use crate::counter::load::{Load, request};
use crate::counter::{Counter, PORT, TIMEOUT, file_system_with};
use crate::layouts::{WITNESS, in_namespaces};
use crate::recovery::{export, recover_with};
use crate::synchronous::soak::variable;

/// The name and the mode of each service.
const SERVICES: [(&str, &str); 4] = [("mail", "sync"), ("db", "disk"), ("wiki", "async"), ("git", "sync")];
const LOCATION: &str = "s3://backups";
/// The recovered node shares its machine with SeaweedFS, which uses the counter's usual port.
const FIRST_PORT: u16 = 7100;
const DAY_MS: u64 = 86_400_000;
const CLIENT_PAUSE: Duration = Duration::from_millis(200);
const DELAY_MAX: Duration = Duration::from_secs(2);
const REBOOT_WAIT_MAX: Duration = Duration::from_secs(30);
const BULK_WRITE: &str =
    "dd if=/dev/urandom of=/data/bulk bs=64k count=192 conv=notrunc,fsync; md5sum < /data/bulk";

struct Service {
    name: &'static str,
    port: u16,
    /// The client, which connects to the PC that is not being rebooted.
    load: Load,
    /// The checksum of each version of its bulk file, oldest first.
    checksums: Vec<String>,
}

struct Household {
    services: Vec<Service>,
    counter: Counter,
    began: Instant,
    /// For each day and each service without bulk work, the longest wait of its client.
    delays_ms: Vec<f64>,
    reboot_waits_ms: Vec<f64>,
    /// The daily values of each resource of each node.
    usage: BTreeMap<String, Vec<u64>>,
    violations: Vec<String>,
}

/// Sets the nodes' clocks to the start of a day, and advances them by an hour each second, up to the day's last hour or
/// until `work` returns.
fn during_day(clock: &Path, day: u64, work: impl FnOnce()) {
    let clock = File::options().write(true).open(clock).unwrap();
    let set_hour = move |hour: u64| {
        let real_seconds = UNIX_EPOCH.elapsed().unwrap().as_secs();
        clock.set_len((day * 24 + hour) * 3_600 - real_seconds).unwrap();
    };
    set_hour(0);
    std::thread::scope(|scope| {
        let (_running, ended) = mpsc::sync_channel::<()>(0);
        scope.spawn(move || {
            for hour in 1..24 {
                if ended.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                    set_hour(hour);
                }
            }
        });
        work();
    });
}

fn entry(cluster: &Cluster, node: usize, port: u16) -> Once<SocketAddr> {
    once(SocketAddr::from((cluster.address(node as u8), port)))
}

impl Household {
    /// Starts the nodes, and moves this thread to the witness's machine.
    fn start() -> Self {
        let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 2).unwrap();
        cluster.network_mut().add_host().unwrap();
        cluster.network().enter(WITNESS as u8);
        let mut home = Self {
            services: Vec::new(),
            counter: Counter { cluster, timeout: TIMEOUT },
            began: Instant::now(),
            delays_ms: Vec::new(),
            reboot_waits_ms: Vec::new(),
            usage: BTreeMap::new(),
            violations: Vec::new(),
        };
        File::create(home.path("clock")).unwrap();
        home.boot(0);
        home.boot(1);
        home.counter.join_node(0, &["--witness"]);
        home.boot(WITNESS);
        (0..3).for_each(|node| home.counter.wait_for_peers(node));
        export(&home.counter, &home.path("recovery"));
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.counter.directory().join(name)
    }

    fn note(&self, text: &str) {
        println!("{:5} s  {text}", self.began.elapsed().as_secs());
    }

    fn require(&mut self, holds: bool, violation: String) {
        if !holds {
            self.note(&format!("VIOLATION: {violation}"));
            self.violations.push(violation);
        }
    }

    fn boot(&mut self, node: usize) {
        let log = self.counter.config(node).with_file_name("log");
        let log = File::options().create(true).append(true).open(log).unwrap();
        let mut command = self.counter.command(node as u8, &self.counter.programs[0]);
        command.env("SUSTAIN_TEST_CLOCK_FILE", self.path("clock"));
        self.counter.try_spawn_with(node as u8, command, log).unwrap();
    }

    fn create_services(&mut self) {
        let image = file_system_with(&[("count", b"0")]);
        let disk = format!("--disk={}", image.path().display());
        for (port, (name, mode)) in (FIRST_PORT..).zip(SERVICES) {
            let forward = format!("--forward={port}:{PORT}");
            // Only a rebase applies the retention. A real day has many, but these days have 8 to 40 snapshots.
            let rebase = if mode == "async" { "--rebase-after=120" } else { "--rebase-after=24" };
            self.counter.add_service(name, &["--memory=128M", "--durability", mode, rebase, &disk, &forward]);
            let load = Load::with_pause(entry(&self.counter, 0, port), TIMEOUT, CLIENT_PAUSE);
            self.services.push(Service { name, port, load, checksums: Vec::new() });
        }
        self.wait_for_replies();
        self.counter.wait_for_all_verdicts("is safe");
    }

    /// Waits for a new reply of every service, and checks that none has lost an acknowledged count.
    fn wait_for_replies(&self) {
        let since = Instant::now();
        for Service { name, load, .. } in &self.services {
            self.counter.until(&format!("a reply of {name}"), || load.first_answer(since));
            assert_eq!(load.lost(), [0; 0], "{name} has lost counts\n{}", self.counter.logs());
        }
    }

    /// The longest time for which each service's client has waited since then.
    fn waits(&self, since: Instant) -> Vec<Duration> {
        self.wait_for_replies();
        self.services.iter().map(|it| it.load.longest_gap(since).saturating_sub(CLIENT_PAUSE)).collect()
    }

    /// Uploads all services. Each PC uploads those that it runs.
    fn archive(&self) {
        for node in (0..2).filter(|node| self.counter.vms_on(*node) > 0) {
            let outcome = self.counter.try_at(node, &["archive", "run"]);
            outcome.unwrap_or_else(|error| panic!("{error}\n{}", self.counter.logs()));
        }
    }

    fn spend_day(&mut self, day: usize) {
        let since = Instant::now();
        let busy = day % SERVICES.len();
        let name = self.services[busy].name;
        let checksum = self.counter.shell_of(name, BULK_WRITE);
        self.services[busy].checksums.push(checksum);
        let write_waits = self.waits(since);
        let write_time = since.elapsed();
        if day < SERVICES.len() {
            self.counter.run(&["pin", &format!("{name}@latest"), "--name", &format!("first-{name}")]);
        }
        self.archive();
        let waits = self.waits(since);
        let usage = self.record_usage();
        self.note(&format!(
            "day {day}: {name} takes {write_time:.0?}, waits {write_waits:.1?}, all day {waits:.1?}, usage {usage:?}"
        ));
        for (other, wait) in waits.into_iter().enumerate().filter(|(other, _)| *other != busy) {
            let other = self.services[other].name;
            self.delays_ms.push(wait.as_millis() as f64);
            self.require(wait <= DELAY_MAX, format!("day {day}: {name} delayed {other} by {wait:.1?}"));
        }
    }

    fn record_usage(&mut self) -> Vec<u64> {
        let mut values = Vec::new();
        for node in 0..3 {
            let process = PathBuf::from(format!("/proc/{}", self.counter.nodes[node].as_ref().unwrap().id()));
            let statm = fs::read_to_string(process.join("statm")).unwrap();
            let resident_pages: u64 = statm.split(' ').nth(1).unwrap().parse().unwrap();
            for (resource, value) in [
                ("disk_mib", self.counter.until("the size", || self.counter.used_mib(node, "."))),
                ("resident_mib", resident_pages / 256),
                ("descriptors", fs::read_dir(process.join("fd")).unwrap().count() as u64),
            ] {
                self.usage.entry(format!("node-{} {resource}", node + 1)).or_default().push(value);
                values.push(value);
            }
        }
        values
    }

    fn connect_clients_to(&mut self, node: usize) {
        for service in &mut self.services {
            service.load.reconnect(entry(&self.counter, node, service.port), TIMEOUT, CLIENT_PAUSE);
        }
        self.wait_for_replies();
    }

    fn reboot(&mut self, node: usize, drains: bool) {
        let name = format!("node-{}", node + 1);
        self.connect_clients_to(usize::from(node == 0));
        let since = Instant::now();
        if drains {
            self.counter.run(&["drain", &name, "--timeout=9m"]);
        }
        self.counter.signal(node, Signal::TERM);
        let mut process = self.counter.nodes[node].take().unwrap();
        assert!(self.counter.until("the node's exit", || process.try_wait().unwrap()).success());
        self.wait_for_replies();
        self.boot(node);
        (0..3).for_each(|node| self.counter.wait_for_peers(node));
        if drains {
            self.counter.run(&["undrain", &name]);
        }
        self.counter.wait_for_all_verdicts("is safe");
        let waits = self.waits(since);
        self.note(&format!("{name} has rebooted (drained: {drains}), waits {waits:.1?}"));
        for wait in waits {
            self.reboot_waits_ms.push(wait.as_millis() as f64);
            self.require(
                wait <= REBOOT_WAIT_MAX,
                format!("a client waited {wait:.1?} for the reboot of {name}"),
            );
        }
    }

    /// Compares the last eight days with the eight before them. Each period has two bulk writes of every service.
    fn check_levels(&mut self) {
        for (what, values) in self.usage.clone() {
            let peaks: Vec<u64> = values.rchunks(8).map(|days| *days.iter().max().unwrap()).collect();
            let is_level = peaks.len() > 1 && peaks[0] <= peaks[1] * 11 / 10 + 8;
            self.require(is_level, format!("{what} has not levelled off: {values:?}"));
        }
    }

    /// The checksum of the bulk file in a snapshot.
    fn checksum_in(&self, node: usize, snapshot: &str) -> String {
        let copy = self.path("copy");
        self.counter.try_at(node, &["cp", &format!("{snapshot}:/bulk"), copy.to_str().unwrap()]).unwrap();
        let checksum = output(Command::new("sh").args(["-c", r#"md5sum < "$0""#]).arg(&copy)).unwrap();
        fs::remove_file(copy).unwrap();
        checksum
    }

    /// Checks that both PCs and the archive have the pins, and the days that their retention promises.
    fn check_history(&mut self, days: usize) {
        let archived = self.counter.run(&["archive", "ls"]);
        for (index, (name, _)) in SERVICES.into_iter().enumerate() {
            let found = consecutive_days(&archived, name);
            self.require(
                (days.min(30)..=32).contains(&found),
                format!("the archive has {found} days of {name}"),
            );
            for node in 0..2 {
                let found = consecutive_days(&self.counter.try_at(node, &["log", name]).unwrap(), name);
                self.require(found >= days.min(7), format!("node-{} has {found} days of {name}", node + 1));
                assert_eq!(
                    self.checksum_in(node, &format!("first-{name}")),
                    self.services[index].checksums[0]
                );
            }
        }
        for node in 0..2 {
            self.counter.try_at(node, &["verify", "--sample", "100%"]).unwrap();
        }
        self.counter.run(&["archive", "verify"]);
        self.note("the stores and the archive are checked");
    }

    fn count_at(&self, node: u8, port: u16) -> u64 {
        let entry = SocketAddr::from((self.counter.address(node), port));
        self.counter.until("the count", || request(entry, "/peek", TIMEOUT)).0
    }

    /// Destroys all nodes, and requires that the archive brings back the counts, the files and the pins.
    fn check_recovery(&mut self, options: &[&str]) {
        let counts: Vec<u64> = self.services.iter().map(|it| self.count_at(0, it.port)).collect();
        self.archive();
        self.note("all nodes are destroyed");
        burn_down(&mut self.counter);
        let (code, output) =
            recover_with(&self.counter, 2, &self.path("recovery"), Path::new(LOCATION), options);
        assert_eq!(code, Some(0), "{output}");
        self.boot(2);
        for (Service { name, port, checksums, .. }, count) in self.services.iter().zip(counts) {
            assert!(self.count_at(2, *port) >= count, "{name}");
            assert_eq!(Some(&self.counter.shell_of(name, "md5sum < /data/bulk")), checksums.last(), "{name}");
            assert_eq!(self.checksum_in(2, &format!("first-{name}")), checksums[0], "{name}");
        }
    }

    fn summary(&self, days: usize) -> Value {
        let peaks: BTreeMap<_, _> =
            self.usage.iter().map(|(what, values)| (what, values.iter().max())).collect();
        let acknowledged: usize = self.services.iter().map(|it| it.load.acknowledged()).sum();
        json!({
            "days": days, "acknowledged": acknowledged, "peaks": peaks,
            "delay_ms_median": median(&self.delays_ms), "delay_ms_max": percentile(&self.delays_ms, 100),
            "reboot_wait_ms_median": median(&self.reboot_waits_ms),
            "reboot_wait_ms_max": percentile(&self.reboot_waits_ms, 100),
            "violations": self.violations.len(), "seconds": self.began.elapsed().as_secs(),
        })
    }
}

/// The number of days up to a service's newest snapshot that each have one in a listing.
fn consecutive_days(listing: &Value, service: &str) -> usize {
    let snapshots = listing.as_array().unwrap().iter().filter(|it| it["service"] == service);
    let days: BTreeSet<u64> = snapshots.map(|it| it["time_ms"].as_u64().unwrap() / DAY_MS).collect();
    (0..=*days.last().unwrap()).rev().take_while(|day| days.contains(day)).count()
}

#[test]
#[ignore = "takes half an hour; make soak-household runs it"]
fn guest_household_survives_the_nemesis() {
    in_namespaces(|| {
        let days: usize = variable("SUSTAIN_HOUSEHOLD_DAYS", 36);
        let mut home = Household::start();
        let server = Seaweed::start(home.counter.network(), WITNESS as u8);
        let [endpoint, credentials] = server.options(server.address());
        home.create_services();
        for node in 0..2 {
            home.counter.try_at(node, &["archive", "set", LOCATION, &endpoint, &credentials]).unwrap();
        }
        home.archive();
        (0..2).for_each(|node| home.counter.network().route_upload(node, 20, 500));
        home.note("the services are protected and archived");
        let first_day = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 / DAY_MS + 2;
        for day in 0..days {
            during_day(&home.path("clock"), first_day + day as u64, || home.spend_day(day));
            // A restart would hide a leak, so none falls into the periods whose levels are compared.
            if day == days / 9 || day == days / 3 {
                (0..3).for_each(|node| home.reboot(node, day == days / 9));
            }
        }
        home.check_levels();
        home.check_history(days);
        home.check_recovery(&[&endpoint, &credentials]);
        println!("{}", home.summary(days));
        assert!(home.violations.is_empty(), "{:#?}", home.violations);
    });
}
