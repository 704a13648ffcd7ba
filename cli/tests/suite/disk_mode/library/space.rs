//! Disks that the guest's own data fill.

use std::ops::Range;
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use sustain_testkit::cluster::try_wait;

use super::household::{DATA_MIB, blocks, free_mib, leave_free};
use super::{Library, MIB, space};
use crate::counter::SERVICE;
use crate::faults::disk::Disk;
use crate::layouts::in_namespaces;

pub(super) const SHORTAGE: &str = "too little space to save";

/// A MiB that takes this long was admitted in small portions.
const SLOW: Duration = Duration::from_secs(5);

impl Library {
    /// Writes from this MiB on until a node reports the shortage, and returns the end.
    pub(super) fn fill_up(&mut self, from_mib: u64, node: usize) -> u64 {
        let end = self.write_until_shortage(from_mib..DATA_MIB, node);
        end.unwrap_or_else(|| panic!("the disks have not filled\n{}", self.counter.logs()))
    }

    /// Writes these MiB. If a node reports the shortage meanwhile, it stops and returns the end.
    pub(super) fn write_until_shortage(&mut self, mib: Range<u64>, node: usize) -> Option<u64> {
        let progress = self.attend_stalls();
        for at in mib {
            let _ = progress.try_send(());
            if self.write_mib(at..at + 1) > SLOW && self.report(node).contains(SHORTAGE) {
                return Some(at + 1);
            }
        }
        None
    }

    /// Runs a command in the guest, as the status advises, whenever the returned sender is silent for long.
    fn attend_stalls(&self) -> SyncSender<()> {
        let primary = self.counter.primary();
        let mut exec = self.disks[primary].wrap(&Command::new(&self.counter.programs[0]));
        exec.args(["exec", SERVICE, "--config"]).arg(self.counter.config(primary)).args(["--", "true"]);
        let (progress, reports) = sync_channel(1);
        std::thread::spawn(move || {
            loop {
                match reports.recv_timeout(4 * SLOW) {
                    Ok(()) => {}
                    Err(RecvTimeoutError::Timeout) => println!("a write has stalled: {:?}", exec.output()),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        });
        progress
    }
}

/// Regression test: the nodes handed the service around, each time with a boot, and `gc` failed.
#[test]
fn guest_on_full_disks_stays_where_it_is_and_recovers_by_a_deletion() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[280; 3], "disk");
        let boot = library.counter.read("/peek").1;
        let end = library.fill_up(0, 1);
        assert!(end >= 40, "only {end} MiB were admitted");
        library.wait_for_report(1, "at the recent rate");
        library.compare(blocks(0..end), &(0..0));
        library.counter.read("/count");

        library.delete_mib(0..end - 4);
        library.collect();
        library.wait_until_pcs_are_safe();
        library.write_mib(end..end + 24);
        assert!(!library.report(0).contains(SHORTAGE), "{}", library.report(0));
        assert_eq!((library.counter.primary(), library.counter.read("/peek").1), (0, boot));
        library.run(&["move", SERVICE, "node-2"]);
        library.compare(blocks(0..end + 24), &(0..0));
    });
}

/// Regression test: each checkpoint completed the guest's queued writes, which used up the reserve. The guest was then
/// suspended, so that it neither answered nor deleted.
#[test]
#[ignore = "make test-library runs it"]
fn guest_that_never_stops_writing_keeps_answering_and_recovers_by_a_deletion() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[480; 3], "sync");
        let boot = library.counter.read("/peek").1;
        library.write_mib(400..440);
        library.collect();
        let write = "dd if=/dev/urandom of=/dev/vda bs=1M seek=$at count=8 conv=fsync";
        library.counter.shell(&format!(
            "setsid sh -c 'sleep 10; for at in $(seq 1 8 300); do [ -e /stop ] && break; {write}; done; \
             touch /stopped' > /dd.log 2>&1 &"
        ));
        // The next primary has seen no command of an operator.
        library.run(&["move", SERVICE, "node-2"]);
        library.disks.iter().for_each(|disk| leave_free(disk, 72));
        library.wait_for_report(0, SHORTAGE);
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(150) {
            let asked = Instant::now();
            library.counter.read("/count");
            assert!(asked.elapsed() < SLOW, "{}", library.counter.logs());
            std::thread::sleep(Duration::from_millis(200));
        }

        library
            .counter
            .shell("touch /stop; until [ -e /stopped ]; do sleep 1; done; blkdiscard -o 1048576 /dev/vda");
        library.collect();
        library.wait_until_pcs_are_safe();
        assert!(library.write_mib(400..408) < SLOW);
        assert_eq!((library.counter.primary(), library.counter.read("/peek").1), (1, boot));
    });
}

