//! Several services on a few PCs: scarce memory, maintenance, and space that the guests have freed.

mod soak;

use std::fs::File;
use std::io::Write;
use std::process::Command;
use std::time::Instant;

use sustain_testkit::process::output;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT, file_system_with};
use crate::layouts::{in_namespaces, started, two_pcs_and_a_witness};
use crate::support::guest_options;

/// Sets the memory that the second and the third node find available.
pub(crate) fn set_available(cluster: &Cluster, mib: u64) {
    let path = cluster.directory().join("meminfo");
    let mut file = File::options().create(true).write(true).truncate(false).open(path).unwrap();
    let mut table = String::new();
    for line in std::fs::read_to_string("/proc/meminfo").unwrap().lines() {
        let (name, _) = line.split_once(':').unwrap();
        let kib = match name {
            "MemTotal" => 8_000_000,
            "MemAvailable" => mib << 10,
            _ => 0,
        };
        // The file is overwritten in place, so its length must stay the same.
        table.push_str(&format!("{name}: {kib:9} kB\n"));
    }
    file.write_all(table.as_bytes()).unwrap();
}

pub(crate) fn start_with_limited_standbys(cluster: &mut Cluster, mib: u64) {
    set_available(cluster, mib);
    cluster.spawn(0);
    for node in 1..3 {
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", r#"mount --bind "$0" /proc/meminfo && exec "$@""#]);
        command.arg(cluster.directory().join("meminfo")).arg(&cluster.programs[0]);
        let log = File::create(cluster.config(node).with_file_name("log")).unwrap();
        cluster.try_spawn_with(node as u8, command, log).unwrap();
    }
}

impl Counter {
    /// Creates a further counter at the first node, and returns the command's messages.
    pub(crate) fn add_service(&self, name: &str, options: &[&str]) -> String {
        let [kernel, initramfs, _, arguments] = guest_options();
        let mut command = self.command(0, &self.programs[0]);
        command.arg("--config").arg(self.config(0));
        command.args(["service", "create", name, "--accel=tcg", &kernel, &initramfs, &arguments]);
        let created = command.args(options).output().unwrap();
        assert!(created.status.success(), "{created:?}\n{}", self.logs());
        String::from_utf8(created.stderr).unwrap()
    }

    fn vms_on(&self, node: usize) -> usize {
        let status = self.until("the status", || self.admin(node, "/v1/status").ok());
        status["services"].as_array().unwrap().iter().filter(|service| service["role"] == "server").count()
    }

    /// Waits until every running node with services has this text in the verdict of each.
    fn wait_for_all_verdicts(&self, text: &str) {
        for node in self.live() {
            self.until(text, || {
                let status = self.admin(node, "/v1/status").ok()?;
                status["verdicts"].as_array()?.iter().all(|it| it.to_string().contains(text)).then_some(())
            });
        }
    }

    fn expect_refusal(&self, arguments: &[&str], words: &str) {
        let refusal = self.try_at(self.live()[0], arguments).unwrap_err().to_string();
        assert!(refusal.contains(words), "{refusal}");
    }

    fn used_mib(&self, node: usize, directory: &str) -> Option<u64> {
        let used =
            output(Command::new("du").arg("-sm").arg(self.config(node).with_file_name(directory))).ok()?;
        used.split_whitespace().next()?.parse().ok()
    }
}

#[test]
#[ignore = "needs root; make test-sync runs it"]
fn guests_spread_over_survivors_that_each_have_room_for_one() {
    let mut cluster = Cluster::planned(3, &[]);
    start_with_limited_standbys(&mut cluster, 1_700);
    (0..3).for_each(|node| cluster.wait_for_peers(node));
    let mut counter = Counter { cluster, timeout: TIMEOUT };
    counter.add_service(SERVICE, &["--memory=512M", "--forward=8080"]);
    let second =
        counter.add_service("second", &["--memory=512M", "--forward=8081:8080", "--durability=async"]);
    assert!(!second.contains("lack the memory"), "{second}");
    counter.wait_for_all_verdicts("survives the loss of any one node");
    // A guest would still fit, but not the daemon's own memory beside it.
    set_available(&counter, 1_100);
    counter.wait_for_all_verdicts("lack the memory");
    set_available(&counter, 1_700);

    let third = counter.add_service("third", &["--memory=512M", "--forward=8082:8080"]);
    assert!(third.contains("lack the memory"), "{third}");
    // The plan leaves a service out while none of its standbys is ready.
    counter.until("the standbys of all services", || {
        let status = counter.admin(0, "/v1/status").ok()?;
        let services = status["services"].as_array()?;
        let mut standbys = services.iter().filter_map(|service| service["standbys"].as_array()).flatten();
        let are_saved = services.iter().all(|service| service["durable_seq"].is_u64());
        (services.len() == 3 && are_saved && standbys.all(|it| it["obstacle"].is_null())).then_some(())
    });
    counter.wait_for_all_verdicts("lack the memory");
    let doctor = counter.admin(0, "/v1/doctor").unwrap().to_string();
    assert!(doctor.contains("after the loss of node-1"), "{doctor}");
    counter.expect_refusal(&["drain", "node-1"], "enough memory");
    counter.run(&["service", "delete", "third", "--yes"]);
    counter.wait_for_all_verdicts("is safe");

    let told = counter.read("/count");
    counter.kill(0);
    counter.until("both takeovers", || (counter.vms_on(1) + counter.vms_on(2) == 2).then_some(()));
    assert_eq!([1, 2].map(|node| counter.vms_on(node)), [1, 1], "{}", counter.logs());
    assert_eq!(counter.read("/peek"), told);
}

