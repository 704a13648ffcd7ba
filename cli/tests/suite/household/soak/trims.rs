//! The hour within which trimmed data leaves the stores without a command, in real time.

#![expect(clippy::print_stdout, reason = "the test is also a measurement")]

use std::time::{Duration, Instant};

use crate::counter::{Counter, SERVICE, empty_file_system};

const HOUR: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The guest has no clients after its trim, so no threshold of the generation starts a rebase.
fn frees_trimmed_data_within_an_hour(mode: &str) {
    let image = empty_file_system();
    let disk = format!("--disk={}", image.path().display());
    let mut counter =
        Counter::on_three_nodes(&["--durability", mode, &disk, "--keep-hourly=0", "--keep-daily=0"]);
    counter.shell("echo kept >/data/kept; dd if=/dev/urandom of=/data/big bs=1M count=48 oflag=direct; sync");
    // The collection moves the file into a base.
    counter.run(&["gc", SERVICE]);
    let holds_the_file = |node| counter.used_mib(node, "store/packs").is_none_or(|mib| mib >= 48);
    counter.until("the file in every store", || (0..3).all(holds_the_file).then_some(()));
    let base_mib = counter.used_mib(0, "store/packs").unwrap();

    counter.shell("rm /data/big; sync; fstrim /data; sync");
    let trimmed = Instant::now();
    let is_freed = |node| counter.used_mib(node, "store/packs").is_some_and(|mib| mib + 32 < base_mib);
    counter.wait_up_to(HOUR, "free space", || {
        std::thread::sleep(POLL_INTERVAL);
        (0..3).all(is_freed).then_some(())
    });
    println!("{mode}: all stores have freed the file after {} s", trimmed.elapsed().as_secs());

    counter.kill_primary();
    assert_eq!(counter.shell("echo 3 > /proc/sys/vm/drop_caches; cat /data/kept"), "kept\n");
}

#[test]
#[ignore = "waits for up to an hour; make soak-household SLICE=trims runs it"]
fn guest_in_sync_mode() {
    frees_trimmed_data_within_an_hour("sync");
}

#[test]
#[ignore = "waits for up to an hour; make soak-household SLICE=trims runs it"]
fn guest_in_disk_mode() {
    frees_trimmed_data_within_an_hour("disk");
}

#[test]
#[ignore = "waits for up to an hour; make soak-household SLICE=trims runs it"]
fn guest_in_async_mode() {
    frees_trimmed_data_within_an_hour("async");
}
