//! Takeovers from a log that has pages only as references, after events that change what those refer to.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};

use sustain_testkit::network::Network;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT, empty_file_system};
use crate::layouts::{in_namespaces, join};

impl Counter {
    /// Runs a script that copies 4 MiB from the disk, and returns its output. The log must have the copy as references.
    fn by_reference(&self, script: &str) -> String {
        let logged = || {
            self.read("/count");
            self.service(self.primary())["log"]["checkpoint_bytes"].as_u64().unwrap()
        };
        self.shell("echo 1 > /proc/sys/vm/drop_caches");
        let before = logged();
        let output = self.shell(&format!("{script}; sync"));
        let bytes = logged() - before;
        assert!(bytes < 3 << 20, "copying 4 MiB has cost {bytes} bytes");
        output
    }

    /// Copies a file, and overwrites the original.
    fn copy_by_reference(&self, from: &str, to: &str) {
        self.by_reference(&format!("cp /data/{from} /data/{to}"));
        self.shell(&format!("dd if=/dev/zero of=/data/{from} bs=1M count=4 conv=notrunc,fsync"));
    }

    /// Requires that a file has this checksum in memory and on the disk.
    fn expect_file(&self, name: &str, sum: &str) {
        let read = format!("md5sum < /data/{name}");
        assert_eq!(self.shell(&format!("{read}; echo 3 > /proc/sys/vm/drop_caches; {read}")), sum.repeat(2));
    }

    /// Kills the primary, and starts it again when its successor has shown that nothing is lost.
    fn fail_over(&mut self) {
        self.wait_for_voters(3);
        let counted = self.read("/count");
        let killed = self.kill_primary();
        assert_eq!(self.read("/peek"), counted);
        self.restart(killed);
        self.wait_for_voters(3);
    }

    /// Changes the key, and takes frequent snapshots until the primary has completed the rebase for that.
    fn change_key(&self) {
        let rebases = || self.log(self.primary()).matches("is the base now").count();
        let before = rebases();
        self.try_at(self.primary(), &["key", "change", SERVICE]).unwrap();
        self.run(&["service", "set", SERVICE, "--interval", "500ms"]);
        self.until("a rebase", || {
            self.read("/count");
            (rebases() > before).then_some(())
        });
        self.run(&["service", "set", SERVICE, "--interval", "1h"]);
    }
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_resumes_from_references_after_a_key_change_and_a_rollback() {
    let mut counter = Counter::with_disk(&["--interval", "1h"]);
    let sum = counter.shell("dd if=/dev/urandom bs=1M count=4 2>/dev/null | tee /data/first | md5sum; sync");
    // A successor has no hashes of earlier pages, so it can find them only through the guest's reads.
    counter.fail_over();
    counter.copy_by_reference("first", "second");
    counter.change_key();
    counter.copy_by_reference("second", "third");
    counter.fail_over();
    counter.expect_file("third", &sum);

    counter.run(&["pin", &format!("{SERVICE}@latest"), "--name", "before"]);
    counter.shell("dd if=/dev/zero of=/data/third bs=1M count=4 conv=notrunc,fsync");
    counter.run(&["rollback", SERVICE, "--yes", "--to", "before"]);
    counter.copy_by_reference("third", "fourth");
    counter.fail_over();
    counter.expect_file("fourth", &sum);
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_resumes_from_references_into_a_disk_that_only_a_voter_without_the_key_has() {
    in_namespaces(|| {
        // All nodes run on the loopback device of one namespace, which the test slows down later.
        let network = Network::new(1).unwrap();
        network.enter(0);
        let mut cluster = Cluster::start(2, &[]);
        join(&mut cluster, &["--holder"]);
        let mut image = empty_file_system();
        image.seek(SeekFrom::End(0)).unwrap();
        io::copy(&mut File::open("/dev/urandom").unwrap().take(160 << 20), &mut image).unwrap();
        let options = [&SYNC[..], &["--interval", "1h", "--disk", image.path().to_str().unwrap()]].concat();
        let mut counter = Counter::create(cluster, 3 * TIMEOUT, &options);
        counter.wait_for_voters(3);
        let primary = counter.primary();
        let standby = 1 - primary;
        counter.kill(standby);
        let store = counter.config(standby).with_file_name("store");
        fs::remove_file(store.join("journal")).unwrap();
        for directory in ["manifests", "packs"] {
            fs::remove_dir_all(store.join(directory)).unwrap();
            fs::create_dir(store.join(directory)).unwrap();
        }
        let sum = counter
            .by_reference("dd if=/dev/vda bs=1M skip=592 count=4 2>/dev/null | tee /data/copy | md5sum");
        let counted = counter.read("/count");
        counter.kill(primary);
        network.run(
            0,
            &Vec::from_iter("tc qdisc add dev lo root tbf rate 40mbit burst 256kb latency 30ms".split(' ')),
        );
        counter.restart(standby);
        assert_eq!(counter.read("/peek"), counted);
        network.run(0, &["tc", "qdisc", "delete", "dev", "lo", "root"]);
        counter.expect_file("copy", &sum);
        let has_arrived = || counter.log(standby).contains("the rest of the restored snapshot has arrived");
        counter.until("the disk, which was remote at the takeover", || has_arrived().then_some(()));
    });
}
