//! How long a client waits while the guest is busy or a node is sick, with the default timing.
//! `make test-faults DURABILITY=sync` makes the same demands of PostgreSQL and Postfix, in more situations.

use std::fs::File;
use std::time::{Duration, Instant};

use sustain_testkit::process::run_of;
use sustain_testkit::timed::{is_timed, time_max};

use crate::counter::{Counter, SERVICE, SYNC, empty_file_system};
use crate::faults::disk::Disk;
use crate::faults::handicap::Handicap;
use crate::layouts::{in_namespaces, start_on_disks};

const TIMEOUT: Duration = Duration::from_secs(180);

impl Counter {
    /// Requires that new data leaves the primary about once. A second copy of the log, or the page cache and the disk
    /// in a snapshot, would each bring that above two.
    #[expect(clippy::print_stderr, reason = "the margin shows whether the bound is close to failing")]
    fn expect_one_copy_of_a_write(&self) {
        let uploaded_when_saved = || {
            let seq = self.service(0)["running_seq"].as_u64();
            self.until("a snapshot", || (self.service(0)["durable_seq"].as_u64() > seq).then_some(()));
            // The rebase that follows the boot may still be on its way.
            let is_complete =
                |node| self.admin(node, "/v1/status").is_ok_and(|it| it["keeping"]["missing_parts"] == 0);
            self.until("complete replicas", || (1..3).all(is_complete).then_some(()));
            self.network().uploaded_bytes(0)
        };
        let before = uploaded_when_saved();
        let logged = || self.service(0)["log"]["checkpoint_bytes"].as_u64().unwrap();
        let logged_before = logged();
        self.shell("dd if=/dev/urandom of=/data/bulk bs=8k count=1536 conv=fsync");
        let copies = (uploaded_when_saved() - before) as f64 / f64::from(12 << 20);
        eprintln!(
            "the uplink has carried {copies:.2} times the data, and the log {} bytes",
            logged() - logged_before
        );
        assert!(copies < 2.0, "{copies} copies\n{}", self.logs());
    }

    /// The times at which each of the next MiB has left the first node.
    fn upload_times(&self, mib: u64) -> Vec<Duration> {
        let began = Instant::now();
        let before = self.network().uploaded_bytes(0);
        let time_of = |mib: u64| {
            let has_left = || self.network().uploaded_bytes(0) - before >= mib << 20;
            self.until("the upload", || has_left().then(|| began.elapsed()))
        };
        (1..=mib).map(time_of).collect()
    }

