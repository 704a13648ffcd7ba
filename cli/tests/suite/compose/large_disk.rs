//! The appliance's data partition on disks that its MBR cannot describe. Its own boot step runs on a sparse file.

use std::fs;

use sustain_testkit::host::{Need, lacks, tool};
use sustain_testkit::process::output;

use crate::disk_files::shell;
use crate::support::{Bench, snapctl};

const COMMON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../appliance/root/usr/lib/sustain/common.sh");
const GIB: u64 = 1 << 30;
const DATA_OFFSET: u64 = 1_537 << 20;

/// Mounts the data partition as a boot does, adds a line to a file there, and prints the partition's size.
const BOOT: &str = r#"
    . "$0"
    mkdir -p data
    loop=$(losetup --find --partscan --show disk)
    trap 'umount data; losetup --detach $loop' EXIT
    partx --update $loop
    mount_data $loop ${loop}p2 data >&2
    echo booted >>data/boots
    blockdev --getsize64 ${loop}p2"#;

/// Boots with a disk of this size, all of which the data partition must then have.
fn boot(bench: &Bench, gib: u64) {
    shell(bench, &format!("truncate -s {gib}G disk"));
    let mut command = tool("unshare");
    command.args(["--mount", "sh", "-euc", BOOT, COMMON]).current_dir(bench.path(""));
    let partition_bytes: u64 = output(&mut command).unwrap().trim().parse().unwrap();
    assert_eq!(partition_bytes, gib * GIB - DATA_OFFSET);
}

/// The number of boots in the file, as `snapctl cp` reads it from a snapshot.
fn copied_boots(bench: &Bench) -> usize {
    bench.push("app", &[("disk0", &bench.path("disk"))]);
    let mut command = snapctl();
    command.current_dir(bench.path(""));
    output(command.args("--store store cp --force --partition data app:/boots boots".split(' '))).unwrap();
    fs::read_to_string(bench.path("boots")).unwrap().lines().count()
}

#[test]
fn the_data_partition_grows_to_four_tib_and_returns_after_an_older_appliance_has_shrunk_it() {
    if [Need::E2fsprogs, Need::LoopDevices, Need::Mounts].into_iter().any(lacks) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, "truncate -s 2M disk; echo start=1MiB | sfdisk --quiet --no-tell-kernel disk");
    boot(&bench, 2_100);
    assert_eq!(copied_boots(&bench), 1);

    // This is the step of release 0.4.0, which leaves the partition 450 GiB.
    shell(&bench, "truncate -s 2500G disk; echo ', +' | sfdisk --quiet --no-tell-kernel -N 2 disk");
    assert_eq!(copied_boots(&bench), 1);
    boot(&bench, 2_500);
    boot(&bench, 4_096);
    assert_eq!(copied_boots(&bench), 3);
}