#[test]
#[ignore = "make test-sync runs it"]
fn guests_leave_a_drained_pc_and_return_only_while_no_other_can_serve() {
    let mut counter = Counter::create(two_pcs_and_a_witness(), TIMEOUT, &SYNC);
    counter.add_service("second", &["--memory=128M", "--forward=8081:8080", "--durability=async"]);
    counter.wait_for_all_verdicts("is safe");
    let load = counter.load(&[1]);
    counter.try_at(1, &["drain", "node-1", "--timeout=9m"]).unwrap();
    assert_eq!([0, 1].map(|node| counter.vms_on(node)), [0, 2]);
    counter.expect_refusal(&["drain", "node-2"], "second has no standby");
    counter.expect_refusal(&["drain", "node-3"], "counter would lose its majority");
    counter.kill(0);
    counter.expect_service(&load, &[1]);
    drop(load);

    counter.restart(0);
    counter.wait_until_both_pcs_are_safe();
    counter.wait_for_all_verdicts("is safe");
    counter.expect_refusal(&["move", SERVICE, "node-1"], "node-1 is drained");
    let told = counter.read("/count");
    counter.kill(1);
    assert_eq!(counter.read("/peek"), told);
    counter.restart(1);
    counter.until("the services to leave again", || (counter.vms_on(1) == 2).then_some(()));
    assert_eq!(counter.read("/peek"), told);

    assert!(counter.run(&["status"])["host_warnings"].to_string().contains("node-1 is drained"));
    assert_eq!(counter.run(&["undrain", "node-1"])["drained"], false);
    assert_eq!(counter.vms_on(0), 0);
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_data_that_is_trimmed_and_unpinned_leaves_every_store_on_gc() {
    let counter = Counter::with_disk(&["--keep-hourly=0", "--keep-daily=0"]);
    counter.shell("echo kept >/data/kept; dd if=/dev/urandom of=/data/big bs=1M count=48 oflag=direct; sync");
    counter.run(&["gc", SERVICE]);
    counter.run(&["pin", "counter@latest", "--name", "big"]);
    counter.shell("rm /data/big; sync; fstrim /data; sync");
    counter.run(&["gc", SERVICE]);
    assert!(counter.run(&["ls", "big:/"]).to_string().contains("50331648"));
    let before = counter.until("the store's size", || counter.used_mib(0, "store/packs"));

    counter.run(&["unpin", "big"]);
    let collected = counter.try_at(1, &["gc", SERVICE]).unwrap();
    assert!(collected["primary"]["snapshots_dropped"].as_u64() > Some(0), "{collected}");
    for node in 0..3 {
        counter.until("free space", || (counter.used_mib(node, "store/packs")? + 32 < before).then_some(()));
    }
    assert!(counter.run(&["ls", "counter@latest:/"]).to_string().contains("kept"));
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_answers_during_a_large_trim_that_also_frees_its_imported_image() {
    in_namespaces(|| {
        let cluster = started(Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap());
        cluster.network().limit_upload(0, 20);
        cluster.network().enter(2);
        let image = file_system_with(&[("big", &vec![1; 200 << 20]), ("kept", b"kept")]);
        let disk = format!("--disk={}", image.path().display());
        let counter = Counter::create(cluster, TIMEOUT, &[&SYNC[..], &[&disk, "--interval=1h"]].concat());
        counter.wait_until_safe();
        let imported_mib = || counter.used_mib(0, "run/.boot");
        let before = imported_mib().unwrap();
        let load = counter.load(&[2]);
        // A snapshot in place of checkpoints would have to carry this data again, while the client waits.
        counter.shell("head -c 9000000 /dev/urandom > /tmp/unsaved");
        let since = Instant::now();
        let written = counter.shell(
            "rm /data/big; sync; fstrim /data; head -c 2000000 /dev/urandom | tee /data/new | md5sum; sync",
        );
        counter.until("free space", || (imported_mib()? + 190 < before).then_some(()));
        counter.expect_gap(&load, 2, since, 2, "a trim of 200 MiB");
        assert_eq!(counter.shell("cat /data/kept"), "kept");
        let mut counter = counter;
        counter.kill(0);
        counter.expect_service(&load, &[2]);
        assert_eq!(counter.shell("echo 3 > /proc/sys/vm/drop_caches; md5sum < /data/new"), written);
    });
}
