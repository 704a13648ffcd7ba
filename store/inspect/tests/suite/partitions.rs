//! ext4 file systems inside partitions that sfdisk and mke2fs created.

use std::fs::{self, File};
use std::sync::Arc;

use sustain_inspect::{DiskDiff, compare_disks};
use sustain_store::NoProgress;
use sustain_testkit::host::{Need, lacks, tool};

use crate::support::{Fixture, noise};

const DISK_BYTES: u64 = 12 << 20;
const FILE_BYTES: usize = 20_000;

/// Builds a disk from an sfdisk script. Each listed first sector gets a 2 MiB file system with the file `/SECTOR`.
fn disk(script: &str, sectors: &[u64]) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    File::create(path("disk")).unwrap().set_len(DISK_BYTES).unwrap();
    fs::write(path("script"), script).unwrap();
    let mut sfdisk = tool("sfdisk");
    sfdisk.args(["--quiet", "--no-tell-kernel"]).arg(path("disk")).stdin(File::open(path("script")).unwrap());
    assert!(sfdisk.status().unwrap().success());
    for sector in sectors {
        let root = path(&format!("root{sector}"));
        fs::create_dir(&root).unwrap();
        fs::write(root.join(sector.to_string()), noise(*sector, FILE_BYTES)).unwrap();
        let mut mkfs = tool("mkfs.ext4");
        mkfs.args(["-qF", "-b4096", "-O^has_journal", &format!("-Eoffset={},nodiscard", sector * 512), "-d"]);
        assert!(mkfs.arg(root).arg(path("disk")).arg("2M").status().unwrap().success());
    }
    fs::read(path("disk")).unwrap()
}

/// Changes the second page of each listed file.
fn changed(disk: &[u8], sectors: &[u64]) -> Vec<u8> {
    let mut disk = disk.to_vec();
    for sector in sectors {
        let start = noise(*sector, FILE_BYTES)[..512].to_vec();
        let at = disk.chunks(512).position(|bytes| bytes == start).unwrap() * 512;
        disk[at + 6_000] ^= 1;
    }
    disk
}

fn diff(before: &[u8], after: &[u8]) -> DiskDiff {
    let fixture = Fixture::new();
    let ids = [before, after].map(|bytes| fixture.push("s", &[("disk0", bytes)]));
    let [before, after] = ids.map(|id| fixture.store.open_snapshot(id).unwrap());
    compare_disks(&before, &Arc::new(after), &NoProgress).unwrap().remove(0)
}

/// Each partition's number, first sector and changed files. The changed byte must be in the reported range.
fn summary(diff: &DiskDiff) -> Vec<(u32, u64, Vec<&str>)> {
    let mut summary = Vec::new();
    for partition in &diff.partitions {
        let files = || partition.ext4.iter().flat_map(|ext4| &ext4.files);
        assert!(files().all(|file| (file.ranges[0].offset..file.ranges[0].end()).contains(&6_000)));
        assert!(files().all(|file| file.bytes_changed == 4_096));
        let paths = files().map(|file| file.path.as_deref().unwrap()).collect();
        summary.push((partition.number, partition.offset / 512, paths));
    }
    summary
}

#[test]
fn files_are_found_in_primary_and_logical_partitions() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    // Sector 63, where old tools start, is not at a page boundary.
    let before = disk("label: dos\n63,4096\n6144,,E\n8192,4096\n14336,4096\n", &[63, 8_192, 14_336]);
    let diff = diff(&before, &changed(&before, &[63, 14_336]));
    assert_eq!(summary(&diff), [(1, 63, vec!["/63"]), (5, 8_192, vec![]), (6, 14_336, vec!["/14336"])]);
    assert_eq!((diff.region.ext4, diff.region.ext4_problem), (None, None));
}

#[test]
fn files_are_found_in_gpt_partitions_even_by_the_backup_table() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let mut before =
        disk("label: gpt\ndisk1: start=8192,size=4096\ndisk15: start=2048,size=4096,type=U\n", &[8_192]);
    let expected = [(1, 8_192, vec!["/8192"]), (15, 2_048, vec![])];
    assert_eq!(summary(&diff(&before, &changed(&before, &[8_192]))), expected);
    before[1_024 + 32] ^= 1;
    assert_eq!(summary(&diff(&before, &changed(&before, &[8_192]))), expected);
}

#[test]
fn a_partition_that_is_cut_off_is_reported() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let before = &disk("label: dos\n2048,4096\n8192,4096\n", &[2_048])[..2 << 20];
    let diff = diff(before, &changed(before, &[2_048]));
    let sizes: Vec<_> = diff.partitions.iter().map(|one| (one.bytes, one.bytes_changed)).collect();
    assert_eq!(sizes, [(1 << 20, 4_096), (0, 0)]);
    assert!(diff.partitions[0].ext4_problem.as_ref().unwrap().contains("do not fit"));
}