/// The checkpoints have the postponed requests in the device state, and the successor must complete them.
#[test]
#[ignore = "make test-library runs it"]
fn guest_completes_its_postponed_writes_after_a_failover() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[280; 3], "sync");
        let boot = library.counter.read("/peek").1;
        let sum = library
            .counter
            .shell("dd if=/dev/urandom of=/noise bs=1M count=16 2> /dev/null; md5sum < /noise");
        library.disks.iter().for_each(|disk| leave_free(disk, 46));
        library.counter.shell("setsid dd if=/noise of=/dev/vda bs=1M seek=1 conv=fsync > /dd.log 2>&1 &");
        library.wait_for_report(1, SHORTAGE);
        assert!(!library.counter.shell("cat /dd.log").contains("records out"));
        library.counter.kill(0);
        library.disks.iter().for_each(|disk| leave_free(disk, 280));
        assert_eq!(library.counter.read("/peek").1, boot);
        library.counter.shell("until grep -q '^16+0 records out' /dd.log; do sleep 1; done");
        let read = "dd if=/dev/vda bs=1M skip=1 count=16 iflag=direct 2> /dev/null | md5sum";
        assert_eq!(library.counter.shell(read), sum);
    });
}

fn is_held_before_the_disks_are_full(durability: &str) {
    let library = Library::on_pcs(&[280; 3], durability);
    let boot = library.counter.read("/peek").1;
    library.disks.iter().for_each(|disk| leave_free(disk, 64));
    library
        .counter
        .shell("setsid dd if=/dev/urandom of=/dev/vda bs=1M seek=1 count=96 oflag=direct > /dd.log 2>&1 &");
    library.wait_for_report(1, SHORTAGE);
    for _ in 0..300 {
        assert!(free_mib(&library.disks[0]) > 0, "the guest has filled the disk\n{}", library.counter.logs());
        std::thread::sleep(Duration::from_millis(200));
    }
    library.disks.iter().for_each(|disk| leave_free(disk, 900));
    library.counter.shell("until grep -q '^96+0 records out' /dd.log; do sleep 1; done");
    library.wait_until_pcs_are_safe();
    assert_eq!((library.counter.primary(), library.counter.read("/peek").1), (0, boot));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_in_synchronous_mode_is_held_before_the_disks_are_full() {
    in_namespaces(|| is_held_before_the_disks_are_full("sync"));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_in_asynchronous_mode_is_held_before_the_disks_are_full() {
    in_namespaces(|| is_held_before_the_disks_are_full("async"));
}

/// Regression test: the unsaved data left no room for the snapshot without which they cannot be evicted.
#[test]
#[ignore = "make test-library runs it"]
fn guest_whose_burst_outruns_its_snapshots_is_saved_all_the_same() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[560; 3], "async");
        library.run(&["service", "set", SERVICE, "--interval", "10m"]);
        library.write_mib(0..280);
        library.run(&["move", SERVICE, "node-2"]);
        library.compare(blocks(0..280), &(0..0));
    });
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_leaves_a_full_disk_for_one_with_room() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[160, 800, 800], "disk");
        let end = library.fill_up(0, 0);
        library.counter.until("a successor", || library.counter.find_primary(1..3));
        library.counter.read("/peek");
        assert!(library.write_mib(end..end + 40) < SLOW);
        library.compare(blocks(0..end + 40), &(0..0));
    });
}

fn leave_a_disk_that_admits_no_write(durability: &str) {
    let mut library = Library::on_pcs(&[480; 3], durability);
    library.write_mib(0..8);
    library.wait_until_pcs_are_safe();
    leave_free(&library.disks[0], 16);
    let began = Instant::now();
    library.counter.until("a successor", || library.counter.find_primary(1..3));
    println!("the service has left after {:.2?}", began.elapsed());
    assert!(began.elapsed() < 3 * SLOW, "{}", library.counter.logs());
    library.counter.read("/peek");
    library.compare(blocks(0..8), &(0..0));
}

/// Regression test: with 16 MiB free, no write was admitted and no snapshot failed, so clients waited for 30 s.
#[test]
#[ignore = "make test-library runs it"]
fn guest_soon_leaves_a_disk_that_admits_no_write() {
    in_namespaces(|| leave_a_disk_that_admits_no_write("sync"));
    in_namespaces(|| leave_a_disk_that_admits_no_write("disk"));
}