    /// Waits until the service's problem at a node contains this text.
    fn wait_for_problem(&self, node: usize, text: &str) {
        self.until(text, || self.service(node)["problem"]["what"].as_str()?.contains(text).then_some(()));
    }
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_answers_during_bulk_work_and_a_key_change_on_a_slow_uplink() {
    in_namespaces(|| {
        // The bounds assume healthy voters, but a stall of the host's disk would hit all three. So each has a tmpfs.
        let (cluster, disks) = start_on_disks(3, 20, Disk::mount);
        let image = empty_file_system();
        let began = Instant::now();
        let options = [&SYNC[..], &["--outbound", "--disk", image.path().to_str().unwrap()]].concat();
        let counter = Counter::create(cluster, TIMEOUT, &options);
        let uptime: f64 = counter.shell("cut -d ' ' -f 1 /proc/uptime").trim().parse().unwrap();
        let unseen = began.elapsed().as_secs_f64() - uptime;
        assert!(unseen > 5.0, "the guest's timeouts ran while its image was copied: {unseen} s");
        counter.wait_until_safe();
        counter.expect_one_copy_of_a_write();
        let load = counter.load(&[2]);
        let since = Instant::now();
        // On a slow host, the emulated guest cannot fill a faster link while it serves the client.
        counter.network().limit_upload(0, 10);
        let times = std::thread::scope(|scope| {
            scope.spawn(|| counter.shell("dd if=/dev/urandom of=/data/bulk bs=1M count=12 conv=fsync"));
            scope.spawn(|| {
                counter.until("the throttle", || counter.service(1)["throttle"].as_str().map(drop))
            });
            counter.upload_times(11)
        });
        // These 9 MiB lie within the write, however long the guest takes to start it.
        let rate = f64::from(9 << 20) / 125e3 / (times[10] - times[1]).as_secs_f64();
        counter.expect_gap(&load, 2, since, 2, &format!("bulk write at {rate:.1} Mbit/s ({times:.1?})"));
        assert!(!is_timed() || rate >= 8.0, "{rate} Mbit/s");
        counter.network().limit_upload(0, 20);

        let since = Instant::now();
        counter.shell("echo 1 > /proc/sys/vm/drop_caches; dd if=/data/bulk of=/dev/null bs=1M");
        counter.expect_gap(&load, 2, since, 2, "bulk read");

        let since = Instant::now();
        counter.run(&["service", "set", SERVICE, "--interval", "100ms"]);
        let key = |action| {
            counter.try_at_with(disks[0].wrap(&run_of(&counter.programs[0])), 0, &["key", action, SERVICE])
        };
        key("change").unwrap();
        let forget = || key("forget").ok()?["forgotten"].get(0).cloned();
        counter.until("the old key to be unused", forget);
        counter.expect_gap(&load, 2, since, 2, "key change");
        let mut counter = counter;
        counter.kill(0);
        counter.expect_service(&load, &[2]);
    });
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_answers_while_disks_hang_fail_or_are_slow() {
    in_namespaces(|| {
        let (cluster, disks) = start_on_disks(4, 1_000, Disk::mount_ext4);
        let image = empty_file_system();
        let options = [&SYNC[..], &["--disk", image.path().to_str().unwrap()]].concat();
        let mut counter = Counter::create(cluster, TIMEOUT, &options);
        // The disks are dropped first, because a node cannot be killed while its disk hangs.
        let mut disks = disks;
        let voters = counter.wait_for_voters(3);
        counter.wait_until_safe();
        let sick = (1..4).find(|node| voters.contains(&format!("node-{}", node + 1))).unwrap();
        let entry = if sick == 3 { 2 } else { 3 };
        let load = counter.load(&[entry]);

        let since = Instant::now();
        disks[sick].hang();
        let no_claim = || (0..4).all(|node| counter.safety(node) != "safe").then_some(());
        counter.until("all nodes to know", no_claim);
        let claimed = since.elapsed();
        assert!(claimed < time_max(Duration::from_secs(5)), "it was called safe for {claimed:?}");
        for node in 0..4 {
            counter.wait_for_problem(node, &format!("node-{}", sick + 1));
        }
        counter.until("other voters", || (counter.wait_for_voters(3) != voters).then_some(()));
        counter.expect_gap(&load, entry, since, 2, "a hung standby");
        disks[sick].repair();
        counter.wait_until_safe();

        let since = Instant::now();
        disks[0].fail();
        let primary = counter.until("a takeover", || counter.find_primary(1..4));
        counter.expect_gap(&load, entry, since, 15, "a failed primary");
        counter.kill(0);
        counter.run(&["remove", "node-1", "--yes"]);
        counter.until("the remaining voters", || (counter.wait_for_voters(3)[0] != "node-1").then_some(()));
        drop(load);

        let [slow, entry] = counter.standbys()[..] else { panic!("two standbys remain") };
        let load = counter.load(&[entry]);
        let _handicap = Handicap::slow_syncs(counter.nodes[slow].as_ref().unwrap().id());
        counter.wait_for_problem(entry, &format!("node-{}", slow + 1));
        let since = Instant::now();
        counter.kill(primary);
        counter.expect_gap(&load, entry, since, 20, "a slow survivor");
    });
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_keeps_logged_writes_when_it_becomes_asynchronous_and_then_leaves_a_failed_disk() {
    in_namespaces(|| {
        let (cluster, mut disks) = start_on_disks(3, 1_000, Disk::mount_ext4);
        let mut counter = Counter::create(cluster, TIMEOUT, &[&SYNC[..], &["--interval", "1h"]].concat());
        counter.wait_for_voters(3);
        counter.shell("dd if=/dev/urandom of=/tmp/bulk bs=1M count=6");
        let (count, boot) = counter.read("/count");
        // The next snapshot needs a minute on this link.
        counter.network().limit_upload(0, 1);
        let switch = ["service", "set", SERVICE, "--durability", "async", "--timeout", "3s"];
        let error = counter.try_at(1, &switch).unwrap_err().to_string();
        assert!(error.contains("only in its log"), "{error}");
        counter.network().unlimit_link(0);
        counter.kill(0);
        assert_eq!(counter.read("/peek"), (count, boot.clone()), "{}", counter.logs());

        let command = disks[0].wrap(&counter.command(0, &counter.programs[0]));
        let log = File::create(counter.config(0).with_file_name("log")).unwrap();
        counter.try_spawn_with(0, command, log).unwrap();
        counter.try_at(1, &["service", "set", SERVICE, "--interval", "1s"]).unwrap();
        counter.wait_until_safe();
        let primary = counter.primary();
        disks[primary].fail();
        let successor =
            counter.until("a takeover", || counter.find_primary((0..3).filter(|node| *node != primary)));
        let is_reported = || counter.service(successor)["standbys"].to_string().contains("has lost at most");
        counter.until("a report of the loss", || is_reported().then_some(()));
        assert_eq!(counter.read("/peek"), (count, boot));
    });
}