/// The primary has room, but could commit nothing if both standbys ran out of it.
#[test]
#[ignore = "make test-library runs it"]
fn guest_writes_only_what_a_majority_can_store() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[900, 200, 200], "disk");
        let end = library.fill_up(0, 0);
        library.delete_mib(0..end - 4);
        library.collect();
        library.wait_until_pcs_are_safe();
        library.write_mib(end..end + 24);
        library.fail_over();
        library.compare(blocks(0..end + 24), &(0..0));
    });
}

/// Regression test: the service was called safe, but the guest could not write after the loss of another node.
#[test]
fn guest_is_not_called_safe_while_one_of_three_pcs_is_down_to_its_reserve() {
    in_namespaces(|| {
        let library = Library::on_pcs(&[400; 3], "disk");
        // Root may use 16 MiB more, which is still within the reserve. Downloads stop only at 24 MiB.
        leave_free(&library.disks[2], 28);
        let is_at_risk = || (0..3).all(|node| library.counter.safety(node) == "at-risk").then_some(());
        try_wait(Duration::from_secs(30), "the risk", is_at_risk).unwrap();
        leave_free(&library.disks[2], 400);
        library.wait_until_pcs_are_safe();
    });
}

/// Regression test: the standby could not record the catalog that would have let it drop its obsolete packs.
#[test]
#[ignore = "make test-library runs it"]
fn guest_is_safe_again_once_its_data_fit_on_the_standby_that_has_filled_up() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[900, 900, 160], "disk");
        library.counter.kill(2);
        library.write_mib(0..240);
        library.restart(2);
        library.wait_for_report(0, "node-3 cannot take over");
        assert!(library.write_mib(240..256) < SLOW);
        library.delete_mib(0..224);
        library.collect();
        library.wait_until_pcs_are_safe();
        library.run(&["move", SERVICE, "node-3"]);
        library.compare(blocks(0..256), &(0..0));
    });
}

/// Regression test: the former primary's last snapshot was kept for a day as a branch, with all of its data.
#[test]
#[ignore = "make test-library runs it"]
fn guest_frees_its_deleted_data_after_moves() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[900, 900], "disk");
        library.write_mib(0..96);
        // On a busy machine, about every second move leaves a branch.
        for node in ["node-2", "node-1"].repeat(3) {
            library.run(&["move", SERVICE, node]);
            library.wait_until_pcs_are_safe();
        }
        library.delete_mib(0..96);
        let has_one_head = || {
            library.collect();
            let report = library.run(&["gc", SERVICE, "--dry-run"]);
            let stays = report["services"][0]["stays"].as_array().unwrap();
            (stays.iter().filter(|it| it["why"].to_string().contains("head")).count() == 1).then_some(())
        };
        try_wait(Duration::from_secs(40), "a single head", has_one_head).unwrap();
        library.counter.until("the space", || {
            library.collect();
            let is_small = |disk: &Disk| space(&disk.outside_path().join("store/packs")) < 40 * MIB;
            library.disks.iter().all(is_small).then_some(())
        });
    });
}

/// Regression test: `gc` waited for a durable snapshot, for which the only standby had no room.
#[test]
#[ignore = "make test-library runs it"]
fn guest_is_safe_again_after_its_only_standby_has_filled_up() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[900, 120], "disk");
        library.counter.kill(1);
        library.write_mib(0..160);
        library.restart(1);
        library.wait_for_report(0, "its disk is full");
        library.delete_mib(0..152);
        library.collect();
        library.wait_until_pcs_are_safe();
        library.fail_over();
        library.compare(blocks(0..160), &(0..0));
    });
}

/// Another program takes the standby's reserve too, so that it cannot even record a catalog.
#[test]
#[ignore = "make test-library runs it"]
fn guest_is_safe_again_after_a_standby_has_lost_its_reserve_as_well() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[900, 900, 200], "disk");
        library.counter.kill(2);
        library.write_mib(0..240);
        library.restart(2);
        library.counter.until("a full standby", || (free_mib(&library.disks[2]) < 40).then_some(()));
        leave_free(&library.disks[2], 0);
        library.write_mib(240..256);
        library.delete_mib(0..240);
        library.collect();
        library.wait_until_pcs_are_safe();
        library.run(&["move", SERVICE, "node-3"]);
        library.compare(blocks(0..256), &(0..0));
    });
}
